//! Invalid TLS files are reported at startup, with a message that names the file.

use stentor_conventions::tls::files;

use super::*;

fn error(flags: &[String]) -> String {
    let error = Member::load(flags).err().unwrap().to_string();
    assert!(!error.contains('\n'), "{error}");
    error
}

#[tokio::test]
async fn invalid_tls_files_are_named() {
    let scene = Scene::new();
    let identity = scene.authority.sign("m", &["a"]);
    let other = scene
        .authority
        .sign("other", &["a"])
        .write(scene.folder.path(), "other");
    scene.write("empty", "");
    scene.write(
        "garbage",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    );
    scene.write("half", "-----BEGIN CERTIFICATE-----\nAAAA\n");
    scene.write(
        "short",
        "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
    );

    scene.write(
        "locked",
        identity.key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
    );
    let trusted = scene
        .authority
        .pem
        .replace("CERTIFICATE", "TRUSTED CERTIFICATE");
    scene.write("mixed", trusted + &scene.authority.pem);

    let [none, empty, half, garbage, short, locked, mixed] = [
        "none", "empty", "half", "garbage", "short", "locked", "mixed",
    ]
    .map(|name| scene.path(name));
    for (replaced, by, expected) in [
        ("peer-cert-file", &none, "can't read"),
        ("peer-key-file", &none, "can't read"),
        ("peer-trusted-ca-file", &none, "can't read"),
        ("peer-crl-file", &none, "can't read"),
        ("peer-cert-file", &empty, "no certificate"),
        ("peer-cert-file", &half, "begins on line 1 is cut off"),
        ("peer-cert-file", &garbage, "begins on line 1 is damaged"),
        ("peer-key-file", &empty, "can't be used"),
        ("peer-key-file", &short, "at least 2048 bits"),
        ("peer-key-file", &locked, "the key is encrypted"),
        ("peer-trusted-ca-file", &mixed, "no plain CERTIFICATE"),
        ("peer-key-file", &other.key, "it is not the key of"),
        ("peer-trusted-ca-file", &empty, "no certificate"),
        (
            "peer-trusted-ca-file",
            &garbage,
            "begins on line 1 is damaged",
        ),
        ("peer-crl-file", &empty, "no list of revoked certificates"),
        ("peer-crl-file", &garbage, "no list of revoked certificates"),
    ] {
        // If a flag is given twice, the last value counts.
        let message = error(&scene.flags(&identity, "m", &[&flag(replaced, by)]));
        assert!(message.contains(expected), "{replaced}: {message}");
        assert!(
            message.contains(by.to_str().unwrap()),
            "{replaced}: {message}"
        );
    }
}

/// Windows exports certificates in DER by default.
#[tokio::test]
async fn files_may_be_in_der() {
    let scene = Scene::new();
    let identity = scene.authority.sign("m", &["a", HERE]);
    let flags = scene.flags(&identity, "m", &[]);

    for (name, pem) in [
        ("ca.crt", &scene.authority.pem),
        ("m.crt", &identity.certificate),
    ] {
        scene.write(name, &files::certificates(pem.as_bytes()).unwrap()[0]);
    }
    scene.write(
        "m.key",
        files::private_key(identity.key.as_bytes())
            .unwrap()
            .secret_der(),
    );

    let member = Member::load(&flags).unwrap();
    assert_eq!(member.connect(&member).await, (Ok(()), Ok(())));
}

#[tokio::test]
async fn client_certificates_of_the_member_are_validated() {
    let scene = Scene::new();
    let identity = scene.authority.sign("m", &["a"]);
    let one = scene.authority.sign("1", &["a"]);
    let two = scene.authority.sign("2", &["a"]);
    let one = one.write(scene.folder.path(), "1");
    let two = two.write(scene.folder.path(), "2");
    let pair = [
        flag("peer-client-cert-file", &one.certificate),
        flag("peer-client-key-file", &two.key),
    ];
    let flags = scene.flags(&identity, "m", &[&pair[0], &pair[1]]);
    assert!(error(&flags).contains("it is not the key of"));
    assert!(Acceptor::load(&peer_tls(&flags)).is_err());
}

#[tokio::test]
async fn members_need_an_authority_and_valid_hosts() {
    let scene = Scene::new();
    let identity = scene.authority.sign("m", &["a"]);
    let flags = scene.flags(&identity, "m", &["--peer-trusted-ca-file="]);
    assert!(error(&flags).contains("set --peer-trusted-ca-file"));
    let flags = scene.flags(&identity, "m", &["--peer-cert-allowed-hostname=not a host"]);
    assert!(error(&flags).contains("neither a host's name nor an address"));
}

#[tokio::test]
async fn outgoing_connections_can_use_another_certificate() {
    let scene = Scene::new();
    let strict = scene.member("strict", &["--peer-cert-allowed-cn=caller"]);
    let server = scene.authority.sign("server", &["a", HERE]);
    let caller = scene.authority.sign("caller", &[HERE]);
    let caller = caller.write(scene.folder.path(), "caller");
    let pair = [
        flag("peer-client-cert-file", &caller.certificate),
        flag("peer-client-key-file", &caller.key),
    ];
    let member = Member::load(&scene.flags(&server, "m", &[&pair[0], &pair[1]])).unwrap();
    assert_eq!(member.connect(&strict).await, (Ok(()), Ok(())));
    assert_refused_here(strict.connect(&member).await, "server");
}
