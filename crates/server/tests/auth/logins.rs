//! Setting passwords, and guessing them.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::EtcdError;
use stentor_proto::authpb::{Permission, UserAddOptions};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthenticateRequest,
};
use stentor_transport::{Accepted, Listener, MemoryListener, MemoryPort};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::{auth, kv, log_in, start_member};
use crate::harness::{TestMember, get, refused};
use crate::watch::client::metric;

pub(crate) const FAILED: &str = "stentor_failed_logins_total";

/// The bcrypt hash of `hashed`, in base64.
const HASHED: &str =
    "JDJiJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXUzNjlMWWpKbGVnUWVHRDBDV3NqczU4ZkFTZVBLaldx";

/// Time within which a login counts as not delayed.
pub(crate) const AT_ONCE: Duration = Duration::from_millis(90);

/// Listener for the clients at an address.
struct Remote(MemoryListener, SocketAddr);

impl Listener for Remote {
    async fn accept(&mut self) -> std::io::Result<Accepted> {
        self.0
            .accept()
            .await
            .map(|accepted| Accepted::new(accepted.stream, self.1))
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }
}

/// Returns a channel with its own connection from the address 10.0.0.`host`.
pub(crate) fn channel_from(server: &TestMember, host: u8) -> Channel {
    let port = MemoryPort::default();
    server.serve_clients(Remote(port.listen(), ([10, 0, 0, host], 1).into()));
    stentor_harness::in_process::channel(Box::new(move || port.connect()))
}

/// Returns whether a password is right.
async fn is_right(channel: Channel, name: &str, password: &str) -> bool {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    let result = AuthClient::new(channel).authenticate(request).await;
    result
        .inspect_err(|status| assert_eq!(status.message(), EtcdError::AuthFailed.text()))
        .is_ok()
}

/// Returns the time that a login with the right password takes.
pub(crate) async fn time_to_log_in(channel: Channel, name: &str) -> Duration {
    let begun = Instant::now();
    log_in(channel, name).await;
    begun.elapsed()
}

/// Guesses the password of `root` with ten calls at a time, each for another claimed address, until the result is dropped.
pub(crate) fn guess(server: &TestMember, host: u8) -> JoinSet<()> {
    let channel = channel_from(server, host);
    (0..10)
        .map(|guesser| keep_guessing(channel.clone(), host, guesser))
        .collect()
}

/// Tries new passwords for root without end, and claims to forward each attempt for another address.
async fn keep_guessing(channel: Channel, host: u8, guesser: u32) {
    let mut auth = AuthClient::new(channel);
    for round in 0.. {
        let mut request = tonic::Request::new(AuthenticateRequest {
            name: "root".to_owned(),
            password: format!("{host} {guesser} {round}"),
        });
        let address = format!("11.0.{guesser}.{round}").parse().unwrap();
        request.metadata_mut().insert("x-forwarded-for", address);

        auth.authenticate(request).await.unwrap_err();
    }
}

fn new_user(name: &str, hashed: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.to_owned(),
        hashed_password: hashed.to_owned(),
        ..Default::default()
    }
}

fn alice_password(password: &str, hashed: &str) -> AuthUserChangePasswordRequest {
    AuthUserChangePasswordRequest {
        name: "alice".to_owned(),
        password: password.to_owned(),
        hashed_password: hashed.to_owned(),
        ..Default::default()
    }
}

/// Tries five passwords for a user, and returns those that work.
async fn accepted_passwords(server: &TestMember, name: &str) -> Vec<&'static str> {
    let mut accepted = Vec::new();
    for password in ["", "\0", "alice's", "hashed", "plain"] {
        if is_right(server.channel(), name, password).await {
            accepted.push(password);
        }
    }
    accepted
}

#[tokio::test(start_paused = true)]
async fn hashed_passwords_are_used_and_missing_ones_match_nothing() {
    let server = start_member(&[]).await;
    let mut auth = auth(&server, &log_in(server.channel(), "root").await);

    auth.user_change_password(alice_password("", HASHED))
        .await
        .unwrap();
    assert_eq!(accepted_passwords(&server, "alice").await, ["hashed"]);

    auth.user_change_password(alice_password("plain", HASHED))
        .await
        .unwrap();
    for invalid in ["not base64", "bm90IGJjcnlwdA=="] {
        refused(
            auth.user_change_password(alice_password("", invalid)).await,
            EtcdError::InvalidAuthMgmt,
        );
        refused(
            auth.user_add(new_user("bob", invalid)).await,
            EtcdError::InvalidAuthMgmt,
        );
    }
    assert_eq!(accepted_passwords(&server, "alice").await, ["plain"]);

    auth.user_change_password(alice_password("", ""))
        .await
        .unwrap();
    assert_eq!(accepted_passwords(&server, "alice").await, [""; 0]);

    auth.user_add(new_user("bob", HASHED)).await.unwrap();
    assert_eq!(accepted_passwords(&server, "bob").await, ["hashed"]);
    auth.user_add(new_user("carol", "")).await.unwrap();
    assert_eq!(accepted_passwords(&server, "carol").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_password_for_a_user_without_one_is_refused() {
    let server = start_member(&[]).await;
    let mut auth = auth(&server, &log_in(server.channel(), "root").await);
    let bob = AuthUserAddRequest {
        options: Some(UserAddOptions { no_password: true }),
        ..new_user("bob", "")
    };
    auth.user_add(bob).await.unwrap();

    let bobs_password = |password, hashed| AuthUserChangePasswordRequest {
        name: "bob".to_owned(),
        ..alice_password(password, hashed)
    };
    for change in [bobs_password("plain", ""), bobs_password("", HASHED)] {
        let refusal = auth.user_change_password(change).await.unwrap_err();
        assert!(
            refusal.message().contains("created without a password"),
            "{refusal}"
        );
    }

    // Tools that manage accounts may send an empty password, which asks for nothing.
    auth.user_change_password(bobs_password("", ""))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_permission_of_an_unknown_type_grants_nothing() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;

    let perm = Some(Permission {
        perm_type: 3,
        key: "x".into(),
        ..Default::default()
    });
    let granted = AuthRoleGrantPermissionRequest {
        name: "app".to_owned(),
        perm,
    };
    auth(&server, &root)
        .role_grant_permission(granted)
        .await
        .unwrap();

    refused(
        kv(&server, &alice).range(get("x")).await,
        EtcdError::PermissionDenied,
    );
}

#[tokio::test(start_paused = true)]
async fn a_remembered_password_is_not_revealed_to_a_guesser_that_does_not_wait() {
    let server = start_member(&[]).await;
    log_in(server.channel(), "root").await;
    let channel = channel_from(&server, 1);
    let guesses = (0..50)
        .map(|number| format!("guess {number}"))
        .chain(["root's".to_owned()]);
    let guesses = guesses
        .map(async |guess| timeout(AT_ONCE, is_right(channel.clone(), "root", &guess)).await);
    let responses = join_all(guesses).await;
    assert!(
        responses[50].is_err(),
        "the right password was checked out of turn"
    );
    assert_eq!(responses.iter().flatten().count(), 10);
    assert_eq!(metric(&server, FAILED), 10);
    crate::harness::until(|| metric(&server, "stentor_throttled_logins_total") == 41).await;
}

#[tokio::test(start_paused = true)]
async fn wrong_passwords_lock_nobody_out_and_reveal_no_names() {
    let server = start_member(&[]).await;

    let mut times = Vec::new();
    for (host, name) in [(1, "root"), (2, "nobody")] {
        let begun = Instant::now();
        for number in 0..12 {
            let password = format!("wrong {number}");
            assert!(!is_right(channel_from(&server, host), name, &password).await);
        }
        times.push(begun.elapsed().as_millis() / 100);
    }
    assert_eq!(times, [10, 10], "tenths of a second");

    assert!(time_to_log_in(channel_from(&server, 3), "root").await < AT_ONCE);
    assert!(time_to_log_in(channel_from(&server, 2), "root").await < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_guesser_is_slow_and_its_neighbours_go_first() {
    let server = start_member(&[]).await;
    let _guessers = guess(&server, 1);
    sleep(Duration::from_millis(10_100)).await;
    assert_eq!(metric(&server, FAILED), 10 + 20);
    assert!(time_to_log_in(channel_from(&server, 2), "root").await < AT_ONCE);
    assert!(time_to_log_in(channel_from(&server, 1), "root").await < Duration::from_millis(600));
}

/// Checks that programs which retry an old password delay no login at their address, and get in once it is valid again.
pub(crate) async fn old_passwords_delay_nobody(server: &TestMember) {
    for _ in 0..10 {
        let retries = (0..15).map(|_| is_right(channel_from(server, 1), "alice", "old"));
        let (retries, time) = tokio::join!(
            join_all(retries),
            time_to_log_in(channel_from(server, 1), "alice")
        );
        assert!(retries == [false; 15] && time < AT_ONCE, "{time:?}");
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(metric(server, FAILED), 150);

    let change = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "old".into(),
        ..Default::default()
    };
    auth(server, &log_in(server.channel(), "root").await)
        .user_change_password(change)
        .await
        .unwrap();
    assert!(is_right(channel_from(server, 1), "alice", "old").await);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_password_is_no_new_guess() {
    old_passwords_delay_nobody(&start_member(&[]).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_password_waits_for_its_turn_however_long_that_takes() {
    let server = start_member(&[]).await;
    assert!(!is_right(channel_from(&server, 1), "root", "old").await);
    let channel = channel_from(&server, 1);
    let begun = Instant::now();
    let guesses = (0..49)
        .map(|number| format!("guess {number}"))
        .chain(["old".to_owned()]);
    let times = guesses.map(async |guess| {
        assert!(!is_right(channel.clone(), "root", &guess).await);
        begun.elapsed().as_secs()
    });
    assert_eq!(join_all(times).await[49], 20);
}

#[tokio::test(start_paused = true)]
async fn many_right_passwords_from_one_address_are_not_delayed() {
    let server = start_member(&[]).await;
    let channel = server.channel();
    let times = join_all((0..100).map(|_| time_to_log_in(channel.clone(), "alice"))).await;
    assert!(times.iter().all(|time| *time < AT_ONCE), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn guesses_in_json_count_against_the_same_address() {
    let server = start_member(&[]).await;

    for number in 0..10 {
        let body = format!(r#"{{"name":"user {number}","password":"wrong"}}"#);
        let head = "POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nConnection: close";
        let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let mut pipe = server.pipe();
        pipe.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        pipe.read_to_string(&mut response).await.unwrap();
        assert!(
            response.contains(EtcdError::AuthFailed.text()),
            "{response}"
        );
    }

    assert!(time_to_log_in(channel_from(&server, 1), "root").await < AT_ONCE);
    assert!(time_to_log_in(server.channel(), "root").await > AT_ONCE);
}
