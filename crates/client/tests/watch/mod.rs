//! Tests of watch streams that end in unusual ways, and of the effects that watchers of one stream have on each other.

mod items;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use prost::Message as _;
use stentor_client::{
    ClientBuilder, ErrorKind, Interruption, KeyRange, Revision, Watch, WatchItem,
};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    AuthenticateResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse, WatchRequest,
    WatchResponse,
};
use stentor_proto::mvccpb;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::harness::{Route, TestServer, failed, over, soon};
use crate::transport::scripted::{self, Asked, End, Response};

/// Longer than any pause of the client.
const QUIET: Duration = Duration::from_secs(5);

/// Returns a client of a simulated member that responds on watch streams with `watch`, and has default responses
/// for all other calls. Its tokens are ascending numbers.
fn member(watch: impl Fn(RequestUnion, u64) -> Response + Send + Sync + 'static) -> ClientBuilder {
    busy_member(Duration::ZERO, watch)
}

/// Like [`member`], but each request takes this time, one after the other.
fn busy_member(
    time: Duration,
    watch: impl Fn(RequestUnion, u64) -> Response + Send + Sync + 'static,
) -> ClientBuilder {
    let tokens = AtomicU64::new(0);
    scripted::busy_client(time, move |asked| {
        match asked.path.rsplit('/').next().unwrap() {
            "Watch" => {
                let request: WatchRequest = asked.message();
                watch(
                    request.request_union.unwrap(),
                    asked.token.map_or(0, |token| token.parse().unwrap()),
                )
            }
            "Authenticate" => {
                let token = (tokens.fetch_add(1, Ordering::Relaxed) + 1).to_string();
                Ok(AuthenticateResponse {
                    header: header(),
                    token,
                }
                .encode_to_vec())
            }
            _ => other(&asked),
        }
    })
}

fn other(asked: &Asked) -> Response {
    match asked.path.rsplit('/').next().unwrap() {
        "Range" => Ok(RangeResponse {
            header: header(),
            ..RangeResponse::default()
        }
        .encode_to_vec()),
        "Status" => {
            let version = "3.7.0".to_owned();
            Ok(StatusResponse {
                header: header(),
                version,
                leader: 1,
                ..StatusResponse::default()
            }
            .encode_to_vec())
        }
        path => panic!("{path} is not expected"),
    }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 7,
        revision: 5,
        ..ResponseHeader::default()
    })
}

/// Confirms the creation of a watcher, with a unique id.
fn created() -> Response {
    static IDS: AtomicI64 = AtomicI64::new(0);
    let watch_id = IDS.fetch_add(1, Ordering::Relaxed);
    Ok(scripted::frames([WatchResponse {
        header: header(),
        watch_id,
        created: true,
        ..WatchResponse::default()
    }]))
}

/// Refuses a watcher with etcd's message for an error.
fn refused(error: EtcdError, watch_id: i64) -> Vec<u8> {
    let cancel_reason = format!(
        "rpc error: code = {:?} desc = {}",
        error.code(),
        error.text()
    );
    let refused = WatchResponse {
        watch_id,
        created: true,
        canceled: true,
        ..WatchResponse::default()
    };
    scripted::frames([WatchResponse {
        header: header(),
        cancel_reason,
        ..refused
    }])
}

/// Returns all items until no more arrive.
async fn taken(watch: &mut Watch) -> Vec<Result<WatchItem, ErrorKind>> {
    let mut items = Vec::new();
    while let Ok(Some(item)) = timeout(QUIET, watch.next()).await {
        items.push(item.map_err(|error| error.kind()));
    }
    items
}

/// The server needs longer for all of them than the timeout of a call.
#[tokio::test(start_paused = true)]
async fn thousands_of_lists_and_watches_can_be_started_at_once() {
    let client = busy_member(Duration::from_millis(5), |request, _| match request {
        RequestUnion::CreateRequest(_) => created(),
        _ => Ok(Vec::new()),
    });
    let client = client.build().unwrap();

    let begun = Instant::now();
    let ranges = (0..2000).map(|n| KeyRange::key(format!("k{n}")));
    let mut lists = JoinSet::new();
    for range in ranges.clone() {
        lists.spawn(client.list(range).into_future());
    }
    let listed = soon(lists.join_all()).await;

    let mut watches = JoinSet::new();
    for range in ranges {
        watches.spawn(client.watch(range).into_future());
    }
    let watched = soon(watches.join_all()).await;

    let failures = listed.iter().filter_map(|list| list.as_ref().err());
    let failures: Vec<_> = failures
        .chain(watched.iter().filter_map(|watch| watch.as_ref().err()))
        .collect();
    assert!(
        failures.is_empty(),
        "{} failed: {}",
        failures.len(),
        failures[0]
    );
    assert!(
        begun.elapsed() > Duration::from_secs(20),
        "the server was not busy: {:?}",
        begun.elapsed()
    );
}

/// Waiting for a turn ends when no server is available.
#[tokio::test(start_paused = true)]
async fn thousands_of_calls_fail_together_during_an_outage() {
    let client = Route::default().client();
    let begun = Instant::now();
    let mut calls = JoinSet::new();
    for _ in 0..3000 {
        calls.spawn(client.get("k").into_future());
        let watch = client.watch(KeyRange::all()).into_future();
        calls.spawn(async { watch.await.map(|_| None) });
    }
    for result in calls.join_all().await {
        failed(result, ErrorKind::Unavailable);
    }
    assert!(
        begun.elapsed() <= Duration::from_secs(5),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_without_an_error_counts_as_interrupted() {
    for end in [End::NoStatus, End::Status(0, "")] {
        let ended = AtomicBool::new(false);
        let client = member(move |request, _| match request {
            RequestUnion::CreateRequest(_) => created(),
            _ if !ended.swap(true, Ordering::Relaxed) => Err(end),
            _ => Ok(Vec::new()),
        });
        let mut watch = client
            .build()
            .unwrap()
            .watch(KeyRange::key("k"))
            .notices()
            .await
            .unwrap();

        watch.control().request_progress();
        let items = taken(&mut watch).await;
        let [
            Ok(WatchItem::Interrupted(Interruption::Broken { .. })),
            Ok(WatchItem::Resumed { .. }),
        ] = &items[..]
        else {
            panic!("{end:?}: {items:?}")
        };
    }
}

/// Several runtimes may share a client, for example in the tests of a program.
#[test]
fn watches_end_with_the_runtime_that_owns_the_client_and_no_other() {
    let client = member(|request, _| match request {
        RequestUnion::CreateRequest(_) => created(),
        _ => Ok(Vec::new()),
    });
    let owner = runtime();
    let client = client
        .runtime(owner.handle().clone())
        .call_timeout(None)
        .build()
        .unwrap();

    let mut first = runtime()
        .block_on(client.watch(KeyRange::key("k")).into_future())
        .unwrap();
    runtime().block_on(client.get("k").into_future()).unwrap();
    assert_eq!(client.status().watchers, 1);

    drop(owner);
    runtime().block_on(async {
        failed(first.next().await.unwrap(), ErrorKind::Closed);
        failed(client.watch(KeyRange::key("k")).await, ErrorKind::Closed);
        failed(client.get("k").await, ErrorKind::Closed);
    });
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn watches_survive_long_read_failures() {
    let is_spoilt = Arc::new(AtomicBool::new(false));
    let spoilt = is_spoilt.clone();
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Range" if spoilt.load(Ordering::Relaxed) => Err(End::Status(13, "stream error")),
        "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
            RequestUnion::CreateRequest(_) => created(),
            _ => {
                spoilt.store(true, Ordering::Relaxed);
                Err(End::NoStatus)
            }
        },
        _ => other(&asked),
    });
    let mut watch = client
        .build()
        .unwrap()
        .watch(KeyRange::key("k"))
        .notices()
        .await
        .unwrap();

    watch.control().request_progress();
    let [Ok(WatchItem::Interrupted(_))] = &taken(&mut watch).await[..] else {
        panic!("it goes on without a read")
    };
    assert!(timeout(QUIET * 10, watch.next()).await.is_err());

    is_spoilt.store(false, Ordering::Relaxed);
    let [Ok(WatchItem::Resumed { .. })] = &taken(&mut watch).await[..] else {
        panic!("it waits for a read")
    };
}

#[tokio::test(start_paused = true)]
async fn proxy_errors_are_temporary() {
    for end in [
        End::Http(500),
        End::Http(503),
        End::Http(520),
        End::NoStatus,
    ] {
        let refused = Mutex::new(BTreeSet::new());
        let client = scripted::client(move |asked| match &*asked.path {
            path if refused.lock().unwrap().insert(path.to_owned()) => Err(end),
            path if path.ends_with("/Watch") => created(),
            _ => other(&asked),
        });
        let client = client.build().unwrap();
        assert_eq!(client.get("k").await.unwrap(), None, "{end:?}");
        assert!(client.watch(KeyRange::key("k")).await.is_ok(), "{end:?}");
    }
}

/// During a transfer of leadership, etcd refuses requests that need a leader, such as logins and writes.
#[tokio::test(start_paused = true)]
async fn unprocessed_creates_are_sent_again() {
    let refused = Mutex::new(BTreeSet::new());
    let client = scripted::client(move |asked| {
        let call = asked.path.rsplit('/').next().unwrap().to_owned();
        match &*call {
            "Authenticate" | "Put" if refused.lock().unwrap().insert(call.clone()) => {
                Err(End::Status(2, "raft proposal dropped"))
            }
            "Authenticate" => Ok(AuthenticateResponse {
                header: header(),
                token: "1".into(),
            }
            .encode_to_vec()),
            "Put" => Ok(PutResponse {
                header: header(),
                prev_kv: None,
            }
            .encode_to_vec()),
            "Watch" => created(),
            _ => other(&asked),
        }
    });
    let client = client.credentials("me", "secret").build().unwrap();

    drop(client.watch(KeyRange::key("k")).await.unwrap());
    client.put("k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_oversized_revision_ends_only_its_watcher() {
    const TOO_LARGE: End = End::Status(8, "grpc: trying to send message larger than max (9 vs. 4)");
    for large in [0, 4, 8] {
        let grown = Arc::new(AtomicBool::new(false));
        let is_large = grown.clone();
        let key = format!("k{large}");
        let client = member(move |request, _| match request {
            RequestUnion::CreateRequest(create)
                if create.key == key && is_large.load(Ordering::Relaxed) =>
            {
                Err(TOO_LARGE)
            }
            RequestUnion::CreateRequest(_) => created(),
            RequestUnion::ProgressRequest(_) if !is_large.swap(true, Ordering::Relaxed) => {
                Err(TOO_LARGE)
            }
            _ => Ok(Vec::new()),
        });
        let client = client.build().unwrap();

        let mut watches = Vec::new();
        for n in 0..9 {
            watches.push(
                client
                    .watch(KeyRange::key(format!("k{n}")))
                    .notices()
                    .await
                    .unwrap(),
            );
        }
        assert_eq!(client.status().watch_streams, 1);

        watches[1].control().request_progress();
        for (n, watch) in watches.iter_mut().enumerate() {
            let items = taken(watch).await;
            match items.last() {
                Some(Err(ErrorKind::TooLarge)) if n == large => {}
                Some(Ok(WatchItem::Resumed { .. })) if n != large => {}
                _ => panic!("{n} of {large}: {items:?}"),
            }
        }
        assert!(grown.load(Ordering::Relaxed));
    }
}

#[tokio::test(start_paused = true)]
async fn future_watchers_do_not_block_progress_of_others() {
    let server = TestServer::start().await;
    let client = server.client();
    let mut quiet = client
        .watch(KeyRange::key("quiet"))
        .progress()
        .await
        .unwrap();
    let mut later = client
        .watch(KeyRange::key("later"))
        .from(Revision::new(5).unwrap())
        .await
        .unwrap()
        .into_events();

    server.put("later", "too early").await;
    let written = server.put("other", "v").await;
    // The server sends progress notifications only every ten minutes by default.
    let notification = timeout(Duration::from_secs(60), quiet.next())
        .await
        .expect("a notification in time")
        .unwrap()
        .unwrap();
    assert!(
        matches!(notification, WatchItem::Progress(at) if at == written),
        "{notification:?}"
    );

    server.put("other", "v").await;
    let due = server.put("later", "due").await;
    assert_eq!(soon(later.next()).await.unwrap().unwrap().revision(), due);
}

#[tokio::test(start_paused = true)]
async fn watchers_with_a_refused_token_move_to_a_new_stream() {
    // Lowest token that is still valid.
    let good = Arc::new(AtomicU64::new(1));
    let least = good.clone();
    let client = member(move |request, token| match request {
        RequestUnion::CreateRequest(_) if token >= least.load(Ordering::Relaxed) => created(),
        RequestUnion::CreateRequest(_) => {
            // etcd also sends this error for an expired token.
            Ok(refused(EtcdError::PermissionDenied, -1))
        }
        _ => Ok(Vec::new()),
    });
    let client = client.credentials("me", "secret").build().unwrap();

    let mut first = client.watch(KeyRange::key("a")).notices().await.unwrap();
    good.store(2, Ordering::Relaxed);
    let mut second = client.watch(KeyRange::key("b")).notices().await.unwrap();
    assert_eq!(client.status().watch_streams, 2);

    // The token is refreshed only once; a second refusal is final.
    good.store(100, Ordering::Relaxed);
    failed(
        client.watch(KeyRange::key("c")).await,
        ErrorKind::PermissionDenied,
    );

    for watch in [&mut first, &mut second] {
        let items = taken(watch).await;
        assert!(
            items.is_empty(),
            "other watches must not be interrupted: {items:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn watchers_refused_as_outdated_are_created_again() {
    for with_password in [false, true] {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let creates = seen.clone();
        let client = member(move |request, token| match request {
            RequestUnion::CreateRequest(_) => {
                let mut creates = creates.lock().unwrap();
                creates.push(token);
                if creates.len() <= 3 {
                    Ok(refused(EtcdError::AuthOldRevision, -1))
                } else {
                    created()
                }
            }
            _ => Ok(Vec::new()),
        });
        let client = if with_password {
            client.credentials("me", "secret")
        } else {
            client
        };
        let client = client.build().unwrap();

        drop(client.watch(KeyRange::key("a")).await.unwrap());
        let due = if with_password { [1, 2, 3, 4] } else { [0; 4] };
        assert_eq!(*seen.lock().unwrap(), due);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_wait_for_a_token() {
    let logins = Arc::new(AtomicU64::new(0));
    let counted = logins.clone();
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Authenticate" => match counted.fetch_add(1, Ordering::Relaxed) {
            n @ (0 | 6) => Ok(AuthenticateResponse {
                header: header(),
                token: n.to_string(),
            }
            .encode_to_vec()),
            _ => Err(EtcdError::Timeout.into()),
        },
        "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
            RequestUnion::CreateRequest(create)
                if create.key == "a" && asked.token.as_deref() == Some("0") =>
            {
                Ok(refused(EtcdError::InvalidAuthToken, -1))
            }
            RequestUnion::CreateRequest(create) if create.key == "b" => {
                Ok(refused(EtcdError::InvalidAuthToken, -1))
            }
            RequestUnion::CreateRequest(_) => created(),
            _ => Ok(Vec::new()),
        },
        _ => other(&asked),
    });
    let client = client.credentials("me", "secret").build().unwrap();

    let _watch = client.watch(KeyRange::key("a")).await.unwrap();
    assert_eq!(logins.load(Ordering::Relaxed), 7);

    // A pending watch ends with the others.
    let waiting = tokio::spawn(
        client
            .watch(KeyRange::key("b"))
            .ready_timeout(None)
            .into_future(),
    );
    crate::harness::until(|| logins.load(Ordering::Relaxed) > 10).await;
    client.close().await.unwrap();
    failed(soon(waiting).await.unwrap(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn refused_streams_wait_for_a_new_token() {
    let logins = AtomicU64::new(0);
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Authenticate" => match logins.fetch_add(1, Ordering::Relaxed) {
            n @ (0 | 4) => Ok(AuthenticateResponse {
                header: header(),
                token: n.to_string(),
            }
            .encode_to_vec()),
            _ => Err(EtcdError::Timeout.into()),
        },
        "Watch" if asked.token.as_deref() == Some("0") => Err(EtcdError::InvalidAuthToken.into()),
        "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
            RequestUnion::CreateRequest(_) => created(),
            _ => Ok(Vec::new()),
        },
        _ => other(&asked),
    });
    let client = client.credentials("me", "secret").build().unwrap();
    drop(client.watch(KeyRange::key("a")).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn refused_streams_are_opened_again_only_while_another_token_may_help() {
    use EtcdError::{AuthOldRevision, InvalidAuthToken};
    const GIVES_UP: Result<(), ErrorKind> = Err(ErrorKind::Unauthenticated);

    // The server accepts only the fourth token.
    for (refusal, has_password, expected, expected_tokens) in [
        (InvalidAuthToken, false, GIVES_UP, &[1][..]),
        (InvalidAuthToken, true, GIVES_UP, &[1, 2]),
        (AuthOldRevision, false, GIVES_UP, &[1]),
        (AuthOldRevision, true, Ok(()), &[1, 2, 3, 4]),
    ] {
        let tokens = Arc::new(Mutex::new(Vec::new()));
        let seen = tokens.clone();
        let client = member(move |_, token| {
            seen.lock().unwrap().push(token);
            if token < 4 {
                Err(refusal.into())
            } else {
                created()
            }
        });
        let client = if has_password {
            client.credentials("me", "secret")
        } else {
            client.token("1")
        };
        let client = client.build().unwrap();

        let watch = soon(client.watch(KeyRange::key("k")).ready_timeout(None)).await;
        let result = watch.map(drop).map_err(|error| error.kind());
        assert_eq!(result, expected, "{refusal:?}, {has_password}");
        assert_eq!(*tokens.lock().unwrap(), expected_tokens);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_with_an_outdated_fixed_token_ends() {
    let client = member(|_, _| Ok(refused(EtcdError::AuthOldRevision, -1)));
    let client = client.token("1").build().unwrap();

    let watch = client.watch(KeyRange::key("k")).ready_timeout(None);
    failed(soon(watch).await, ErrorKind::Unauthenticated);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_needs_a_new_token_ends_if_the_password_has_changed() {
    let has_changed = AtomicBool::new(false);
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Authenticate" if has_changed.load(Ordering::Relaxed) => Err(EtcdError::AuthFailed.into()),
        "Authenticate" => Ok(AuthenticateResponse {
            header: header(),
            token: "1".into(),
        }
        .encode_to_vec()),
        "Watch" => {
            has_changed.store(true, Ordering::Relaxed);
            Ok(refused(EtcdError::InvalidAuthToken, -1))
        }
        _ => other(&asked),
    });
    let client = client.credentials("me", "secret").build().unwrap();

    let watch = client.watch(KeyRange::key("k")).ready_timeout(None);
    failed(soon(watch).await, ErrorKind::Unauthenticated);
}

#[tokio::test(start_paused = true)]
async fn progress_is_trusted_if_the_version_is_hidden() {
    for (refusal, root_alone) in [
        (EtcdError::InvalidAuthToken, false),
        (EtcdError::InvalidAuthToken, true),
        (EtcdError::AuthOldRevision, false),
    ] {
        let logins = AtomicU64::new(0);
        let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
            "Authenticate" => {
                let token = logins.fetch_add(1, Ordering::Relaxed).to_string();
                Ok(AuthenticateResponse {
                    header: header(),
                    token,
                }
                .encode_to_vec())
            }
            "Status" => match asked.token.as_deref() {
                None => Err(EtcdError::UserEmpty.into()),
                Some("0") => Err(refusal.into()),
                Some(_) if root_alone => Err(EtcdError::PermissionDenied.into()),
                Some(_) => other(&asked),
            },
            "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
                RequestUnion::CreateRequest(_) => created(),
                _ => {
                    let header = Some(ResponseHeader {
                        revision: 9,
                        ..header().unwrap()
                    });
                    Ok(scripted::frames([WatchResponse {
                        header,
                        watch_id: -1,
                        ..WatchResponse::default()
                    }]))
                }
            },
            _ => other(&asked),
        });
        let client = client.credentials("me", "secret").build().unwrap();

        let mut watch = client.watch(KeyRange::key("k")).progress().await.unwrap();
        let notification = soon(watch.next()).await.unwrap().unwrap();
        assert!(
            matches!(notification, WatchItem::Progress(at) if at.get() == 9),
            "{notification:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_affect_only_their_own_watcher() {
    let client = member(|request, _| match request {
        RequestUnion::CreateRequest(create) if create.key == "denied" => {
            Ok(refused(EtcdError::PermissionDenied, 0))
        }
        RequestUnion::CreateRequest(_) => created(),
        _ => Ok(Vec::new()),
    });
    let client = client.build().unwrap();
    let mut watch = client.watch(KeyRange::key("k")).notices().await.unwrap();

    failed(
        client.watch(KeyRange::key("denied")).await,
        ErrorKind::PermissionDenied,
    );
    let items = taken(&mut watch).await;
    let [
        Ok(WatchItem::Interrupted(Interruption::Broken { .. })),
        Ok(WatchItem::Resumed { .. }),
    ] = &items[..]
    else {
        panic!("{items:?}")
    };
}

/// If these watches had windows of 16 MiB, 16 unread ones would block their connection.
#[tokio::test(start_paused = true)]
async fn unread_watches_with_backpressure_block_no_other() {
    let server = TestServer::start().await;
    let first = server.put("large", "").await;
    for _ in 0..40 {
        server.put("large", &"v".repeat(500_000)).await;
    }

    let client = server.client();
    let mut unread = Vec::new();
    for _ in 0..20 {
        let watch = client.watch(KeyRange::key("large")).from(first);
        unread.push(watch.buffer_bytes(1).backpressure().await.unwrap());
    }
    let other = client.watch(KeyRange::key("k")).backpressure();
    let mut other = other.await.unwrap();
    assert!(timeout(QUIET, other.next()).await.is_err());

    server.put("k", "v").await;
    let item = timeout(QUIET, other.next()).await;
    assert!(matches!(item, Ok(Some(Ok(_)))));
}

/// Only an operator can change the result, so there is no point in waiting.
#[tokio::test(start_paused = true)]
async fn watches_fail_at_once_if_the_server_expects_tls() {
    const TLS_ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 10, 0, 0];
    let watch = || {
        let client = scripted::connected(|mut pipe| {
            tokio::spawn(async move {
                pipe.write_all(TLS_ALERT).await.ok();
                tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await
            });
        });
        client.build().unwrap().watch(KeyRange::all())
    };

    let begun = Instant::now();
    failed(watch().await, ErrorKind::Tls);
    failed(soon(watch().with_responses()).await, ErrorKind::Tls);
    assert_eq!(begun.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_does_not_stay_on_an_endpoint_that_was_removed_while_it_was_opening() {
    let server = TestServer::start().await;

    // The tasks of the single thread take turns in a fixed order, so this tries each step of the opening.
    for turns in 0..20 {
        let removed = server.other_network();
        let routes = [removed.clone(), server.other_network()];
        let client = over(routes).build().unwrap();
        client.set_endpoints(["pipe:1"]).unwrap();

        let starting = tokio::spawn(client.watch(KeyRange::all()).into_future());
        let same_client = client.clone();
        let removing = tokio::spawn(async move {
            for _ in 0..turns {
                wait_one_turn().await;
            }
            same_client.set_endpoints(["pipe:2"]).unwrap();
        });
        removing.await.unwrap();
        let mut events = soon(starting).await.unwrap().unwrap().into_events();

        removed.drop_responses(true);
        let written = server.put("k", "v").await;
        let begun = Instant::now();
        let event = soon(events.next()).await.unwrap().unwrap();
        assert_eq!(event.revision(), written, "{turns}");
        assert_eq!(begun.elapsed().as_secs(), 0, "{turns}");
    }
}

/// Lets each other task run once. With `yield_now`, they run until they have nothing left to do.
async fn wait_one_turn() {
    let mut has_waited = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Events are overdue also if the program itself holds up the stream.
#[tokio::test(start_paused = true)]
async fn a_check_of_the_member_interrupts_a_watch_only_if_its_stream_is_being_read() {
    for (buffer_bytes, is_read) in [(1000, true), (1, false)] {
        let has_failed = Arc::new(AtomicBool::new(false));
        let fails = has_failed.clone();
        let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
            "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
                RequestUnion::CreateRequest(create) if create.key == "k" => created_with_event(),
                RequestUnion::CreateRequest(_) => created(),
                _ => Ok(Vec::new()),
            },
            _ if fails.load(Ordering::Relaxed) => Err(EtcdError::NoLeader.into()),
            _ => other(&asked),
        });
        let client = client.build().unwrap();
        let watch = client.watch(KeyRange::key("k")).notices().backpressure();
        let mut watch = watch.buffer_bytes(buffer_bytes).await.unwrap();

        // The paused clock advances only once the client has nothing left to do.
        tokio::time::sleep(QUIET).await;
        has_failed.store(true, Ordering::Relaxed);
        watch.control().check_member(Duration::from_secs(1));
        tokio::time::sleep(QUIET).await;

        match &taken(&mut watch).await[..] {
            [Ok(WatchItem::Events(_)), Ok(WatchItem::Interrupted(_))] if is_read => {}
            [Ok(WatchItem::Events(_))] if !is_read => {}
            items => panic!("{buffer_bytes}: {items:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_without_a_stream_has_no_member_to_check() {
    let has_failed = Arc::new(AtomicBool::new(false));
    let fails = has_failed.clone();
    let is_compacted = Arc::new(AtomicBool::new(false));
    let cancels = is_compacted.clone();
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
            RequestUnion::CreateRequest(create) if create.key == "ended" => created_with_event(),
            RequestUnion::CreateRequest(_) => created(),
            _ if cancels.swap(false, Ordering::Relaxed) => compacted(),
            _ => Ok(Vec::new()),
        },
        _ if fails.load(Ordering::Relaxed) => Err(EtcdError::NoLeader.into()),
        _ => other(&asked),
    });
    let client = client.build().unwrap();

    let mut bystander = client.watch(KeyRange::key("k")).notices().await.unwrap();
    let cancelled = client.watch(KeyRange::key("k")).await.unwrap();
    let ended = client.watch(KeyRange::key("ended")).own_stream();
    let mut ended = ended.await.unwrap();
    tokio::time::sleep(QUIET).await;

    is_compacted.store(true, Ordering::Relaxed);
    ended.control().request_progress();
    let items = taken(&mut ended).await;
    assert!(
        matches!(items.last(), Some(Err(ErrorKind::Compacted))),
        "{items:?}"
    );

    // A check would find that the member has failed, and interrupt the bystander.
    has_failed.store(true, Ordering::Relaxed);
    cancelled.control().cancel();
    cancelled.control().check_member(Duration::from_secs(1));
    ended.control().check_member(Duration::from_secs(1));

    let items = taken(&mut bystander).await;
    assert!(items.is_empty(), "{items:?}");
}

#[tokio::test(start_paused = true)]
async fn a_check_of_the_member_does_not_disturb_a_watch_that_is_resuming() {
    let is_down = Arc::new(AtomicBool::new(false));
    let refuses = is_down.clone();
    let client = member(move |request, _| match request {
        _ if refuses.load(Ordering::Relaxed) => Err(EtcdError::NoLeader.into()),
        RequestUnion::CreateRequest(_) => created(),
        _ => Ok(Vec::new()),
    });
    let client = client.build().unwrap();
    let mut watch = client.watch(KeyRange::key("k")).notices().await.unwrap();

    // The next request breaks the stream.
    is_down.store(true, Ordering::Relaxed);
    watch.control().request_progress();
    let item = soon(watch.next()).await;
    assert!(matches!(item, Some(Ok(WatchItem::Interrupted(_)))));
    tokio::time::sleep(QUIET).await;

    watch.control().check_member(Duration::from_secs(1));
    is_down.store(false, Ordering::Relaxed);
    let item = soon(watch.next()).await;
    assert!(
        matches!(item, Some(Ok(WatchItem::Resumed { .. }))),
        "{item:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_does_not_use_a_token_that_was_replaced_while_it_connected() {
    let logins = AtomicU64::new(0);
    let creations = Arc::new(Mutex::new(Vec::new()));
    let seen = creations.clone();
    let script = move |asked: Asked| match asked.path.rsplit('/').next().unwrap() {
        "Authenticate" => Ok(AuthenticateResponse {
            header: header(),
            token: (logins.fetch_add(1, Ordering::Relaxed) + 1).to_string(),
        }
        .encode_to_vec()),
        "Watch" => match asked.message::<WatchRequest>().request_union.unwrap() {
            RequestUnion::CreateRequest(create) if create.key == "late" => {
                seen.lock().unwrap().extend(asked.token.clone());
                created()
            }
            RequestUnion::CreateRequest(create)
                if create.key == "refused" && asked.token.as_deref() == Some("1") =>
            {
                Ok(refused(EtcdError::InvalidAuthToken, -1))
            }
            RequestUnion::CreateRequest(_) => created(),
            _ => Ok(Vec::new()),
        },
        _ => other(&asked),
    };
    let client = scripted::distant_client(Duration::from_millis(500), script);
    let client = client.credentials("me", "secret").build().unwrap();
    let _first = client.watch(KeyRange::key("first")).await.unwrap();

    // Backpressure needs another connection. Meanwhile, the refusal on the open stream leads to a new token.
    let (late, renewing) = tokio::join!(
        client.watch(KeyRange::key("late")).backpressure(),
        client.watch(KeyRange::key("refused")),
    );
    assert!(late.is_ok() && renewing.is_ok());
    assert_eq!(*creations.lock().unwrap(), ["2"]);
}

/// Cancels the watcher of [`created_with_event`] because of a compaction.
fn compacted() -> Response {
    Ok(scripted::frames([WatchResponse {
        header: header(),
        watch_id: i64::MAX,
        canceled: true,
        compact_revision: 9,
        ..WatchResponse::default()
    }]))
}

/// Confirms the creation of a watcher, and sends it a put of `k`.
fn created_with_event() -> Response {
    let response = WatchResponse {
        header: header(),
        watch_id: i64::MAX,
        ..WatchResponse::default()
    };
    let put = mvccpb::Event {
        kv: Some(mvccpb::KeyValue {
            key: "k".into(),
            mod_revision: 6,
            ..mvccpb::KeyValue::default()
        }),
        ..mvccpb::Event::default()
    };

    Ok(scripted::frames([
        WatchResponse {
            created: true,
            ..response.clone()
        },
        WatchResponse {
            events: vec![put],
            ..response
        },
    ]))
}
