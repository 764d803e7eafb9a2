//! Tests of watch streams that end in unusual ways, and of the effects that watchers of one stream have on each other.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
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
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::harness::{Route, TestServer, failed, soon};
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
async fn a_stream_without_a_final_status_counts_as_interrupted() {
    let ended = AtomicBool::new(false);
    let client = member(move |request, _| match request {
        RequestUnion::CreateRequest(_) => created(),
        _ if !ended.swap(true, Ordering::Relaxed) => Err(End::NoStatus),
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
        panic!("{items:?}")
    };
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
async fn progress_is_trusted_if_the_version_is_hidden() {
    for root_alone in [false, true] {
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
                Some("0") => Err(EtcdError::InvalidAuthToken.into()),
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
