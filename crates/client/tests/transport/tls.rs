//! Tests of certificate verification and client certificates.

use std::error::Error as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

// Provider used by the servers of these tests.
#[cfg(feature = "tls-aws-lc")]
use rustls::crypto::aws_lc_rs as cryptography;
#[cfg(not(feature = "tls-aws-lc"))]
use rustls::crypto::ring as cryptography;
use rustls::crypto::{CryptoProvider, SecureRandom, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use stentor_client::{Client, ErrorKind, KeyRange, Tls};
use stentor_harness::ca::{Authority, Files, Identity};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::harness::{TIMEOUT, TestServer, Wrap, failed};

fn chain(identity: &Identity) -> Vec<CertificateDer<'static>> {
    vec![CertificateDer::from_pem_slice(identity.certificate.as_bytes()).unwrap()]
}

/// Certificates presented by clients, by connection.
type Shown = Arc<Mutex<Vec<CertificateDer<'static>>>>;

/// Terminates TLS in front of a member. Requires client certificates if `clients` is set.
fn acceptor(server: &Identity, clients: Option<&Authority>, shown: &Shown) -> Wrap {
    let provider = Arc::new(cryptography::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots
                .add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap())
                .unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider)
                .build()
                .unwrap();
            builder.with_client_cert_verifier(verifier)
        }
    };

    let key = PrivateKeyDer::from_pem_slice(server.key.as_bytes()).unwrap();
    let mut config = builder.with_single_cert(chain(server), key).unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let shown = shown.clone();
    Arc::new(move |mut member| {
        let (client, pipe) = tokio::io::duplex(64 << 10);
        let accepting = acceptor.accept(pipe);
        let shown = shown.clone();
        tokio::spawn(async move {
            let mut stream = accepting.await?;
            assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));

            let certificate = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(|chain| chain.first().cloned());
            shown
                .lock()
                .unwrap()
                .extend(certificate.map(CertificateDer::into_owned));
            tokio::io::copy_bidirectional(&mut stream, &mut member).await
        });
        client
    })
}

/// Member that uses TLS on `a:1`, with a certificate for the name `a`.
struct Scene {
    server: TestServer,
    authority: Authority,
    shown: Shown,
}

impl Scene {
    async fn new(clients: Option<&Authority>) -> Scene {
        let scene = Scene {
            server: TestServer::start().await,
            authority: Authority::new(),
            shown: Shown::default(),
        };
        scene.server.open_with(
            "a:1",
            acceptor(&scene.authority.sign("a", &["a"]), clients, &scene.shown),
        );
        scene
    }

    fn trust(&self) -> Tls {
        Tls::new().ca_pem(self.authority.pem.clone())
    }

    async fn connect(&self, tls: Tls) -> stentor_client::Result<Client> {
        self.server
            .by_address(&["https://a:1"])
            .tls(tls)
            .connect()
            .await
    }

    /// Makes a call with a client that has these settings.
    async fn call(&self, tls: Tls) -> stentor_client::Result<()> {
        self.server
            .by_address(&["a:1"])
            .tls(tls)
            .build()?
            .get("k")
            .await
            .map(|_| ())
    }
}

#[tokio::test(start_paused = true)]
async fn servers_signed_by_the_authority_are_trusted() {
    let scene = Scene::new(None).await;
    let client = scene.connect(scene.trust()).await.unwrap();
    let mut watch = client
        .watch(KeyRange::prefix("k"))
        .await
        .unwrap()
        .into_events();
    client.put("k", "v").await.unwrap();
    let event = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(event.kv().value(), "v");
}

#[tokio::test(start_paused = true)]
async fn servers_with_another_authority_or_name_are_refused() {
    let scene = Scene::new(None).await;

    let error = scene
        .connect(Tls::new().ca_pem(Authority::new().pem))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Tls, "{error:#}");
    assert!(
        format!("{error:#}").contains("UnknownIssuer") && !error.is_retryable(),
        "{error:#}"
    );
    assert!(
        error
            .source()
            .is_some_and(|source| source.is::<rustls::Error>()),
        "{error:?}"
    );

    let error = scene
        .call(scene.trust().server_name("b"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Tls, "{error:#}");

    // The address doesn't match the name in the certificate.
    scene.server.open_with(
        "10.0.0.1:1",
        acceptor(&scene.authority.sign("a", &["a"]), None, &scene.shown),
    );
    let by_address = || scene.server.by_address(&["https://10.0.0.1:1"]);
    let error = by_address().tls(scene.trust()).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Tls, "{error:#}");
    by_address()
        .tls(scene.trust().server_name("a"))
        .connect()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn directly_trusted_certificates_are_accepted() {
    let scene = Scene::new(None).await;
    let own = Identity::self_signed_with_ca_flag(&["a"], 2200);
    let expired = Identity::self_signed_with_ca_flag(&["a"], 2001);
    for (address, server) in [("a:1", &own), ("b:1", &own), ("a:2", &expired)] {
        scene
            .server
            .open_with(address, acceptor(server, None, &scene.shown));
    }

    let connect = async |address: &str, trusted: &Identity| {
        let tls = Tls::new().ca_pem(trusted.certificate.clone());
        scene
            .server
            .by_address(&[address])
            .tls(tls)
            .connect()
            .await
            .map(|_| ())
            .map_err(|error| format!("{error:#}"))
    };

    connect("a:1", &own).await.unwrap();
    let error = connect("b:1", &own).await.unwrap_err();
    assert!(error.contains("not valid for name"), "{error:#}");
    let error = connect("a:2", &expired).await.unwrap_err();
    assert!(error.contains("expired"), "{error:#}");
    let error = connect("a:1", &Identity::self_signed_with_ca_flag(&["a"], 2200))
        .await
        .unwrap_err();
    assert!(error.contains("TLS failed"), "{error:#}");
}

#[cfg(feature = "tls-aws-lc")]
#[tokio::test(start_paused = true)]
#[allow(deprecated, reason = "the feature tls-ring still offers ring")]
async fn p521_keys_need_aws_lc() {
    let scene = Scene::new(None).await;
    let mut params = rcgen::CertificateParams::new(["a".to_owned()]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, "etcd");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let server = Identity::self_signed(&params, &key);
    scene
        .server
        .open_with("a:1", acceptor(&server, None, &scene.shown));

    let with = |provider: CryptoProvider| {
        Tls::new()
            .ca_pem(server.certificate.clone())
            .provider(provider.into())
    };
    scene
        .connect(with(cryptography::default_provider()))
        .await
        .unwrap();

    let error = scene
        .connect(with(ring::default_provider()))
        .await
        .unwrap_err();
    assert!(
        format!("{error:#}").contains("enable the feature `tls-aws-lc`"),
        "{error:#}"
    );
}

#[tokio::test(start_paused = true)]
async fn connecting_with_tls_to_a_plain_server_explains_the_mistake() {
    let scene = Scene::new(None).await;
    scene.server.open("b:1");
    let error = scene
        .server
        .by_address(&["https://b:1"])
        .tls(scene.trust())
        .connect()
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Tls, "{error:#}");
    assert!(
        format!("{error:#}").contains("the server does not use TLS: use http://"),
        "{error:#}"
    );
}

/// A call doesn't wait for its deadline, since only an operator can change its result.
#[tokio::test(start_paused = true)]
async fn tls_errors_are_reported_immediately() {
    let scene = Scene::new(None).await;
    scene.server.open("plain:1");
    scene.server.open_with(
        "expired:1",
        acceptor(
            &Identity::self_signed_with_ca_flag(&["a"], 2001),
            None,
            &scene.shown,
        ),
    );

    let servers = |endpoints: &[&str]| {
        scene
            .server
            .by_address(endpoints)
            .tls(scene.trust().server_name("b"))
    };

    for endpoints in [
        &["a:1"][..],
        &["plain:1"],
        &["expired:1"],
        &["a:1", "plain:1", "expired:1"],
    ] {
        let begun = Instant::now();
        failed(servers(endpoints).connect().await, ErrorKind::Tls);
        failed(
            servers(endpoints).build().unwrap().put("k", "v").await,
            ErrorKind::Tls,
        );
        failed(
            servers(endpoints)
                .credentials("me", "secret")
                .build()
                .unwrap()
                .get("k")
                .await,
            ErrorKind::Tls,
        );
        failed(
            servers(endpoints)
                .build()
                .unwrap()
                .watch(KeyRange::all())
                .await,
            ErrorKind::Tls,
        );

        let member = servers(endpoints)
            .build()
            .unwrap()
            .member(endpoints[0])
            .unwrap();
        failed(member.status().await, ErrorKind::Tls);

        assert!(
            begun.elapsed() < Duration::from_secs(1),
            "{endpoints:?}: {:?}",
            begun.elapsed()
        );
    }

    // The client doesn't use TLS, but the server does.
    let begun = Instant::now();
    failed(
        scene.server.by_address(&["a:1"]).connect().await,
        ErrorKind::Tls,
    );

    // An endpoint that is only unreachable may return.
    assert!(begun.elapsed() < Duration::from_secs(1));
    failed(
        servers(&["a:1", "gone:1"]).connect().await,
        ErrorKind::Unavailable,
    );
    assert_eq!(begun.elapsed().as_secs(), 5);
}

/// A replaced certificate is used by the next call, even if each call has its own runtime.
#[tokio::test(start_paused = true)]
async fn calls_recover_once_the_server_has_a_valid_certificate() {
    let scene = Scene::new(None).await;
    scene.server.open_with(
        "a:1",
        acceptor(&scene.authority.sign("b", &["b"]), None, &scene.shown),
    );
    let client = scene
        .server
        .by_address(&["a:1"])
        .tls(scene.trust())
        .build()
        .unwrap();
    for _ in 0..10 {
        failed(client.get("k").await, ErrorKind::Tls);
    }
    scene.server.open_with(
        "a:1",
        acceptor(&scene.authority.sign("a", &["a"]), None, &scene.shown),
    );
    client.get("k").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn accepting_any_certificate_connects() {
    let scene = Scene::new(None).await;
    scene.call(Tls::new().dangerous_accept_any()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_certificates_are_required_and_verified() {
    let clients = Authority::new();
    let scene = Scene::new(Some(&clients)).await;

    let me = clients.sign("me", &[]);
    scene
        .call(scene.trust().identity_pem(&me.certificate, &me.key))
        .await
        .unwrap();
    assert_eq!(*scene.shown.lock().unwrap(), chain(&me));

    let stranger = Authority::new().sign("me", &[]);
    for tls in [
        scene.trust(),
        scene
            .trust()
            .identity_pem(stranger.certificate, stranger.key),
    ] {
        let error = scene.call(tls).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Tls, "{error:#}");
        assert!(
            format!("{error:#}").contains("received fatal alert"),
            "{error:#}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_certificates_are_used_for_new_connections() {
    let clients = Authority::new();
    let scene = Scene::new(Some(&clients)).await;
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (clients.sign("old", &[]), clients.sign("new", &[]));
    let Files { certificate, key } = old.write(dir.path(), "me");
    let client = scene
        .connect(scene.trust().identity_files(&certificate, &key))
        .await
        .unwrap();
    new.write(dir.path(), "me");
    client.put("k", "v").await.unwrap();
    assert_eq!(
        *scene.shown.lock().unwrap(),
        chain(&old),
        "an open connection stays"
    );
    reconnect(&scene, &clients).await;
    client.get("k").await.unwrap();
    assert_eq!(scene.shown.lock().unwrap().last(), chain(&new).first());

    // The previous certificate remains in use while its replacement is incomplete.
    std::fs::write(&certificate, "-----BEGIN CERT").unwrap();
    reconnect(&scene, &clients).await;
    client.get("k").await.unwrap();
    assert_eq!(scene.shown.lock().unwrap().last(), chain(&new).first());
}

/// Ends all connections and serves again.
async fn reconnect(scene: &Scene, clients: &Authority) {
    scene.server.shut("a:1").await;
    scene.server.open_with(
        "a:1",
        acceptor(
            &scene.authority.sign("a", &["a"]),
            Some(clients),
            &scene.shown,
        ),
    );
}

/// Returns ring as the provider, with a counter of its requests for random data.
#[allow(deprecated, reason = "the feature tls-ring still offers ring")]
fn counting() -> (Arc<CryptoProvider>, &'static AtomicUsize) {
    #[derive(Debug)]
    struct Counting(&'static AtomicUsize);
    impl SecureRandom for Counting {
        fn fill(&self, buffer: &mut [u8]) -> Result<(), rustls::crypto::GetRandomFailed> {
            self.0.fetch_add(1, Ordering::Relaxed);
            ring::default_provider().secure_random.fill(buffer)
        }
    }
    let count: &'static AtomicUsize = Box::leak(Box::default());
    let secure_random = Box::leak(Box::new(Counting(count)));
    (
        Arc::new(CryptoProvider {
            secure_random,
            ..ring::default_provider()
        }),
        count,
    )
}

#[tokio::test(start_paused = true)]
async fn an_explicit_provider_takes_precedence() {
    let scene = Scene::new(None).await;
    let used = |count: &AtomicUsize| count.load(Ordering::Relaxed) > 0;
    // Installing a default provider also affects other tests in this process. They work with either provider.
    let (installed, by_default) = counting();
    CryptoProvider::install_default(Arc::unwrap_or_clone(installed)).unwrap();
    let (given, by_gift) = counting();
    scene.call(scene.trust().provider(given)).await.unwrap();
    assert!(used(by_gift));
    scene.call(scene.trust()).await.unwrap();
    assert!(used(by_default));
}

#[cfg(feature = "raw")]
#[tokio::test(start_paused = true)]
async fn raw_connections_use_the_same_tls_settings() {
    use stentor_client::raw;
    use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};

    let clients = Authority::new();
    let scene = Scene::new(Some(&clients)).await;
    let connect =
        |tls: Tls| raw::Client::connect_with(scene.server.by_address(&["https://a:1"]).tls(tls));

    let me = clients.sign("me", &[]);
    let known = connect(scene.trust().identity_pem(me.certificate, me.key))
        .await
        .unwrap();
    let put = PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..PutRequest::default()
    };
    known.call(put).await.unwrap();
    let get = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    assert_eq!(known.call(get).await.unwrap().kvs[0].value, "v");

    let error = connect(Tls::new().ca_pem(Authority::new().pem))
        .await
        .unwrap_err();
    assert!(matches!(error, raw::Error::Tls { .. }), "{error:#}");

    // The server refuses the client certificate after the handshake.
    let error = connect(scene.trust()).await.unwrap_err();
    assert!(matches!(error, raw::Error::Tls { .. }), "{error:#}");

    let error = connect(Tls::new().ca_file("/nonexistent/ca.pem"))
        .await
        .unwrap_err();
    assert!(matches!(error, raw::Error::Settings(_)), "{error:#}");
    let error = raw::Client::connect_with(scene.server.by_address(&["https://a:1"]))
        .await
        .unwrap_err();
    assert!(matches!(error, raw::Error::InvalidEndpoint(_)), "{error:#}");
}

#[test]
fn invalid_tls_settings_are_refused_when_building() {
    let authority = Authority::new();
    let build = |tls: Tls| {
        Client::builder(["https://a:1"])
            .tls(tls)
            .build()
            .unwrap_err()
    };
    let trusting = || Tls::new().ca_pem(authority.pem.clone());

    for (tls, word) in [
        (Tls::new(), "no trusted CA"),
        (Tls::new().ca_pem("nothing"), "no certificate"),
        (
            Tls::new().ca_file("/nonexistent/ca.pem"),
            "/nonexistent/ca.pem",
        ),
        (
            trusting().identity_pem(authority.sign("a", &[]).certificate, "nothing"),
            "key",
        ),
        (
            trusting().identity_pem(
                authority.sign("a", &[]).certificate,
                authority.sign("b", &[]).key,
            ),
            "certificate or key",
        ),
    ] {
        let error = build(tls);
        assert_eq!(error.kind(), ErrorKind::Tls);
        assert!(format!("{error:#}").contains(word), "{word}: {error:#}");
    }

    let missing = build(Tls::new().ca_file("/nonexistent/ca.pem"));
    assert!(
        missing
            .source()
            .is_some_and(|source| source.is::<std::io::Error>()),
        "{missing:?}"
    );
    assert_eq!(
        build(trusting().server_name("no name")).kind(),
        ErrorKind::InvalidEndpoint
    );
}

#[test]
fn endpoint_schemes_must_match_the_tls_settings() {
    let tls = || Tls::new().ca_pem(Authority::new().pem);
    let invalid = |built: stentor_client::Result<Client>| {
        built.unwrap_err().kind() == ErrorKind::InvalidEndpoint
    };
    assert!(invalid(Client::builder(["https://a:1"]).build()));
    assert!(invalid(Client::builder(["http://a:1"]).tls(tls()).build()));
    assert!(
        Client::builder(["https://a:1", "b:1", "https://[::1]:1"])
            .tls(tls())
            .build()
            .is_ok()
    );
    assert!(Client::builder(["http://a:1", "b:1"]).build().is_ok());
}

#[test]
fn system_roots_can_be_added() {
    // The system may have no authorities. Then only the given one is trusted.
    let tls = Tls::new().ca_pem(Authority::new().pem).native_roots();
    if let Err(error) = Client::builder(["https://a:1"]).tls(tls).build() {
        assert!(
            format!("{error:#}").contains("the system's CAs"),
            "{error:#}"
        );
    }
}

#[cfg(feature = "tls-webpki-roots")]
#[tokio::test(start_paused = true)]
async fn public_roots_include_no_private_authority() {
    let scene = Scene::new(None).await;
    let error = scene.connect(Tls::new().webpki_roots()).await.unwrap_err();
    assert!(format!("{error:#}").contains("UnknownIssuer"), "{error:#}");
    scene.connect(scene.trust().webpki_roots()).await.unwrap();
}

#[test]
fn debug_output_omits_private_keys() {
    let tls = Tls::new()
        .ca_pem(Authority::new().pem)
        .identity_pem("s3cret", "s3cret");
    let text = format!("{tls:?} {:?}", Client::builder(["a:1"]).tls(tls.clone()));
    assert!(
        text.contains("6 bytes") && !text.contains("s3cret"),
        "{text}"
    );
}
