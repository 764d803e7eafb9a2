//! Reloading of TLS files while a member is running.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use stentor_transport::ByteStream;
use tokio::time::timeout;

use super::*;

#[tokio::test]
async fn certificates_can_be_replaced() {
    let scene = Scene::new();
    let other = scene.member("other", &["--peer-cert-allowed-cn=new"]);
    let identity = scene.authority.sign("old", &["a", HERE]);
    let member = Member::load(&scene.flags(&identity, "m", &[])).unwrap();
    assert_refused_there(member.connect(&other).await, "old");
    assert_refused_here(other.connect(&member).await, "old");
    scene
        .authority
        .sign("new", &["a", HERE])
        .write(scene.folder.path(), "m");
    assert_eq!(member.connect(&other).await, (Ok(()), Ok(())));
    assert_eq!(other.connect(&member).await, (Ok(()), Ok(())));
}

#[tokio::test]
async fn invalid_replacements_are_ignored() {
    let scene = Scene::new();
    let other = scene.member("other", &["--peer-cert-allowed-cn=old,new"]);
    let identity = scene.authority.sign("old", &["a", HERE]);
    let member = Member::load(&scene.flags(&identity, "m", &[])).unwrap();

    let key = scene.authority.sign("wrong", &["a"]).key;
    for (name, broken) in [
        ("m.crt", "half a certificate"),
        ("m.key", key.as_str()),
        ("ca.crt", ""),
    ] {
        let before = std::fs::read(scene.path(name)).unwrap();
        scene.write(name, broken);
        assert_eq!(member.connect(&other).await, (Ok(()), Ok(())), "{name}");
        assert_eq!(other.connect(&member).await, (Ok(()), Ok(())), "{name}");

        std::fs::remove_file(scene.path(name)).unwrap();
        assert_eq!(member.connect(&other).await, (Ok(()), Ok(())), "{name}");

        scene.write(name, before);
        assert_eq!(other.connect(&member).await, (Ok(()), Ok(())), "{name}");
    }

    scene
        .authority
        .sign("new", &["a", HERE])
        .write(scene.folder.path(), "m");
    let strict = scene.member("strict", &["--peer-cert-allowed-cn=new"]);
    assert_eq!(member.connect(&strict).await, (Ok(()), Ok(())));
}

#[tokio::test]
async fn a_certificate_can_be_revoked_at_any_time() {
    let scene = Scene::new();
    scene.write("crl", scene.authority.revoke(&[]).0);
    let wary = scene.member("wary", &[&flag("peer-crl-file", &scene.path("crl"))]);
    let identity = scene.authority.sign("m", &["a", HERE]);
    let member = Member::load(&scene.flags(&identity, "m", &[])).unwrap();
    assert_eq!(member.connect(&wary).await, (Ok(()), Ok(())));
    scene.write("crl", scene.authority.revoke(&[&identity]).0);
    assert_refused_there(member.connect(&wary).await, "it was revoked");
    // An unreadable revocation list doesn't unblock certificates.
    scene.write("crl", "");
    assert_refused_there(member.connect(&wary).await, "it was revoked");
    std::fs::remove_file(scene.path("crl")).unwrap();
    assert_refused_there(member.connect(&wary).await, "it was revoked");
}

#[tokio::test]
async fn another_authority_can_be_trusted() {
    let scene = Scene::new();
    let other = Scene::new();
    let member = scene.member("m", &[]);
    let identity = other.authority.sign("m", &["a", HERE]);
    let guest = Member::load(&scene.flags(&identity, "guest", &[])).unwrap();
    assert_refused_there(guest.connect(&member).await, "not signed by a trusted CA");
    scene.write(
        "ca.crt",
        format!("{}{}", scene.authority.pem, other.authority.pem),
    );
    assert_eq!(guest.connect(&member).await, (Ok(()), Ok(())));
    assert_eq!(member.connect(&guest).await, (Ok(()), Ok(())));
}

/// The ends of an open connection between two members.
struct Open {
    accepted: Box<dyn ByteStream>,
    opened: Box<dyn ByteStream>,
}

impl Open {
    async fn new(from: &Member, to: &Member) -> Open {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let (accepted, opened) = tokio::join!(
            to.acceptor.accept(theirs, ([127, 0, 0, 1], 1).into()),
            from.connector.connect(ours, "a")
        );
        Open {
            accepted: Box::new(accepted.unwrap()),
            opened: Box::new(opened.unwrap()),
        }
    }

    async fn assert_works(&mut self) {
        self.opened.write_u8(1).await.unwrap();
        assert_eq!(self.accepted.read_u8().await.unwrap(), 1);
        self.accepted.write_u8(2).await.unwrap();
        assert_eq!(self.opened.read_u8().await.unwrap(), 2);
    }
}

/// Waits until an operation fails, and checks the reason. The time is paused, so the limit costs nothing.
async fn assert_closed<T: Debug>(operation: impl Future<Output = io::Result<T>>, why: &str) {
    let ended = timeout(Duration::from_secs(60), operation).await;
    let error = ended.expect("the connection is still open").unwrap_err();
    assert!(error.to_string().contains(why), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_revocation_closes_the_connections_from_and_to_a_member() {
    let scene = Scene::new();
    scene.write("crl", scene.authority.revoke(&[]).0);
    let wary = scene.member("wary", &[&flag("peer-crl-file", &scene.path("crl"))]);
    let innocent = scene.member("innocent", &[]);
    let identity = scene.authority.sign("thief", &["a", HERE]);
    let thief = Member::load(&scene.flags(&identity, "thief", &[])).unwrap();

    let kept = [
        Open::new(&innocent, &wary).await,
        Open::new(&wary, &innocent).await,
    ];
    let mut incoming = Open::new(&thief, &wary).await;
    let mut outgoing = Open::new(&wary, &thief).await;

    // A broken key must not hold up the revocation.
    scene.write("wary.key", "");
    scene.write("crl", scene.authority.revoke(&[&identity]).0);
    assert_closed(incoming.accepted.read_u8(), "it was revoked").await;
    // The other side doesn't read, so this write waits.
    assert_closed(
        outgoing.opened.write_all(&vec![0; 1 << 20]),
        "it was revoked",
    )
    .await;

    for mut connection in kept {
        connection.assert_works().await;
    }
}

#[tokio::test(start_paused = true)]
async fn removing_an_authority_closes_only_the_connections_that_relied_on_it() {
    let scene = Scene::new();
    let old = Authority::new();
    scene.write("ca.crt", format!("{}{}", scene.authority.pem, old.pem));
    let member = scene.member("m", &[]);
    let outdated = Member::load(&scene.flags(&old.sign("old", &["a", HERE]), "old", &[])).unwrap();
    let mut kept = Open::new(&scene.member("current", &[]), &member).await;
    let mut closed = Open::new(&outdated, &member).await;

    // A renewed authority needn't have been valid when a connection was opened.
    let renewed = scene
        .authority
        .renewed(|ca| ca.not_before = rcgen::date_time_ymd(2200, 1, 1));
    scene.write("ca.crt", renewed);
    assert_closed(closed.accepted.read_u8(), "not signed by a trusted CA").await;
    kept.assert_works().await;
}
