//! Tests of passwords and tokens, both fixed and from a source in the program.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use stentor_client::{Client, ClientBuilder, ErrorKind, KeyRange, Secret};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeResponse, ResponseHeader, StatusResponse,
    WatchResponse,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::harness::{failed, soon, until};
use crate::transport::scripted::{self, Asked, Response};

/// Simulated server that accepts one password and one token.
#[derive(Default)]
struct Gate {
    password: Mutex<String>,
    token: Mutex<String>,
    logins: AtomicU64,
}

impl Gate {
    fn new(password: &str, token: &str) -> Arc<Gate> {
        Arc::new(Gate {
            password: Mutex::new(password.into()),
            token: Mutex::new(token.into()),
            ..Gate::default()
        })
    }

    fn respond(&self, asked: &Asked) -> Response {
        if asked.path.ends_with("/Authenticate") {
            self.logins.fetch_add(1, Ordering::Relaxed);
            let request: AuthenticateRequest = asked.message();
            if request.password != *self.password.lock().unwrap() {
                return Err(EtcdError::AuthFailed.into());
            }
            let token = self.token.lock().unwrap().clone();
            return Ok(AuthenticateResponse {
                header: None,
                token,
            }
            .encode_to_vec());
        }
        if asked.token.as_ref() == Some(&*self.token.lock().unwrap()) {
            // Empty response, which means a range without pairs.
            return Ok(Vec::new());
        }
        Err(EtcdError::InvalidAuthToken.into())
    }
}

fn client(gate: &Arc<Gate>) -> ClientBuilder {
    let gate = gate.clone();
    scripted::client(move |asked| gate.respond(&asked))
}

/// Source of credentials that returns its current secret, or fails if it has none. Counts the requests.
#[derive(Clone, Default)]
struct Vault {
    secret: Arc<Mutex<Option<Secret>>>,
    asked: Arc<AtomicU64>,
    /// Makes the source stop responding.
    silent: Arc<AtomicBool>,
}

impl Vault {
    fn put(&self, secret: Secret) {
        *self.secret.lock().unwrap() = Some(secret);
    }
}

/// Creates a client that asks the vault for its credentials.
fn with_vault(builder: ClientBuilder, vault: &Vault) -> Client {
    let vault = vault.clone();
    let secret = move || {
        let vault = vault.clone();
        vault.asked.fetch_add(1, Ordering::Relaxed);
        async move {
            if vault.silent.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            vault
                .secret
                .lock()
                .unwrap()
                .clone()
                .ok_or_else(|| "the vault is sealed".into())
        }
    };
    builder.credentials_from(secret).build().unwrap()
}

async fn get(client: &Client) -> Result<(), ErrorKind> {
    client
        .get("k")
        .await
        .map(|_| ())
        .map_err(|error| error.kind())
}

#[tokio::test(start_paused = true)]
async fn fixed_tokens_are_never_refreshed() {
    let gate = Gate::new("", "jwt-1");
    let client = client(&gate).token("jwt-1").build().unwrap();
    assert_eq!(get(&client).await, Ok(()));
    *gate.token.lock().unwrap() = "jwt-2".into();
    assert_eq!(get(&client).await, Err(ErrorKind::Unauthenticated));
    assert_eq!(gate.logins.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn tokens_without_an_expiry_are_refreshed_only_after_a_refusal() {
    let gate = Gate::new("", "jwt-1");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    let client = with_vault(client(&gate), &vault);
    for _ in 0..3 {
        assert_eq!(get(&client).await, Ok(()));
    }
    assert_eq!(vault.asked.load(Ordering::Relaxed), 1);
    *gate.token.lock().unwrap() = "jwt-2".into();
    vault.put(Secret::token("jwt-2"));
    assert_eq!(get(&client).await, Ok(()));
    assert_eq!(vault.asked.load(Ordering::Relaxed), 2);
    // A different secret is refused as well, which is a permanent error.
    *gate.token.lock().unwrap() = "jwt-3".into();
    assert_eq!(get(&client).await, Err(ErrorKind::Unauthenticated));
}

/// Error with which the server refuses a token.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Refuses {
    Calls,
    Streams,
    Watchers(EtcdError),
}

/// Returns a client of a server that refuses all tokens except the gate's, with the given error.
fn refused(gate: &Arc<Gate>, refuses: Refuses) -> stentor_client::ClientBuilder {
    let gate = gate.clone();
    let header = Some(ResponseHeader {
        revision: 5,
        ..ResponseHeader::default()
    });

    scripted::client(move |asked| match gate.respond(&asked) {
        Err(refusal) if refuses == Refuses::Calls => Err(refusal),
        _ if asked.path.ends_with("/Range") => Ok(RangeResponse {
            header,
            ..RangeResponse::default()
        }
        .encode_to_vec()),
        Err(refusal) if refuses == Refuses::Streams => Err(refusal),
        checked if asked.path.ends_with("/Watch") => {
            let mut response = WatchResponse {
                header,
                created: true,
                ..WatchResponse::default()
            };
            if let (Err(_), Refuses::Watchers(error)) = (checked, refuses) {
                response.canceled = true;
                response.watch_id = -1;
                response.cancel_reason = error.text().to_owned();
            }
            Ok(scripted::frames([response]))
        }
        response => response,
    })
}

/// The source returns an expired token for a while.
#[tokio::test(start_paused = true)]
async fn watches_and_reflectors_wait_for_a_new_token() {
    for refuses in [
        Refuses::Calls,
        Refuses::Streams,
        Refuses::Watchers(EtcdError::InvalidAuthToken),
    ] {
        let gate = Gate::new("", "jwt-2");
        let vault = Vault::default();
        vault.put(Secret::token("jwt-1"));
        let client = with_vault(refused(&gate, refuses), &vault);
        let copy = client.reflect(KeyRange::key("k")).start();
        let watch = tokio::spawn(
            client
                .watch(KeyRange::key("k"))
                .ready_timeout(None)
                .into_future(),
        );

        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(
            !watch.is_finished() && !copy.status().ended,
            "{refuses:?}: {:?}",
            copy.status()
        );
        let asked = vault.asked.load(Ordering::Relaxed);
        assert!(
            (10..300).contains(&asked),
            "{refuses:?}: asked {asked} times in a minute"
        );

        vault.put(Secret::token("jwt-2"));
        drop(soon(watch).await.unwrap().unwrap());
        until(|| copy.status().out_of_sync.is_none()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_waits_for_a_token_counts_until_it_is_dropped() {
    let gate = Gate::new("", "jwt-2");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    let refuses = Refuses::Watchers(EtcdError::InvalidAuthToken);
    let client = with_vault(refused(&gate, refuses), &vault);

    let watch = client.watch(KeyRange::key("k")).ready_timeout(None);
    let waiting = tokio::spawn(watch.into_future());
    until(|| vault.asked.load(Ordering::Relaxed) > 1).await;
    assert_eq!(client.status().watchers, 1);

    waiting.abort();
    until(|| client.status().watchers == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_denied_permission_does_not_refresh_the_token() {
    let gate = Gate::new("", "another");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    let client = with_vault(
        refused(&gate, Refuses::Watchers(EtcdError::PermissionDenied)),
        &vault,
    );
    failed(
        client.watch(KeyRange::key("k")).await,
        ErrorKind::PermissionDenied,
    );
}

#[tokio::test(start_paused = true)]
async fn rotated_passwords_are_used() {
    let gate = Gate::new("old", "t-1");
    let vault = Vault::default();
    vault.put(Secret::password("me", "old"));
    let client = with_vault(client(&gate), &vault);
    assert_eq!(get(&client).await, Ok(()));
    (*gate.password.lock().unwrap(), *gate.token.lock().unwrap()) = ("new".into(), "t-2".into());
    vault.put(Secret::password("me", "new"));
    assert_eq!(get(&client).await, Ok(()));
    assert_eq!(gate.logins.load(Ordering::Relaxed), 2);
}

/// The server knows the new password before the source does.
#[tokio::test(start_paused = true)]
async fn watches_wait_for_the_new_password_after_a_change() {
    let gate = Gate::new("old", "t-1");
    let vault = Vault::default();
    vault.put(Secret::password("me", "old"));
    let client = with_vault(refused(&gate, Refuses::Calls), &vault);
    assert_eq!(get(&client).await, Ok(()));
    (*gate.password.lock().unwrap(), *gate.token.lock().unwrap()) = ("new".into(), "t-2".into());
    let watch = tokio::spawn(
        client
            .watch(KeyRange::key("k"))
            .ready_timeout(None)
            .into_future(),
    );
    assert_eq!(get(&client).await, Err(ErrorKind::Unauthenticated));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!watch.is_finished());
    let logins = gate.logins.load(Ordering::Relaxed);
    assert!((3..10).contains(&logins), "{logins} logins in a minute");
    vault.put(Secret::password("me", "new"));
    drop(soon(watch).await.unwrap().unwrap());
    assert_eq!(get(&client).await, Ok(()));
}

/// Returns a JWT that expires after this time.
fn jwt(lifetime: Duration) -> String {
    let expiry = (SystemTime::now() + lifetime)
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    format!(
        "e30.{}.signature",
        URL_SAFE_NO_PAD.encode(format!("{{\"exp\":{expiry}}}"))
    )
}

#[tokio::test(start_paused = true)]
async fn a_jwt_is_replaced_before_it_expires() {
    let gate = Gate::new("secret", &jwt(Duration::from_secs(1000)));
    let vault = Vault::default();
    vault.put(Secret::password("me", "secret"));
    let client = with_vault(client(&gate), &vault);
    assert_eq!(get(&client).await, Ok(()));
    tokio::time::sleep(Duration::from_secs(700)).await;
    assert_eq!(get(&client).await, Ok(()));
    assert_eq!(gate.logins.load(Ordering::Relaxed), 1);
    // The old token remains in use until the login has succeeded.
    vault.silent.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(150)).await;
    assert_eq!(get(&client).await, Ok(()));
    until(|| vault.asked.load(Ordering::Relaxed) == 2).await;
    vault.silent.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(get(&client).await, Ok(()));
    until(|| gate.logins.load(Ordering::Relaxed) == 2).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_logs_in_before_its_next_call() {
    let gate = Gate::new("secret", "t-1");
    let refusals = Arc::new(AtomicU64::new(0));
    let server = gate.clone();
    let counted = refusals.clone();
    let client = scripted::client(move |asked| {
        let response = server.respond(&asked);
        counted.fetch_add(response.is_err().into(), Ordering::Relaxed);
        response
    });
    let client = client.credentials("me", "secret").build().unwrap();

    for _ in 0..10 {
        assert_eq!(get(&client).await, Ok(()));
        tokio::time::sleep(Duration::from_secs(200)).await;
    }
    assert_eq!(
        gate.logins.load(Ordering::Relaxed),
        1,
        "the token is in use"
    );

    tokio::time::sleep(Duration::from_secs(200)).await;
    *gate.token.lock().unwrap() = "t-2".into();
    let mut calls = JoinSet::new();
    for _ in 0..10 {
        let client = client.clone();
        calls.spawn(async move { get(&client).await });
    }
    assert_eq!(calls.join_all().await, vec![Ok(()); 10]);
    assert_eq!(
        (
            gate.logins.load(Ordering::Relaxed),
            refusals.load(Ordering::Relaxed)
        ),
        (2, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn failing_credential_sources_are_retried_until_the_deadline() {
    let gate = Gate::new("", "jwt-1");
    let vault = Vault::default();
    let client = with_vault(client(&gate), &vault);
    let error = client.get("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(
        format!("{error:#}").contains("the vault is sealed"),
        "{error}"
    );
    assert_eq!(error.source().unwrap().to_string(), "the vault is sealed");
    assert!(vault.asked.load(Ordering::Relaxed) > 3);
    let waiting = tokio::spawn(async move { get(&client).await });
    tokio::task::yield_now().await;
    vault.put(Secret::token("jwt-1"));
    assert_eq!(waiting.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn refused_tokens_are_not_sent_again() {
    let gate = Gate::new("", "jwt-1");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    let client = with_vault(client(&gate), &vault);
    assert_eq!(get(&client).await, Ok(()));
    *gate.token.lock().unwrap() = "jwt-2".into();
    *vault.secret.lock().unwrap() = None;
    let waiting = tokio::spawn(async move { get(&client).await });
    until(|| vault.asked.load(Ordering::Relaxed) > 3).await;
    vault.put(Secret::token("jwt-2"));
    assert_eq!(waiting.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_valid_token_do_not_wait() {
    let gate = Gate::new("", "jwt-1");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    let server = gate.clone();
    let client = scripted::client(move |asked| match asked.path.ends_with("/Put") {
        true => Err(EtcdError::InvalidAuthToken.into()),
        false => server.respond(&asked),
    });
    let client = with_vault(client, &vault);
    assert_eq!(get(&client).await, Ok(()));
    vault.silent.store(true, Ordering::Relaxed);
    let refused = tokio::spawn(client.put("k", "v").into_future());
    until(|| vault.asked.load(Ordering::Relaxed) == 2).await;
    assert_eq!(get(&client).await, Ok(()));
    assert!(!refused.is_finished());
    assert_eq!(vault.asked.load(Ordering::Relaxed), 2);
}

/// The timeout also applies to callers without a deadline, such as watches.
#[tokio::test(start_paused = true)]
async fn credential_sources_have_a_timeout() {
    let gate = Gate::new("", "jwt-1");
    let vault = Vault::default();
    vault.put(Secret::token("jwt-1"));
    vault.silent.store(true, Ordering::Relaxed);
    let client = with_vault(client(&gate), &vault);
    let watch = tokio::spawn(
        client
            .watch(KeyRange::key("k"))
            .ready_timeout(None)
            .into_future(),
    );
    until(|| vault.asked.load(Ordering::Relaxed) == 1).await;
    vault.silent.store(false, Ordering::Relaxed);
    let error = client.get("k").await.unwrap_err();
    assert!(error.to_string().contains("has not responded"), "{error}");
    soon(async { while get(&client).await.is_err() {} }).await;
    watch.abort();
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_share_the_failure_of_a_source() {
    const CALLS: u64 = 1000;
    let gate = Gate::new("good", "t-1");
    let vault = Vault::default();

    let mistaken = client(&gate).credentials("me", "bad").build().unwrap();
    assert_eq!(
        errors_of_calls(mistaken, CALLS).await,
        vec![ErrorKind::Unauthenticated; CALLS as usize]
    );
    assert_eq!(
        gate.logins.load(Ordering::Relaxed),
        1,
        "further logins could lock the account"
    );

    let sealed = with_vault(client(&gate), &vault);
    assert_eq!(
        errors_of_calls(sealed, CALLS).await,
        vec![ErrorKind::Unavailable; CALLS as usize]
    );
    let asked = vault.asked.load(Ordering::Relaxed);
    assert!(asked < 50, "asked {asked} times in 5 s");
}

/// Makes many calls at once, all of which must fail.
async fn errors_of_calls(client: Client, count: u64) -> Vec<ErrorKind> {
    let mut calls = JoinSet::new();
    for _ in 0..count {
        let client = client.clone();
        calls.spawn(async move { get(&client).await.unwrap_err() });
    }
    calls.join_all().await
}

/// Users may change while a request is in progress, possibly several times.
#[tokio::test(start_paused = true)]
async fn calls_refused_as_outdated_are_retried_after_a_pause() {
    let refusals = Arc::new(AtomicU64::new(0));
    let logins = Arc::new(AtomicU64::new(0));
    let left = refusals.clone();
    let counted = logins.clone();
    let server = move |asked: Asked| {
        if asked.path.ends_with("/Authenticate") {
            let token = counted.fetch_add(1, Ordering::Relaxed).to_string();
            return Ok(AuthenticateResponse {
                header: None,
                token,
            }
            .encode_to_vec());
        }
        match left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
            left.checked_sub(1)
        }) {
            Ok(_) => Err(EtcdError::AuthOldRevision.into()),
            Err(_) => Ok(Vec::new()),
        }
    };

    // A client that is authenticated by its certificate has no token.
    let certified = scripted::client(server.clone()).build().unwrap();
    let named = scripted::client(server.clone())
        .credentials("me", "secret")
        .build()
        .unwrap();

    for (client, due) in [(certified, 0), (named, 4)] {
        refusals.store(3, Ordering::Relaxed);
        let begun = Instant::now();
        client.put("k", "v").await.unwrap();
        assert!(
            begun.elapsed() >= Duration::from_millis(150),
            "{:?}",
            begun.elapsed()
        );
        assert_eq!(
            logins.load(Ordering::Relaxed),
            due,
            "each time with a fresh token"
        );
    }

    // A token can also expire without being used.
    refusals.store(1, Ordering::Relaxed);
    let fixed = scripted::client(server).token("jwt").build().unwrap();
    assert_eq!(get(&fixed).await, Err(ErrorKind::Unauthenticated));
}

#[tokio::test(start_paused = true)]
async fn learners_accept_the_tokens_of_other_members() {
    let gate = Gate::new("secret", "t-1");
    let server = gate.clone();
    let client = scripted::client(move |asked| {
        let by_learner = asked.endpoint == "b:1" && asked.path.ends_with("/Authenticate");
        if by_learner {
            Err(EtcdError::NotSupportedForLearner.into())
        } else {
            server.respond(&asked)
        }
    });
    let client = client.credentials("me", "secret").build().unwrap();

    let learner = client.member("b:1").unwrap();
    learner.status().await.unwrap();
    assert_eq!(get(&client).await, Ok(()));
    assert_eq!(
        gate.logins.load(Ordering::Relaxed),
        1,
        "it is the same token"
    );

    // Both clients notice that the token has expired.
    *gate.token.lock().unwrap() = "t-2".into();
    learner.status().await.unwrap();
    assert_eq!(get(&client).await, Ok(()));
    assert_eq!(gate.logins.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn status_requests_are_authenticated() {
    let reads = Arc::new(AtomicU64::new(0));
    let counted = reads.clone();
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Authenticate" => Ok(AuthenticateResponse {
            header: None,
            token: "t-1".into(),
        }
        .encode_to_vec()),
        "Status" if asked.token.is_none() => Err(EtcdError::UserEmpty.into()),
        // The member has no leader.
        "Status" => {
            let header = Some(ResponseHeader {
                member_id: 1,
                ..ResponseHeader::default()
            });
            Ok(StatusResponse {
                header,
                ..StatusResponse::default()
            }
            .encode_to_vec())
        }
        _ => {
            counted.fetch_add(1, Ordering::Relaxed);
            Err(EtcdError::NoLeader.into())
        }
    });
    let client = client.credentials("me", "secret").build().unwrap();

    assert_eq!(get(&client).await, Err(ErrorKind::Unavailable));
    assert_eq!(
        reads.load(Ordering::Relaxed),
        1,
        "the status showed that the server has no leader"
    );
    assert!(client.status().endpoints[0].problem.is_some());
}
