//! Tests of endpoints that fail and recover, and of the events that the client reports.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::Message as _;
use stentor_client::monitoring::{ClientEvent, Counter, Metrics};
use stentor_client::{
    Backoff, Client, ErrorKind, Interruption, KeyRange, Revision, WatchEvents, WatchItem,
};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{RangeResponse, StatusResponse};

use crate::harness::{TIMEOUT, TestServer, failed, soon, until};
use crate::transport::scripted::{self, End};

/// Events reported by a client.
#[derive(Clone, Default)]
struct Told {
    events: Arc<Mutex<Vec<ClientEvent>>>,
    counts: Arc<Mutex<HashMap<&'static str, u64>>>,
}

impl Metrics for Told {
    fn add(&self, counter: Counter, by: u64) {
        *self
            .counts
            .lock()
            .unwrap()
            .entry(counter.name())
            .or_default() += by;
    }
}

impl Told {
    fn saw(&self, wanted: impl Fn(&ClientEvent) -> bool) -> bool {
        self.events.lock().unwrap().iter().any(wanted)
    }

    fn count(&self, counter: Counter) -> u64 {
        self.counts
            .lock()
            .unwrap()
            .get(counter.name())
            .copied()
            .unwrap_or(0)
    }
}

/// Starts a member with the addresses `a:1` and `b:1`, and a client that only knows the first one.
async fn scene(flags: &[&str]) -> (TestServer, Client, Told) {
    let server = TestServer::with_flags(flags).await;
    server.open("a:1");
    server.open("b:1");
    let told = Told::default();
    let events = told.events.clone();
    let client = server.by_address(&["a:1"]).metrics(told.clone());
    let client = client
        .on_event(move |event| events.lock().unwrap().push(event.clone()))
        .build()
        .unwrap();
    (server, client, told)
}

async fn next(events: &mut WatchEvents) -> String {
    let event = tokio::time::timeout(TIMEOUT, events.next())
        .await
        .expect("an event is due")
        .unwrap()
        .unwrap();
    String::from_utf8(event.kv().value().to_vec()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn huge_timeouts_mean_no_limit() {
    let server = TestServer::start().await;
    let forever = Duration::MAX;
    let backoff = Backoff::default().first(forever).longest(forever);
    let builder = server
        .builder()
        .call_timeout(forever)
        .try_timeout(forever)
        .connect_timeout(forever)
        .backoff(backoff);
    let builder = builder
        .keep_alive(forever, forever)
        .sync_endpoints_every(forever);
    let client = soon(builder.connect()).await.unwrap();

    let mut events = client
        .watch(KeyRange::key("k"))
        .ready_timeout(forever)
        .await
        .unwrap()
        .into_events();
    soon(client.put("k", "v")).await.unwrap();
    assert_eq!(next(&mut events).await, "v");
    assert!(soon(client.get("k")).await.unwrap().is_some());
    soon(client.member("pipe:1").unwrap().hash_kv(Revision::ZERO))
        .await
        .unwrap();

    // Failed calls are retried, the first time without a delay.
    server.network.cut();
    assert!(soon(client.get("k")).await.unwrap().is_some());
}

fn names(client: &Client) -> Vec<String> {
    client.endpoints().iter().map(ToString::to_string).collect()
}

fn streams(client: &Client) -> Vec<(String, usize)> {
    let endpoints = client.status().endpoints.into_iter();
    endpoints
        .map(|status| (status.endpoint.to_string(), status.watch_streams))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn calls_and_watches_move_to_new_endpoints() {
    let (server, client, told) = scene(&[]).await;
    let mut events = client
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();
    let mut notices = client.watch(KeyRange::key("none")).notices().await.unwrap();
    client.put("k", "1").await.unwrap();
    assert_eq!(next(&mut events).await, "1");
    assert_eq!(streams(&client), [("a:1".to_owned(), 1)]);

    client.set_endpoints(["b:1"]).unwrap();
    until(|| streams(&client) == [("b:1".to_owned(), 1)]).await;
    server.shut("a:1").await;
    client.put("k", "2").await.unwrap();
    assert_eq!(next(&mut events).await, "2");

    let why = notices.next().await.unwrap().unwrap();
    assert!(
        matches!(why, WatchItem::Interrupted(Interruption::Moved)),
        "{why:?}"
    );
    let back = notices.next().await.unwrap().unwrap();
    assert!(
        matches!(&back, WatchItem::Resumed { endpoint, .. } if endpoint.as_str() == "b:1"),
        "{back:?}"
    );

    assert!(told.saw(|e| matches!(e, ClientEvent::WatchInterrupted { watchers: 2, .. })));
    assert!(told.saw(
        |e| matches!(e, ClientEvent::WatchResumed { endpoint, .. } if endpoint.as_str() == "b:1")
    ));
    assert!(
        !told.saw(|e| matches!(e, ClientEvent::EndpointDown { .. })),
        "no endpoint has failed"
    );
    assert_eq!(told.count(Counter::Resumes), 2);
}

#[tokio::test(start_paused = true)]
async fn invalid_endpoints_are_rejected_without_effect() {
    let (_server, client, _) = scene(&[]).await;
    for bad in [&[][..], &["b:1", "nonsense"], &["https://b:1"]] {
        assert_eq!(
            client.set_endpoints(bad).unwrap_err().kind(),
            ErrorKind::InvalidEndpoint
        );
        assert_eq!(names(&client), ["a:1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn endpoints_can_be_synced_from_the_cluster() {
    let (_server, client, _) = scene(&["--advertise-client-urls=http://a:1,http://b:1"]).await;
    client.sync_endpoints().await.unwrap();
    assert_eq!(
        names(&client),
        ["a:1", "http://b:1"],
        "a known endpoint keeps its spelling"
    );
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_synced_periodically_after_the_first_call() {
    let server = TestServer::with_flags(&["--advertise-client-urls=http://b:1"]).await;
    server.open("a:1");
    server.open("b:1");
    let client = server
        .by_address(&["a:1"])
        .sync_endpoints_every(Duration::from_secs(10))
        .build()
        .unwrap();
    client.get("k").await.unwrap();
    assert_eq!(names(&client), ["a:1"]);
    until(|| names(&client) == ["http://b:1"]).await;
    server.shut("a:1").await;
    client.get("k").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_original_endpoints_are_used_when_all_others_fail() {
    let server = TestServer::with_flags(&["--advertise-client-urls=http://b:1"]).await;
    server.open("a:1");
    server.open("b:1");
    let client = server.by_address(&["a:1"]).build().unwrap();
    client.sync_endpoints().await.unwrap();
    assert_eq!(names(&client), ["http://b:1"]);
    server.shut("b:1").await;
    failed(client.get("k").await, ErrorKind::Unavailable);
    assert_eq!(
        names(&client),
        ["http://b:1"],
        "the last endpoint must be kept"
    );
    soon(async { while client.get("k").await.is_err() {} }).await;
    assert_eq!(names(&client), ["http://b:1", "a:1"]);
    client.sync_endpoints().await.unwrap();
    assert_eq!(names(&client), ["http://b:1"]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_sync_ends_with_the_client() {
    let server = TestServer::start().await;
    let interval = Duration::from_secs(1);
    let client = server
        .builder()
        .call_timeout(None)
        .sync_endpoints_every(interval)
        .build()
        .unwrap();
    client.get("k").await.unwrap();
    server.network.drop_responses(true);
    tokio::time::sleep(interval * 2).await;
    drop(client);
    until(|| server.network.connections() == 0).await;
    let dials = server.network.accepted();
    tokio::time::sleep(interval * 100).await;
    assert_eq!(server.network.accepted(), dials);
}

#[tokio::test(start_paused = true)]
async fn outages_are_visible_in_status_events_and_counters() {
    let (server, client, told) = scene(&[]).await;
    let mut events = client
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();
    let well = client.status();
    assert_eq!((well.watch_streams, well.watchers), (1, 1));
    assert!(
        well.endpoints
            .iter()
            .all(|e| e.problem.is_none() && e.last_error.is_none())
    );

    server.shut("a:1").await;
    until(|| client.status().endpoints[0].problem.is_some()).await;
    assert_eq!(client.status().watch_streams, 0);
    tokio::time::advance(Duration::from_secs(1)).await;
    let problem = client.status().endpoints.remove(0).problem.unwrap();
    let since = problem.age;
    assert!(
        since >= Duration::from_secs(1) && !problem.reason.is_empty(),
        "{problem:?}"
    );

    server.open("a:1");
    until(|| client.status().watch_streams == 1).await;
    client.put("k", "1").await.unwrap();
    assert_eq!(next(&mut events).await, "1");
    let again = client.status().endpoints.remove(0);
    assert!(again.problem.is_none() && again.last_error.is_some());

    let kinds = told.events.lock().unwrap().clone();
    for (what, seen) in [
        (
            "down",
            told.saw(|e| matches!(e, ClientEvent::EndpointDown { .. })),
        ),
        (
            "up",
            told.saw(|e| matches!(e, ClientEvent::EndpointUp { .. })),
        ),
        (
            "interrupted",
            told.saw(|e| matches!(e, ClientEvent::WatchInterrupted { .. })),
        ),
        (
            "resumed",
            told.saw(|e| matches!(e, ClientEvent::WatchResumed { gap, .. } if *gap >= since)),
        ),
        (
            "reconnected",
            told.saw(|e| matches!(e, ClientEvent::Reconnected { .. })),
        ),
    ] {
        assert!(seen, "{what} is missing: {kinds:?}");
    }
    assert_eq!(told.count(Counter::Resumes), 1);
    assert!(told.count(Counter::Calls) > 0 && told.count(Counter::Reconnects) > 0);

    drop(events);
    until(|| client.status().watchers == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_write_marks_its_endpoint() {
    let server = TestServer::start().await;
    for (timeout_s, in_trouble) in [(1, false), (5, true)] {
        let network = server.other_network();
        let client = network
            .builder()
            .call_timeout(Duration::from_secs(timeout_s))
            .build()
            .unwrap();
        client.put("k", "1").await.unwrap();
        network.drop_responses(true);
        failed(client.put("k", "2").await, ErrorKind::Ambiguous);
        // A call with less time than an attempt needs doesn't affect the health of the endpoint.
        assert_eq!(
            client.status().endpoints[0].problem.is_some(),
            in_trouble,
            "after {timeout_s} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_without_a_backend_is_avoided_until_it_recovers() {
    let has_member = Arc::new(AtomicBool::new(false));
    let asked_of = has_member.clone();
    let told = Told::default();
    let events = told.events.clone();
    let client = scripted::client(move |asked| match asked_of.load(Ordering::Relaxed) {
        false => Err(End::Http(503)),
        true if asked.path.ends_with("/Status") => Ok(StatusResponse {
            leader: 1,
            ..StatusResponse::default()
        }
        .encode_to_vec()),
        true => Ok(RangeResponse::default().encode_to_vec()),
    });
    let client = client
        .on_event(move |event| events.lock().unwrap().push(event.clone()))
        .build()
        .unwrap();

    failed(client.put("k", "1").await, ErrorKind::Ambiguous);
    // The client doesn't send this call, so its outcome is known.
    failed(client.put("k", "2").await, ErrorKind::Unavailable);
    failed(client.put("k", "3").await, ErrorKind::Unavailable);

    has_member.store(true, Ordering::Relaxed);
    client.get("k").await.unwrap();
    let mut events = told.events.lock().unwrap();
    events.retain(|event| !matches!(event, ClientEvent::Reconnected { .. }));
    let [
        ClientEvent::EndpointDown { .. },
        ClientEvent::EndpointUp { .. },
    ] = &events[..]
    else {
        panic!("{events:?}")
    };
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_responses_tries_another_endpoint_after_a_slow_failure() {
    let cut_off = Mutex::new(None);
    let client = scripted::busy_client(Duration::from_secs(7), move |asked| {
        if asked.path.ends_with("/Status") {
            return Ok(StatusResponse {
                leader: 1,
                ..StatusResponse::default()
            }
            .encode_to_vec());
        }

        // The endpoint that is asked first always fails.
        let mut cut_off = cut_off.lock().unwrap();
        let first = cut_off.get_or_insert_with(|| asked.endpoint.clone());
        if *first == asked.endpoint {
            Err(EtcdError::Timeout.into())
        } else {
            Ok(RangeResponse::default().encode_to_vec())
        }
    });

    let client = client
        .call_timeout(Duration::from_secs(5))
        .wait_for_responses()
        .build()
        .unwrap();
    client.set_endpoints(["a:1", "b:1"]).unwrap();
    assert_eq!(soon(client.get("k")).await.unwrap(), None);
}
