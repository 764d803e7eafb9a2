//! Tests of concurrent updates through one client.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use stentor_client::{Client, Result};
use stentor_harness::network::Mode;
use tokio::time::Instant;

use crate::harness::{TestServer, soon};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

async fn increment(client: &Client, key: &str) -> Result<u32> {
    Ok(client
        .json::<u32>("/")
        .update_or_insert(key, |count| count.unwrap_or(0) + 1)
        .await?
        .into_value())
}

#[tokio::test(start_paused = true)]
async fn each_update_of_a_key_runs_once() {
    let server = TestServer::start().await;
    server.put("/a/n", "0").await;
    // The queue takes many call timeouts.
    server.network.set(Mode::Slow(Duration::from_millis(50)));
    let client = server.client();

    let runs = AtomicU32::new(0);
    let count = |count: &mut u32| {
        runs.fetch_add(1, Ordering::Relaxed);
        *count += 1;
    };
    let ways = [
        (client.json::<u32>("/a/"), "n"),
        (client.namespaced("/").json("a"), "/n"),
    ];
    try_join_all(
        ways.iter()
            .cycle()
            .take(200)
            .map(|(counters, key)| counters.update(*key, count)),
    )
    .await
    .unwrap();

    assert_eq!(runs.into_inner(), 200);
    assert_eq!(client.get("/a/n").await.unwrap().unwrap().value(), "200");
}

#[tokio::test(start_paused = true)]
async fn timeouts_do_not_add_up_in_an_outage() {
    let server = TestServer::start().await;
    let client = server.client();
    server.network.disconnect();
    let begun = Instant::now();
    let updates = join_all((0..200).map(|_| increment(&client, "n"))).await;
    assert!(
        updates
            .into_iter()
            .all(|update| update.unwrap_err().is_retryable())
    );
    assert!(begun.elapsed() <= 2 * CALL_TIMEOUT, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_suspended_update_delays_only_its_key_and_not_for_ever() {
    let server = TestServer::start().await;
    let client = server.builder().call_timeout(None).build().unwrap();
    let mut suspended = pin!(increment(&client, "n"));
    assert!(suspended.as_mut().now_or_never().is_none());
    tokio::select! {
        biased;
        _ = increment(&client, "n") => panic!("it has not waited for its turn"),
        other = increment(&client, "other") => assert_eq!(other.unwrap(), 1),
    }
    assert_eq!(soon(increment(&client, "n")).await.unwrap(), 1);
    assert_eq!(soon(suspended).await.unwrap(), 2);
}
