use std::os::unix::fs::PermissionsExt as _;
use std::time::UNIX_EPOCH;

use clap::{FromArgMatches as _, Subcommand as _};
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{ASN1Time, X509Certificate};

use super::*;

const DAY: i64 = 86_400;
const START: i64 = 1_800_000_000;

/// Runs a subcommand some days after `START`. Returns the message of its error.
fn run(dir: &Path, day: i64, line: &str) -> Result<(), String> {
    let definition =
        CertCommand::augment_subcommands(clap::Command::new("cert").no_binary_name(true));
    let command =
        CertCommand::from_arg_matches(&definition.get_matches_from(line.split(' '))).unwrap();
    let now = UNIX_EPOCH + Duration::from_secs((START + day * DAY) as u64);
    CaDirectory {
        path: dir.to_owned(),
        now,
        valid_for: None,
    }
    .run(command)
    .map_err(|failure| failure.message.unwrap())
}

fn inspect<T>(path: PathBuf, look: impl FnOnce(&X509Certificate<'_>) -> T) -> T {
    let (_, block) = parse_x509_pem(&fs::read(path).unwrap()).unwrap();
    look(&block.parse_x509().unwrap())
}

fn last_day(path: PathBuf) -> i64 {
    inspect(path, |certificate| {
        (certificate.validity().not_after.timestamp() - START) / DAY
    })
}

#[test]
fn only_members_can_be_servers_and_keys_are_private() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(
        dir,
        0,
        "ca --members m1=10.0.0.1,m1=DB.example.,m2 --clients root",
    )
    .unwrap();

    let described = |name: &str| {
        inspect(dir.join(name).join(CERTIFICATE), |certificate| {
            let purposes = certificate.extended_key_usage().unwrap().unwrap().value;
            assert!(purposes.client_auth && !certificate.is_ca());
            (
                Subject::of(certificate).unwrap().to_string(),
                purposes.server_auth,
            )
        })
    };
    assert_eq!(
        described("m1"),
        (
            "member at 10.0.0.1 db.example localhost 127.0.0.1 ::1".to_owned(),
            true
        )
    );
    assert_eq!(
        described("m2"),
        ("member at m2 localhost 127.0.0.1 ::1".to_owned(), true)
    );
    assert_eq!(described("root"), ("user root".to_owned(), false));

    for (file, mode) in [
        ("ca.key", PRIVATE_MODE),
        ("m1/tls.key", PRIVATE_MODE),
        ("m1/ca.crt", PUBLIC_MODE),
    ] {
        assert_eq!(
            fs::metadata(dir.join(file)).unwrap().permissions().mode() & 0o777,
            mode,
            "{file}"
        );
    }
}

#[test]
fn mistakes_are_explained_and_change_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    assert!(run(dir, 0, "client a").unwrap_err().contains("--dir"));
    assert!(
        run(dir, 0, "ca --members m1,m2=10.0.0.256")
            .unwrap_err()
            .contains("neither an IP address")
    );
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);

    run(dir, 0, "ca --clients a").unwrap();
    let keys = || {
        [
            read(&dir.join("ca.key")).unwrap(),
            read(&dir.join("a/tls.key")).unwrap(),
        ]
    };
    let before = keys();
    for (line, expected) in [
        ("ca", "ca.key exists already"),
        ("client a", "tls.crt exists already"),
        ("member a", "tls.crt exists already"),
        ("client stentor-member", "reserved"),
        ("client ../b", "can't be the name"),
        ("member m https://m:2379", "without a scheme or port"),
        ("member m 0.0.0.0", "name the addresses"),
        ("renew a b", "can't read"),
        ("revoke a b", "no certificate for \"b\""),
    ] {
        let message = run(dir, 0, line).unwrap_err();
        assert!(message.contains(expected), "{line}: {message}");
    }
    assert_eq!((keys(), fs::read_dir(dir).unwrap().count()), (before, 4));

    assert!(lifetime("12m").is_err());

    run(dir, 0, "ca --force").unwrap();
    assert!(run(dir, 0, "renew").unwrap_err().contains("another CA"));

    fs::copy(dir.join("a/tls.key"), dir.join("ca.key")).unwrap();
    assert!(
        run(dir, 0, "client b")
            .unwrap_err()
            .contains("no certificate for the key")
    );
}

#[test]
fn renewed_certificates_keep_their_names_and_never_outlive_the_ca() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, 0, "ca --members m=[fd00::1] --clients a").unwrap();
    let identity = || {
        let key = inspect(dir.join("m/ca.crt"), |ca| ca.public_key().raw.to_vec());
        inspect(dir.join("m/tls.crt"), |member| {
            (
                Subject::of(member).unwrap(),
                member.issuer().to_string(),
                key,
            )
        })
    };
    let days = || ["m/tls.crt", "a/tls.crt", "a/ca.crt"].map(|file| last_day(dir.join(file)));
    let before = identity();

    run(dir, 700, "renew m").unwrap();
    assert_eq!(days(), [1_430, 730, 3_650]);

    run(dir, 3_600, "renew").unwrap();
    assert_eq!(days(), [3_650; 3]);

    assert!(
        run(dir, 4_000, "renew")
            .unwrap_err()
            .contains("the CA has expired")
    );
    run(dir, 4_000, "renew --ca").unwrap();
    assert_eq!((days(), identity()), ([4_730, 4_730, 7_650], before));
}

#[test]
fn revoking_covers_renewed_certificates_and_keeps_earlier_entries() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let serial = |name: &str| {
        inspect(dir.join(name).join(CERTIFICATE), |certificate| {
            certificate.serial.clone()
        })
    };
    let revoked = |name: &str| {
        let (_, block) =
            parse_x509_pem(&fs::read(dir.join(name).join(CA_REVOKED)).unwrap()).unwrap();
        let (_, list) = x509_parser::parse_x509_crl(&block.contents).unwrap();
        let day = |time: ASN1Time| (time.timestamp() - START) / DAY;
        Vec::from_iter(
            list.iter_revoked_certificates()
                .map(|it| (it.serial().clone(), day(it.revocation_date))),
        )
    };

    run(dir, 0, "ca --members m --clients a,b").unwrap();
    let first = serial("a");
    // Some editors remove the last line end.
    let issued = fs::read_to_string(dir.join(CA_ISSUED)).unwrap();
    fs::write(dir.join(CA_ISSUED), issued.trim_end()).unwrap();
    run(dir, 1, "renew a").unwrap();
    run(dir, 2, "revoke a").unwrap();
    run(dir, 3, "revoke a b").unwrap();
    run(dir, 4, "member later").unwrap();

    let expected = [(first, 2), (serial("a"), 2), (serial("b"), 3)];
    for name in ["", "m", "later"] {
        assert_eq!(revoked(name), expected, "{name}");
    }

    fs::write(dir.join(CA_REVOKED), "damaged").unwrap();
    assert!(
        run(dir, 5, "revoke m")
            .unwrap_err()
            .contains("no list of revoked")
    );
}

#[test]
fn a_ca_of_another_tool_signs_but_is_not_renewed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    let name = rcgen::DnValue::PrintableString("etcd-ca".try_into().unwrap());
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap().pem();
    fs::write(dir.join(CA_KEY), key.serialize_pem()).unwrap();
    fs::write(dir.join(CA_CERTIFICATE), key.serialize_pem() + &certificate).unwrap();

    run(dir, 0, "client a").unwrap();
    assert_eq!(
        read(&dir.join("a/ca.crt")).unwrap(),
        certificate.as_bytes(),
        "the key of the CA is not copied"
    );

    assert!(
        run(dir, 0, "renew --ca")
            .unwrap_err()
            .contains("that `cert ca` created")
    );
}
