//! Tests of locks and elections.

mod close;
mod delayed;
mod discovery;
mod election;
mod lock;
mod registration;

use std::time::Duration;

use stentor_client::{Client, KeyRange};
use tokio::time::Instant;

use crate::harness::TestServer;

/// Returns the keys with a prefix, read through a separate, reliable connection.
async fn keys(server: &TestServer, prefix: &str) -> Vec<String> {
    let list = server
        .other_network()
        .client()
        .list(KeyRange::prefix(prefix))
        .keys_only()
        .await
        .unwrap();
    list.into_iter()
        .filter_map(|pair| pair.key_str().map(str::to_owned))
        .collect()
}

/// Waits until `count` keys are in the queue.
async fn queued(server: &TestServer, prefix: &str, count: usize) {
    let client = server.other_network().client();
    let due = Instant::now() + Duration::from_secs(60);
    while client
        .list(KeyRange::prefix(prefix))
        .await
        .unwrap()
        .pairs()
        .len()
        != count
    {
        assert!(Instant::now() < due, "not {count} keys under {prefix}");
        // Sleeps, since a paused clock advances only when all tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn clients<const N: usize>(server: &TestServer) -> [Client; N] {
    std::array::from_fn(|_| server.other_network().client())
}
