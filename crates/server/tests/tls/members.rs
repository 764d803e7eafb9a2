//! TLS between members, and connections of strangers.

use super::*;

#[tokio::test]
async fn members_of_one_authority_trust_each_other() {
    let scene = Scene::new();
    let first = scene.member("m1", &["--peer-client-cert-auth"]);
    let second = scene.member("m2", &[]);
    assert_eq!(first.connect(&second).await, (Ok(()), Ok(())));
    assert_eq!(
        second.connect_as(&first, HERE, HERE).await,
        (Ok(()), Ok(()))
    );
}

#[tokio::test]
async fn a_certificate_of_another_authority_is_refused_both_ways() {
    let scene = Scene::new();
    let other = Scene::new();
    let member = scene.member("m", &[]);
    let stranger = other.member("m", &[]);
    // The client rejects the server first, so the server doesn't see the client's certificate.
    assert_refused_here(
        stranger.connect(&member).await,
        "not signed by a trusted CA",
    );
    // The stranger now trusts the authority.
    let identity = other.authority.sign("m", &["a", HERE]);
    let informed = Member::load(&scene.flags(&identity, "informed", &[])).unwrap();
    assert_refused_there(
        informed.connect(&member).await,
        "not signed by a trusted CA",
    );
    assert_refused_here(
        member.connect(&informed).await,
        "not signed by a trusted CA",
    );
}

#[tokio::test]
async fn connections_without_a_certificate_are_refused() {
    let scene = Scene::new();
    let member = scene.member("m", &[]);
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connector = tokio_rustls::TlsConnector::from(client(&scene.authority.pem, None, b"h2"));
    let (there, _) = tokio::join!(
        member.acceptor.accept(theirs, ([127, 0, 0, 1], 1).into()),
        connector.connect("a".try_into().unwrap(), ours)
    );
    assert!(there.unwrap_err().to_string().contains("no certificates"));
}

#[tokio::test]
async fn certificates_must_match_the_host_name() {
    let scene = Scene::new();
    let first = scene.member("m1", &[]);
    let second = scene.member("m2", &[]);

    assert_refused_here(
        first.connect_as(&second, "b", HERE).await,
        "not valid for name",
    );
    assert_refused_here(
        first.connect_as(&second, "10.0.0.9", HERE).await,
        "not valid for name",
    );
    assert!(
        first
            .connect_as(&second, "not a name", HERE)
            .await
            .1
            .unwrap_err()
            .contains("not a valid host name")
    );
}

#[tokio::test]
async fn allowed_common_names_are_enforced() {
    let scene = Scene::new();
    let strict = scene.member("m1", &["--peer-cert-allowed-cn=m1,m2"]);
    let second = scene.member("m2", &[]);
    let third = scene.member("m3", &[]);
    assert_eq!(second.connect(&strict).await, (Ok(()), Ok(())));
    assert_eq!(strict.connect(&second).await, (Ok(()), Ok(())));
    assert_refused_there(
        third.connect(&strict).await,
        "the common name \"m3\" is not allowed",
    );
    assert_refused_here(
        strict.connect(&third).await,
        "the common name \"m3\" is not allowed",
    );
}

fn member_named(scene: &Scene, names: [&str; 2]) -> Member {
    let identity = scene.authority.sign_with_names(&names, &["a", HERE]);
    Member::load(&scene.flags(&identity, names[0], &[])).unwrap()
}

#[tokio::test]
async fn the_last_of_several_common_names_counts() {
    let scene = Scene::new();
    let strict = scene.member("m1", &["--peer-cert-allowed-cn=m1,root"]);
    assert_refused_there(
        member_named(&scene, ["root", "alice"])
            .connect(&strict)
            .await,
        "the common name \"alice\" is not allowed",
    );
    assert_eq!(
        member_named(&scene, ["alice", "root"])
            .connect(&strict)
            .await,
        (Ok(()), Ok(()))
    );
}

#[tokio::test]
async fn allowed_host_names_are_enforced() {
    let scene = Scene::new();
    let strict = scene.member(
        "m1",
        &["--peer-cert-allowed-hostname=x.good.example,10.0.0.7"],
    );
    let skip = ["--peer-skip-client-san-verification"];
    let strict_anywhere = scene.member(
        "m1",
        &[
            "--peer-cert-allowed-hostname=x.good.example,10.0.0.7",
            skip[0],
        ],
    );

    for (hosts, name) in [
        (&["*.good.example", "a"][..], "wild"),
        (&["10.0.0.7", "a"], "address"),
    ] {
        let identity = scene.authority.sign("m", hosts);
        let allowed = Member::load(&scene.flags(&identity, name, &skip)).unwrap();
        assert_eq!(
            allowed.connect(&strict_anywhere).await,
            (Ok(()), Ok(())),
            "{name}"
        );
    }

    assert_refused_there(
        scene.member("m2", &[]).connect(&strict).await,
        "none of its host names",
    );
    assert_refused_here(
        strict.connect(&scene.member("m3", &[])).await,
        "none of its host names",
    );
}

/// GHSA-3wh4-j44w-pg92, between members.
#[tokio::test]
async fn revoked_certificates_are_refused_both_ways() {
    let scene = Scene::new();
    let good = scene.authority.sign("good", &["a", HERE]);
    let bad = scene.authority.sign("bad", &["a", HERE]);
    let (pem, der) = scene.authority.revoke(&[&bad]);
    let good = Member::load(&scene.flags(&good, "good", &[])).unwrap();
    let bad = Member::load(&scene.flags(&bad, "bad", &[])).unwrap();
    for (name, list) in [("crl.pem", pem.into_bytes()), ("crl.der", der)] {
        scene.write(name, list);
        let wary = scene.member("wary", &[&flag("peer-crl-file", &scene.path(name))]);
        assert_eq!(good.connect(&wary).await, (Ok(()), Ok(())));
        assert_eq!(wary.connect(&good).await, (Ok(()), Ok(())));
        assert_refused_there(bad.connect(&wary).await, "it was revoked");
        assert_refused_here(wary.connect(&bad).await, "it was revoked");
    }
}

#[tokio::test]
async fn peer_addresses_must_match_their_certificate() {
    let scene = Scene::new();
    let member = scene.member("m", &[]);
    let tolerant = scene.member("tolerant", &["--peer-skip-client-san-verification"]);

    for (hosts, from, fits) in [
        (&["a", "10.0.0.7"][..], "10.0.0.7", true),
        (&["a", "10.0.0.7"], "::ffff:10.0.0.7", true),
        (&["a.invalid", "10.0.0.7"], "10.0.0.8", false),
        (&["localhost"], "127.0.0.1", true),
        (&["*.invalid"], "127.0.0.1", false),
        (&["::1"], "::1", true),
        (&[], "10.0.0.8", true),
    ] {
        let identity = scene.authority.sign("m", hosts);
        let other = Member::load(&scene.flags(&identity, "other", &[])).unwrap();

        let ends = other.connect_as(&member, "a", from).await;
        if fits {
            assert_eq!(ends, (Ok(()), Ok(())), "{hosts:?} from {from}");
        } else {
            assert_refused_there(ends, "doesn't match the addresses");
        }
        assert_eq!(
            other.connect_as(&tolerant, "a", from).await,
            (Ok(()), Ok(())),
            "{hosts:?} from {from}"
        );
    }
}

fn member_with_auto_tls(scene: &Scene, name: &str) -> Member {
    let flags = [
        flag("data-dir", &scene.path(name)),
        "--peer-auto-tls".to_owned(),
    ];
    Member::load(&flags).unwrap()
}

#[tokio::test]
async fn generated_certificates_are_not_verified() {
    let scene = Scene::new();
    let first = member_with_auto_tls(&scene, "d1");
    let second = member_with_auto_tls(&scene, "d2");
    assert_eq!(first.connect(&second).await, (Ok(()), Ok(())));
    assert!(scene.path("d1/fixtures/peer/key.pem").is_file());
    // A member with a certificate authority refuses generated certificates.
    assert_refused_here(
        scene.member("m", &[]).connect(&first).await,
        "invalid peer certificate",
    );
}

/// Returns a member that offers only these cipher suites of TLS 1.2.
fn member_with_suites(scene: &Scene, name: &str, suites: &str) -> Member {
    let suites = format!("--cipher-suites={suites}");
    scene.member(name, &["--tls-max-version=TLS1.2", &suites])
}

#[tokio::test]
async fn tls_versions_and_cipher_suites_are_enforced() {
    let scene = Scene::new();
    let old = scene.member("m1", &["--tls-max-version=TLS1.2"]);
    let new = scene.member("m2", &["--tls-min-version=TLS1.3"]);
    let any = scene.member("m3", &[]);

    assert_eq!(any.connect(&old).await, (Ok(()), Ok(())));
    assert_eq!(any.connect(&new).await, (Ok(()), Ok(())));
    assert_refused_there(old.connect(&new).await, "incompatible");

    // The certificates of this test are ECDSA.
    let chacha = member_with_suites(
        &scene,
        "m4",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    );
    let aes = member_with_suites(
        &scene,
        "m5",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    );
    assert_eq!(any.connect(&chacha).await, (Ok(()), Ok(())));
    assert!(aes.connect(&chacha).await.0.is_err());
}
