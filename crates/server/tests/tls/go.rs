//! Certificates that Go programs accept or refuse, including etcd.

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, SanType, date_time_ymd,
};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use stentor_conventions::tls::{EtcdPolicy, Trust, Verifier, check_name, files};
use stentor_harness::ca::Adaptation;
use stentor_harness::ca::unusual::{self, AcceptedBy};

use super::*;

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
    assert_refused_here(leaf.connect(&shared).await, "not signed by a trusted CA");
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
async fn members_judge_unusual_certificates_as_etcd_does() {
    for case in unusual::cases() {
        let scene = Scene::new();
        scene.write("ca.crt", format!("{}{}", case.root, scene.authority.pem));
        let tested = Member::load(&scene.flags(&case.identity, "tested", &[])).unwrap();
        let is_accepted = case.accepted_by == AcceptedBy::Both;

        for version in ["--tls-max-version=TLS1.2", "--tls-min-version=TLS1.3"] {
            let sound = scene.member("sound", &[version]);
            let (there, _) = tested.connect(&sound).await;
            assert_eq!(there.is_ok(), is_accepted, "{}: {there:?}", case.name);

            let (_, here) = sound.connect(&tested).await;
            assert_eq!(
                here.is_ok(),
                is_accepted && case.names_hosts,
                "{}: {here:?}",
                case.name
            );
        }
    }
}

/// Returns a certificate for a URI and an email address at `example.org`, and for the hosts below `etcd`.
fn certificate_with_all_kinds_of_names(authority: &Authority) -> CertificateDer<'static> {
    let identity = authority.sign_adapted(&["m"], &["*.etcd"], |leaf| {
        leaf.subject_alt_names.extend([
            SanType::URI("spiffe://example.org/billing".try_into().unwrap()),
            SanType::Rfc822Name("billing@example.org".try_into().unwrap()),
        ]);
    });
    files::certificates(identity.certificate.as_bytes())
        .unwrap()
        .remove(0)
}

#[test]
fn only_host_names_make_a_certificate_valid_for_a_host() {
    let certificate = certificate_with_all_kinds_of_names(&Authority::new());
    let is_valid_for = |host: &str| check_name(&certificate, &host.try_into().unwrap()).is_ok();

    assert!(is_valid_for("m1.etcd") && is_valid_for("M1.etcd."));
    for host in [
        "etcd",
        "a.m1.etcd",
        "m1.etcd.dns",
        "example.org",
        "example.org.uri",
        "example.org.email",
    ] {
        assert!(!is_valid_for(host), "{host}");
    }
}

/// webpki doesn't see every byte of a certificate, such as the path of a URI, but the signature must cover them all.
#[test]
fn no_byte_of_a_certificate_can_be_changed() {
    let authority = Authority::new();
    let trust = Trust::new(files::certificates(authority.pem.as_bytes()).unwrap()).unwrap();
    let verifier = Verifier::of_clients(trust, EtcdPolicy, &aws_lc_rs::default_provider());
    let genuine = [certificate_with_all_kinds_of_names(&authority)];
    // The genuine certificate comes along, to lend its signature to the forged one.
    let check = |bytes: Vec<u8>| verifier.check(&bytes.into(), &genuine, None, UnixTime::now());

    assert_eq!(check(genuine[0].to_vec()), Ok(()));
    for position in 0..genuine[0].len() {
        let mut forged = genuine[0].to_vec();
        forged[position] ^= 1;
        assert!(check(forged).is_err(), "{position}");
    }
}
