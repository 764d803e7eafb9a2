//! Certificates that Go programs accept or refuse, including etcd.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, date_time_ymd,
};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

/// Certificate without extensions, which `openssl x509 -req` created by default for a long time.
const VERSION_1: &str = include_str!("version1.pem");

/// Creates a member with this certificate that trusts only the same certificate.
fn trusting_itself(scene: &Scene, identity: &Identity, name: &str) -> Member {
    scene.write(&format!("{name}-ca.crt"), &identity.certificate);
    let trusted = flag(
        "peer-trusted-ca-file",
        &scene.path(&format!("{name}-ca.crt")),
    );
    Member::load(&scene.flags(identity, name, &[&trusted])).unwrap()
}

#[tokio::test]
async fn a_directly_trusted_certificate_needs_no_issuer() {
    let scene = Scene::new();
    let shared = trusting_itself(
        &scene,
        &Identity::self_signed_with_ca_flag(&["a", HERE], 2200),
        "shared",
    );
    assert_eq!(shared.connect(&shared).await, (Ok(()), Ok(())));
    assert_refused_here(
        shared.connect_as(&shared, "b", HERE).await,
        "not valid for name",
    );

    // Signed by an untrusted authority.
    let leaf = trusting_itself(&scene, &scene.authority.sign("leaf", &["a", HERE]), "leaf");
    assert_eq!(leaf.connect(&leaf).await, (Ok(()), Ok(())));
    assert_refused_here(leaf.connect(&shared).await, "ca used as end entity");
    assert_refused_here(shared.connect(&leaf).await, "not signed by a trusted CA");
}

#[tokio::test]
async fn a_directly_trusted_certificate_can_expire() {
    let scene = Scene::new();
    let expired = trusting_itself(
        &scene,
        &Identity::self_signed_with_ca_flag(&["a", HERE], 2001),
        "expired",
    );
    assert_refused_here(expired.connect(&expired).await, "expired");
}

#[tokio::test]
async fn a_directly_trusted_certificate_is_limited_to_its_purpose() {
    let mut params = CertificateParams::new(["a", HERE].map(String::from)).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let scene = Scene::new();
    let server = trusting_itself(
        &scene,
        &Identity::self_signed(&params, &KeyPair::generate().unwrap()),
        "server",
    );
    assert_refused_there(server.connect(&server).await, "extended key usage");
}

/// A change to the certificate of an authority.
type Adaptation = fn(&mut CertificateParams);

fn unchanged(_: &mut CertificateParams) {}

fn sign_only_revocation_lists(ca: &mut CertificateParams) {
    ca.key_usages = vec![KeyUsagePurpose::CrlSign];
}

fn add_unknown_critical_extension(ca: &mut CertificateParams) {
    ca.custom_extensions
        .push(CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]));
    ca.custom_extensions[0].set_criticality(true);
}

/// Returns a member whose certificate comes from a new intermediate authority. The scene trusts its new root.
fn member_with_issuers(scene: &Scene, of_root: Adaptation, of_intermediate: Adaptation) -> Member {
    let root = Authority::adapted(None, of_root);
    let intermediate = Authority::adapted(Some(&root), of_intermediate);
    scene.write("ca.crt", format!("{}{}", root.pem, scene.authority.pem));

    let mut identity = intermediate.sign("tested", &["a", HERE]);
    identity.certificate += &intermediate.pem;
    Member::load(&scene.flags(&identity, "tested", &[])).unwrap()
}

/// Checks that a member with such issuers is refused, both as a client and as a server.
async fn assert_issuers_are_refused(of_root: Adaptation, of_intermediate: Adaptation, why: &str) {
    let scene = Scene::new();
    let tested = member_with_issuers(&scene, of_root, of_intermediate);
    let sound = scene.member("sound", &[]);

    assert_refused_there(tested.connect(&sound).await, why);
    assert_refused_here(sound.connect(&tested).await, why);
}

#[tokio::test]
async fn every_issuer_must_be_entitled_to_sign() {
    let scene = Scene::new();
    let tested = member_with_issuers(
        &scene,
        |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)),
        unchanged,
    );
    assert_eq!(tested.connect(&tested).await, (Ok(()), Ok(())));

    let faulty_roots: [(Adaptation, &str); 8] = [
        (
            |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            "fewer intermediate",
        ),
        (|ca| ca.not_after = date_time_ymd(2001, 1, 1), "has expired"),
        (
            |ca| ca.not_before = date_time_ymd(2200, 1, 1),
            "not valid yet",
        ),
        (|ca| ca.is_ca = IsCa::NoCa, "may not sign"),
        (|ca| ca.is_ca = IsCa::ExplicitNoCa, "may not sign"),
        (sign_only_revocation_lists, "may not sign"),
        (
            |ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning],
            "key usage",
        ),
        (add_unknown_critical_extension, "critical extension"),
    ];
    for (of_root, why) in faulty_roots {
        assert_issuers_are_refused(of_root, unchanged, why).await;
    }

    assert_issuers_are_refused(unchanged, sign_only_revocation_lists, "may not sign").await;
}

#[tokio::test]
async fn keys_on_every_curve_of_go_are_accepted() {
    for algorithm in [&PKCS_ECDSA_P384_SHA384, &PKCS_ECDSA_P521_SHA512] {
        let scene = Scene::with(Authority::with(algorithm));
        let first = scene.member("m1", &[]);
        let second = scene.member("m2", &["--tls-max-version=TLS1.2"]);
        assert_eq!(first.connect(&second).await, (Ok(()), Ok(())));
        assert_eq!(first.connect(&first).await, (Ok(()), Ok(())));
    }
}

#[tokio::test]
async fn version_1_certificates_are_refused_with_a_reason() {
    const REASON: &str = "X.509 version 1";

    let scene = Scene::new();
    let identity = scene.authority.sign("m", &["a"]);
    scene.write("old.crt", VERSION_1);
    let shown = Member::load(&scene.flags(
        &identity,
        "m",
        &[&flag("peer-cert-file", &scene.path("old.crt"))],
    ));
    let error = shown.err().unwrap().to_string();
    assert!(
        error.contains(REASON) && error.contains("old.crt"),
        "{error}"
    );

    // A rustls client would not present this certificate by default.
    let provider = Arc::new(aws_lc_rs::default_provider());
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let old = CertifiedKey::new(
        vec![CertificateDer::from_pem_slice(VERSION_1.as_bytes()).unwrap()],
        key,
    );
    let mut client = ClientConfig::clone(&client(&scene.authority.pem, None, b"h2"));
    client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(old));
    let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let member = scene.member("m", &[]);
    let (there, _) = tokio::join!(
        member.acceptor.accept(theirs, ([127, 0, 0, 1], 1).into()),
        connector.connect("a".try_into().unwrap(), ours)
    );
    let error = there.unwrap_err().to_string();
    assert!(error.contains(REASON), "{error}");
}
