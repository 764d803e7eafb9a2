//! Tests of hosts that are slow to accept connections, or neither accept nor refuse them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stentor_client::{Client, ClientBuilder, ErrorKind, KeyRange};
use tokio::time::{Instant, timeout};

use crate::harness::{TestServer, failed, soon, until};

/// Returns a client of three endpoints. Connecting to `a:1` takes `delay`.
fn client(
    server: &TestServer,
    delay: impl Fn() -> Duration + Send + Sync + 'static,
) -> ClientBuilder {
    let network = server.network.clone();
    Client::builder(["a:1", "b:1", "c:1"]).connector(move |endpoint| {
        let network = network.clone();
        let delay = if endpoint.authority() == "a:1" {
            delay()
        } else {
            Duration::ZERO
        };
        async move {
            tokio::time::sleep(delay).await;
            network.dial()
        }
    })
}

fn forever() -> Duration {
    Duration::from_secs(1_000_000)
}

/// Shorter than any timeout for a silent host.
const SHORT: Duration = Duration::from_millis(100);

#[tokio::test(start_paused = true)]
async fn calls_that_time_out_move_to_another_endpoint() {
    let server = TestServer::start().await;
    for seed in 0..3 {
        let client = client(&server, forever)
            .seed(seed)
            .call_timeout(SHORT)
            .build()
            .unwrap();
        let mut lost = 0;
        for _ in 0..100 {
            lost += u32::from(client.get("k").await.is_err());
            // The program gives up, instead of the client.
            lost += u32::from(
                timeout(SHORT / 2, client.get("k").into_future())
                    .await
                    .is_err(),
            );
        }
        assert!(lost <= 1, "{lost} calls waited for it");
        until(|| client.status().endpoints[0].problem.is_some()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_call_can_have_its_own_timeout() {
    let server = TestServer::start().await;
    let client = server.builder().call_timeout(None).build().unwrap();
    client.put("k", "v").await.unwrap();

    server.network.drop_responses(true);
    let hurried = client.namespaced("n/").with_call_timeout(SHORT);
    let begun = Instant::now();
    failed(hurried.put("k", "v").await, ErrorKind::Ambiguous);
    failed(hurried.get("k").await, ErrorKind::DeadlineExceeded);
    assert_eq!(begun.elapsed(), SHORT * 2);

    server.network.drop_responses(false);
    server.network.cut();
    assert!(
        client.get("n/k").await.unwrap().is_some(),
        "it has the same keys, and was written"
    );

    // The short timeout has no effect on running watches and leases.
    let mut watch = hurried
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();
    let lease = hurried.lease(Duration::from_secs(10)).await.unwrap();

    server.network.refuse_connections(true);
    server.network.cut();
    tokio::time::sleep(SHORT * 10).await;
    server.network.refuse_connections(false);

    hurried
        .with_call_timeout(None)
        .put("k", "new")
        .lease(&lease)
        .await
        .unwrap();
    assert_eq!(
        soon(watch.next()).await.unwrap().unwrap().kv().value(),
        "new"
    );
}

#[tokio::test(start_paused = true)]
async fn writes_are_not_sent_on_closed_connections() {
    let server = TestServer::start().await;
    let is_silent = Arc::new(AtomicBool::new(false));
    let silent = is_silent.clone();
    let client = client(&server, move || {
        if silent.load(Ordering::Relaxed) {
            forever()
        } else {
            Duration::ZERO
        }
    });
    let client = client.call_timeout(SHORT).build().unwrap();
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }

    is_silent.store(true, Ordering::Relaxed);
    server.network.cut();
    until(|| server.network.connections() == 0).await;

    let mut lost = 0;
    for _ in 0..100 {
        if let Err(error) = client.put("k", "v").await {
            assert!(!error.may_have_applied(), "{error}");
            lost += 1;
        }
    }
    assert!(lost <= 1, "{lost} calls waited for it");
}

#[tokio::test(start_paused = true)]
async fn slow_attempts_are_retried_on_another_endpoint() {
    let server = TestServer::start().await;
    for seed in 0..3 {
        let begun = Instant::now();
        let client = client(&server, forever).seed(seed).connect().await.unwrap();
        client.put("k", "v").await.unwrap();
        let _watch = client.watch(KeyRange::key("k")).await.unwrap();
        client.list(KeyRange::key("k")).await.unwrap();
        assert!(
            begun.elapsed() < Duration::from_secs(1),
            "{:?}",
            begun.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn connecting_may_take_longer_than_a_call() {
    let server = TestServer::start().await;
    let client = client(&server, || SHORT * 5)
        .call_timeout(SHORT)
        .build()
        .unwrap();
    client.set_endpoints(["a:1"]).unwrap();
    let served = async { while client.get("k").await.is_err() {} };
    soon(served).await;
    assert_eq!(server.network.accepted(), 1);
}

#[tokio::test(start_paused = true)]
async fn short_leases_survive_a_silent_host() {
    const TTL: Duration = Duration::from_secs(2);
    let server = TestServer::start().await;
    for seed in 0..6 {
        let client = client(&server, forever).seed(seed).build().unwrap();
        let lease = client.lease(TTL).await.unwrap();
        let doubted = timeout(TTL * 10, lease.doubted()).await;
        assert!(doubted.is_err(), "seed {seed}: {doubted:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_leave_half_open_connections() {
    crate::common::ends::half_open(crate::harness::fixture(&[]).await)
        .await
        .unwrap();
}
