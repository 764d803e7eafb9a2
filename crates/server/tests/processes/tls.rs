//! Tests of the binary with TLS.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use stentor_harness::ca::{Authority, Identity};
use stentor_harness::process::{Server, free_port};
use stentor_proto::etcdserverpb::PutRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::resources::{FEW_FILES, IDLE, allow_connections_or_skip, prepare_with_shell};
use super::{http_get, output, refusal, stop, unstarted};
use crate::harness::tls::client;
use crate::retry;

const HERE: &str = "127.0.0.1";
const FAILED: &str = "TLS handshake failed";

/// A certificate authority, and the flags of a server with a certificate from it.
struct Scene {
    folder: tempfile::TempDir,
    authority: Authority,
    server: [String; 2],
    /// Flags that make client certificates mandatory.
    strict: [String; 2],
}

impl Scene {
    fn new() -> Scene {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new();
        let ca = authority.write(folder.path(), "ca");
        let files = authority
            .sign("server", &[HERE, "localhost"])
            .write(folder.path(), "server");

        let server = [
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
        ];
        let strict = [
            format!("--trusted-ca-file={}", ca.display()),
            "--client-cert-auth=true".to_owned(),
        ];
        Scene {
            folder,
            authority,
            server,
            strict,
        }
    }

    /// Returns the TLS settings of a client that trusts the authority.
    fn tls(&self, identity: Option<&Identity>, alpn: &[u8]) -> Arc<ClientConfig> {
        client(&self.authority.pem, identity, alpn)
    }

    fn client(&self) -> Identity {
        self.authority.sign("client", &[])
    }
}

/// Sends an HTTP/1.1 request in TLS over any byte stream.
fn ask(
    carrier: impl Read + Write,
    client: Arc<ClientConfig>,
    path: &str,
) -> std::io::Result<String> {
    let connection = ClientConnection::new(client, HERE.try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, carrier);
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    assert_eq!(stream.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    Ok(response)
}

fn https(port: u16, client: Arc<ClientConfig>, path: &str) -> std::io::Result<String> {
    ask(TcpStream::connect((HERE, port)).unwrap(), client, path)
}

/// Returns a gRPC channel with TLS to a port of this machine, which connects on first use.
pub(super) fn channel(port: u16, client: Arc<ClientConfig>) -> Channel {
    let connector = tower::service_fn(move |_: http::Uri| {
        let client = Arc::clone(&client);
        async move {
            let stream = tokio::net::TcpStream::connect((HERE, port)).await?;
            let stream = tokio_rustls::TlsConnector::from(client)
                .connect(HERE.try_into().unwrap(), stream)
                .await?;
            assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            Ok::<_, std::io::Error>(hyper_util::rt::TokioIo::new(stream))
        }
    });
    Endpoint::from_static("http://x").connect_with_connector_lazy(connector)
}

/// Returns whether the server accepts gRPC calls with TLS.
async fn serves(port: u16, client: Arc<ClientConfig>) -> bool {
    HealthClient::new(channel(port, client))
        .check(HealthCheckRequest::default())
        .await
        .is_ok_and(|it| it.into_inner().status == 1)
}

/// Creates a server with these URLs for clients, without starting it.
fn listening_on(urls: &str, flags: &[&[String]]) -> Server {
    let mut server = unstarted(&[
        &format!("--listen-client-urls={urls}"),
        &format!("--advertise-client-urls={urls}"),
    ]);
    // The default quota would cause a warning on a small machine.
    server.flags.push("--quota-backend-bytes=128MiB".to_owned());
    server.flags.extend(flags.concat());
    server
}

fn start(urls: &str, flags: &[&[String]]) -> Server {
    let mut server = listening_on(urls, flags);
    server.restart().unwrap();
    server
}

/// Counts the lines about handshakes that failed for this reason.
fn failed_handshakes(log: &[serde_json::Value], reason: &str) -> usize {
    log.iter()
        .filter(|line| line["msg"] == FAILED && line["error"].to_string().contains(reason))
        .count()
}

#[tokio::test]
async fn every_endpoint_requires_tls_and_certificates() {
    let scene = Scene::new();
    let [port, http_port, metrics_port] = [(); 3].map(|()| free_port());
    let more = [
        format!("--listen-client-http-urls=https://{HERE}:{http_port}"),
        format!("--listen-metrics-urls=https://{HERE}:{metrics_port}"),
    ];
    let url = format!("https://{HERE}:{port}");
    let mut server = start(&url, &[&scene.server, &scene.strict, &more]);

    let identity = scene.client();
    let known = Some(&identity);
    assert!(serves(port, scene.tls(known, b"h2")).await);
    assert!(
        https(http_port, scene.tls(known, b"http/1.1"), "/health")
            .unwrap()
            .contains(r#"{"health":"true""#)
    );
    assert!(
        https(metrics_port, scene.tls(known, b"http/1.1"), "/metrics")
            .unwrap()
            .contains("\netcd_server_has_leader 1\n")
    );
    assert!(
        https(metrics_port, scene.tls(known, b"http/1.1"), "/livez")
            .unwrap()
            .ends_with("ok\n")
    );

    assert!(!serves(port, scene.tls(None, b"h2")).await);
    assert!(https(http_port, scene.tls(None, b"http/1.1"), "/health").is_err());
    assert!(https(metrics_port, scene.tls(None, b"http/1.1"), "/metrics").is_err());

    // An unencrypted client receives a TLS alert with the reason.
    let mut plain = TcpStream::connect((HERE, port)).unwrap();
    plain
        .write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        .unwrap();
    let mut response = Vec::new();
    // The remaining data may cause a reset of the connection.
    let _ = plain.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{response:?}");

    let log = stop(&mut server).await;
    assert!(
        log.iter()
            .all(|line| line["level"] == "info" || line["msg"] == FAILED),
        "{log:#?}"
    );

    // The gRPC client may have made several attempts.
    let failed: Vec<_> = log.iter().filter(|line| line["msg"] == FAILED).collect();
    let without = failed_handshakes(&log, "no certificates");
    assert!(without >= 3 && failed.len() == without + 1, "{failed:#?}");
}

#[tokio::test]
async fn allowed_clients_are_enforced() {
    let scene = Scene::new();
    let good = scene.authority.sign("client", &["good.example"]);
    let revoked = scene.authority.sign("client", &["good.example"]);
    let other = scene.authority.sign("client", &["bad.example"]);
    let good_tls = scene.tls(Some(&good), b"h2");

    let crl = scene.folder.path().join("crl");
    std::fs::write(&crl, scene.authority.revoke(&[&revoked]).1).unwrap();
    let more = [
        format!("--client-crl-file={}", crl.display()),
        "--client-cert-allowed-hostname=x.example,good.example".to_owned(),
    ];
    let port = free_port();
    let mut server = start(
        &format!("https://{HERE}:{port}"),
        &[&scene.server, &scene.strict, &more],
    );

    assert!(serves(port, good_tls.clone()).await);
    assert!(!serves(port, scene.tls(Some(&revoked), b"h2")).await);
    assert!(!serves(port, scene.tls(Some(&other), b"h2")).await);

    // The list is replaced while the server is running.
    std::fs::write(&crl, scene.authority.revoke(&[&good]).1).unwrap();
    assert!(!serves(port, good_tls).await);

    let log = stop(&mut server).await;
    for why in ["it was revoked", "none of its host names"] {
        assert!(failed_handshakes(&log, why) > 0, "{log:#?}");
    }
}

/// GHSA-3wh4-j44w-pg92: some ports ignored the list of revoked certificates.
#[tokio::test]
async fn revoked_certificates_are_refused_on_every_port() {
    let scene = Scene::new();
    let good = scene.client();
    let revoked = scene.client();
    let [ca, crl] = ["ca.crt", "crl"].map(|name| scene.folder.path().join(name));
    std::fs::write(&crl, scene.authority.revoke(&[&revoked]).0).unwrap();
    let peer = scene
        .authority
        .sign("peer", &[HERE])
        .write(scene.folder.path(), "peer");

    let [port, http_port, metrics_port, peer_port] = [(); 4].map(|()| free_port());
    let more = [
        format!("--client-crl-file={}", crl.display()),
        format!("--listen-client-http-urls=https://{HERE}:{http_port}"),
        format!("--listen-metrics-urls=https://{HERE}:{metrics_port}"),
        format!("--listen-peer-urls=https://{HERE}:{peer_port}"),
        format!("--initial-advertise-peer-urls=https://{HERE}:{peer_port}"),
        format!("--peer-cert-file={}", peer.certificate.display()),
        format!("--peer-key-file={}", peer.key.display()),
        format!("--peer-trusted-ca-file={}", ca.display()),
        "--peer-skip-client-san-verification".to_owned(),
        format!("--peer-crl-file={}", crl.display()),
    ];
    let url = format!("https://{HERE}:{port}");
    let mut server = start(&url, &[&scene.server, &scene.strict, &more]);

    assert!(
        serves(port, scene.tls(Some(&good), b"h2")).await
            && !serves(port, scene.tls(Some(&revoked), b"h2")).await
    );
    for port in [http_port, metrics_port] {
        assert!(
            https(port, scene.tls(Some(&good), b"http/1.1"), "/health").is_ok(),
            "{port}"
        );
        assert!(
            https(port, scene.tls(Some(&revoked), b"http/1.1"), "/health").is_err(),
            "{port}"
        );
    }
    assert!(
        serves_peers(peer_port, scene.tls(Some(&good), b"h2")).await
            && !serves_peers(peer_port, scene.tls(Some(&revoked), b"h2")).await
    );

    let log = stop(&mut server).await;
    assert!(failed_handshakes(&log, "it was revoked") >= 4, "{log:#?}");
}

/// Returns whether the server accepts a connection and uses HTTP/2 on it.
async fn serves_peers(port: u16, client: Arc<ClientConfig>) -> bool {
    let stream = tokio::net::TcpStream::connect((HERE, port)).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(client);
    let Ok(stream) = connector.connect(HERE.try_into().unwrap(), stream).await else {
        return false;
    };
    let Ok((send, connection)) = h2::client::handshake(stream).await else {
        return false;
    };
    let connection = tokio::spawn(connection);

    let request = http::Request::post("https://x/stentor.peer.v1.Peer/Members")
        .body(())
        .unwrap();
    let Ok(mut send) = send.ready().await else {
        return false;
    };
    let Ok((response, _)) = send.send_request(request, true) else {
        return false;
    };
    let has_responded = response.await.is_ok();
    connection.abort();
    has_responded
}

#[tokio::test]
async fn silent_clients_do_not_delay_others() {
    let scene = Scene::new();
    let port = free_port();
    let mut server = start(&format!("https://{HERE}:{port}"), &[&scene.server]);
    let silent: Vec<_> = (0..50)
        .map(|_| TcpStream::connect((HERE, port)).unwrap())
        .collect();
    assert!(serves(port, scene.tls(None, b"h2")).await);
    drop(silent);
    stop(&mut server).await;
}

#[tokio::test]
async fn generated_certificates_are_reused() {
    let mut server = unstarted(&["--auto-tls"]);
    server.https = true;
    let port = server.port;
    let file = server.data_dir().join("fixtures/client/cert.pem");

    let mut seen = Vec::new();
    for _ in 0..2 {
        server.restart().unwrap();
        let certificate = std::fs::read_to_string(&file).unwrap();
        seen.push(certificate.clone());
        // A client that trusts the generated certificate can verify the server.
        assert!(serves(port, client(&certificate, None, b"h2")).await);
        assert!(!serves(port, client(&Authority::new().pem, None, b"h2")).await);

        let log = stop(&mut server).await;
        assert!(
            log.iter()
                .all(|line| line["level"] == "info" || line["msg"] == FAILED),
            "{log:#?}"
        );
    }

    assert_eq!(seen[0], seen[1]);
}

#[tokio::test]
async fn plain_and_encrypted_ports_can_coexist() {
    let scene = Scene::new();
    let port = free_port();
    let secure_port = free_port();
    let urls = format!("http://{HERE}:{port},https://{HERE}:{secure_port}");
    let mut server = start(&urls, &[&scene.server, &scene.strict]);

    let identity = scene.client();
    assert!(http_get(port, "/health").contains("true"));
    assert!(serves(secure_port, scene.tls(Some(&identity), b"h2")).await);

    let log = stop(&mut server).await;
    let warned: Vec<_> = log.iter().filter(|line| line["level"] == "warn").collect();
    assert!(
        warned.len() == 1
            && warned[0]
                .to_string()
                .contains(&format!("http://{HERE}:{port} is neither")),
        "{log:?}"
    );
}

#[tokio::test]
async fn unix_sockets_work_with_and_without_tls() {
    let scene = Scene::new();
    let plain = scene.folder.path().join("plain.sock");
    let secure = scene.folder.path().join("secure.sock");
    let urls = format!("unix://{},unixs://{}", plain.display(), secure.display());
    let mut server = listening_on(&urls, &[&scene.server]);
    let hello = b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

    for round in 0..2 {
        server.restart().unwrap();
        let mut stream = UnixStream::connect(&plain).unwrap();
        stream.write_all(hello).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains(r#"{"health":"true""#), "{response}");

        let trusting = scene.tls(None, b"http/1.1");
        let response = ask(UnixStream::connect(&secure).unwrap(), trusting, "/health").unwrap();
        assert!(response.contains(r#"{"health":"true""#), "{response}");

        let second = refusal(&mut listening_on(&urls, &[&scene.server])).await;
        assert!(second.to_string().contains("can't listen on unix://"));
        if round == 0 {
            // Remains of a killed process don't prevent the next start.
            server.kill();
            assert!(plain.exists());
        } else {
            stop(&mut server).await;
            assert!(!plain.exists() && !secure.exists());
        }
    }

    std::fs::write(&plain, "not a socket").unwrap();
    assert!(
        refusal(&mut server)
            .await
            .to_string()
            .contains("can't listen on unix://")
    );
    assert_eq!(std::fs::read_to_string(&plain).unwrap(), "not a socket");
}

/// Creates the files of a certificate that expires this number of days after 1970-01-01.
fn expiring(folder: &Path, days: u64) -> [String; 2] {
    let mut params = rcgen::CertificateParams::new([HERE.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(days * 24 * 60 * 60);
    let files = Identity::self_signed(&params, &rcgen::KeyPair::generate().unwrap())
        .write(folder, "server");
    [
        format!("--cert-file={}", files.certificate.display()),
        format!("--key-file={}", files.key.display()),
    ]
}

#[tokio::test]
async fn expiring_certificates_are_logged() {
    let today = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs()
        / (24 * 60 * 60);

    for (days, level, msg) in [
        (
            today - 1,
            "error",
            "the certificate of this member has expired: replace it",
        ),
        (
            today + 20,
            "warn",
            "the certificate of this member expires soon: replace it",
        ),
        (today + 40, "", ""),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let port = free_port();
        let flags = expiring(folder.path(), days);
        let mut server = start(&format!("https://{HERE}:{port}"), &[&flags]);
        if !msg.is_empty() {
            server.wait_for_log(msg).unwrap();
        }

        let log = stop(&mut server).await;
        let warned: Vec<_> = log.iter().filter(|line| line["level"] != "info").collect();
        assert_eq!(warned.len(), usize::from(!level.is_empty()), "{warned:#?}");
        assert!(
            warned
                .iter()
                .all(|line| line["level"] == level && line["msg"] == msg),
            "{warned:#?}"
        );
    }
}

#[tokio::test]
async fn invalid_tls_files_prevent_the_start() {
    let scene = Scene::new();
    let port = free_port();
    let url = format!("https://{HERE}:{port}");
    let other = scene.client().write(scene.folder.path(), "other");

    for (flag, says) in [
        (
            "--cert-file=/no/such/file".to_owned(),
            "can't read /no/such/file",
        ),
        (
            format!("--key-file={}", other.key.display()),
            "it is not the key of",
        ),
        (
            format!("--trusted-ca-file={}", other.key.display()),
            "no certificate",
        ),
    ] {
        let why = refusal(&mut listening_on(&url, &[&scene.server, &[flag]]))
            .await
            .to_string();
        assert!(why.contains(says), "{why}");
    }

    // Errors in the flags are reported before the log is set up.
    let refused = output(&["--listen-metrics-urls=https://127.0.0.1:1"]);
    assert_eq!(refused.status.code(), Some(1));
    let text = String::from_utf8(refused.stderr).unwrap();
    assert!(
        text.lines().count() == 1 && text.contains("requires TLS"),
        "{text}"
    );
}

#[tokio::test]
async fn a_single_member_starts_without_a_peer_authority() {
    let scene = Scene::new();
    let peer = scene
        .authority
        .sign("peer", &[HERE])
        .write(scene.folder.path(), "peer");
    let [port, peer_port] = [(); 2].map(|()| free_port());
    let more = [
        format!("--listen-peer-urls=https://{HERE}:{peer_port}"),
        format!("--initial-advertise-peer-urls=https://{HERE}:{peer_port}"),
        format!("--peer-cert-file={}", peer.certificate.display()),
        format!("--peer-key-file={}", peer.key.display()),
    ];

    let mut server = start(&format!("http://{HERE}:{port}"), &[&more]);
    let log = stop(&mut server).await;
    let warns = log.iter().any(|line| {
        line["level"] == "warn"
            && line["error"]
                .to_string()
                .contains("set --peer-trusted-ca-file")
    });
    assert!(warns, "{log:#?}");
}

fn large_put(key: String) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![7; 1 << 20].into(),
        ..PutRequest::default()
    }
}

#[tokio::test]
async fn clients_without_a_certificate_do_not_stop_writes() {
    if !allow_connections_or_skip() {
        return;
    }

    let scene = Scene::new();
    let port = free_port();
    let mut server = listening_on(
        &format!("https://{HERE}:{port}"),
        &[&scene.server, &scene.strict],
    );
    prepare_with_shell(&mut server, FEW_FILES);
    server.restart().unwrap();

    let identity = scene.client();
    let mut before = KvClient::new(channel(port, scene.tls(Some(&identity), b"h2")));
    before.put(large_put("before".to_owned())).await.unwrap();

    // These clients begin a handshake and never complete it.
    let strangers: Vec<_> = (0..IDLE)
        .map(|_| {
            let mut stream = TcpStream::connect((HERE, port)).unwrap();
            // The server may have closed the connection already.
            let _ = stream.write_all(&[22, 3, 1, 2, 0, 1]);
            stream
        })
        .collect();
    for n in 0..50 {
        before.put(large_put(n.to_string())).await.unwrap();
    }

    drop(strangers);
    retry(async || {
        KvClient::new(channel(port, scene.tls(Some(&identity), b"h2")))
            .put(large_put("after".to_owned()))
            .await
    })
    .await;
    stop(&mut server).await;
}

#[tokio::test]
async fn one_port_can_serve_http_and_https() {
    let scene = Scene::new();
    let mut server = unstarted(&[]);
    let port = server.port;
    server.flags = [&scene.server[..], &scene.strict[..]].concat();
    server.flags.push(format!(
        "--listen-client-urls=http://{HERE}:{port},https://localhost:{port}"
    ));
    server.flags.push("--host-whitelist=a.example".into());
    server.restart().unwrap();

    let _silent = TcpStream::connect((HERE, port)).unwrap();
    // The name of the host is checked only without TLS.
    assert!(http_get(port, "/health").starts_with("HTTP/1.1 421"));
    let known = scene.tls(Some(&scene.client()), b"http/1.1");
    let health = https(port, known, "/health").unwrap();
    assert!(health.starts_with("HTTP/1.1 200"));

    for channel in [
        super::channel(&server).await,
        channel(port, scene.tls(Some(&scene.client()), b"h2")),
    ] {
        KvClient::new(channel)
            .put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            })
            .await
            .unwrap();
    }

    let stranger = client(
        &scene.authority.pem,
        Some(&Authority::new().sign("stranger", &[])),
        b"http/1.1",
    );
    https(port, stranger, "/health").unwrap_err();
    server.wait_for_log(FAILED).unwrap();
    let failed = stop(&mut server)
        .await
        .into_iter()
        .find(|line| line["msg"] == FAILED)
        .unwrap();
    assert_eq!(
        (&failed["level"], &failed["port"]),
        (&"warn".into(), &port.into())
    );
    assert_eq!(
        failed["error"],
        "invalid peer certificate: it is not signed by a trusted CA"
    );
}

/// Runs `--check-config` with this certificate in the directory `path`. Returns the exit code and the output.
fn check_config(path: &Path, identity: &Identity, flag: &str) -> (Option<i32>, String) {
    identity.write(path, "tls");
    let directories = [("cert", path), ("data", &path.join("data"))]
        .map(|(flag, directory)| format!("--{flag}-dir={}", directory.display()));

    let cluster = "--initial-cluster=a=https://a:2380,b=https://b:2380";
    let output = output(&[
        "--check-config",
        cluster,
        &directories[0],
        &directories[1],
        flag,
    ]);

    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[test]
fn check_config_finds_problems_and_creates_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let path = folder.path();
    authority.write(path, "ca");

    let member = authority.sign("stentor-member", &["b"]);
    let plain = "--ui";
    let (status, text) = check_config(path, &member, plain);
    assert!(
        status == Some(0) && text.starts_with("name: b\n") && text.ends_with("is valid.\n"),
        "{text}"
    );

    let mut mixed = authority.sign("stentor-member", &["b"]);
    mixed.key.clone_from(&member.key);
    for (identity, flag, problem) in [
        (&mixed, plain, "it is not the key of"),
        (
            &Identity::self_signed_with_ca_flag(&["b"], 2020),
            plain,
            "expired at 2020",
        ),
        (
            &Authority::new().sign("stentor-member", &["b"]),
            plain,
            "not signed by a trusted CA",
        ),
        (
            &authority.sign("root", &["b"]),
            plain,
            "the common name \"root\" is not allowed",
        ),
        (&authority.sign("root", &[]), plain, "not that of a client"),
        (
            &member,
            "--listen-metrics-urls=http://127.0.0.1:2379",
            "can't use the same address",
        ),
        (
            &member,
            "--snapshot-dir=/dev/null/snapshots",
            "is not a directory",
        ),
        (&member, "--audit-log=/no/such/audit", "existing directory"),
    ] {
        let (status, text) = check_config(path, identity, flag);
        assert!(
            status == Some(1) && text.contains(problem),
            "{problem}: {text}"
        );
    }
    assert!(!path.join("data").exists());
}
