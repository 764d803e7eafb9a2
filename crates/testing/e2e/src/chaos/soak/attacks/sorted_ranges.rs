//! A client that reads a large key space sorted by value, 50 times per second.

use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::interval;

use super::super::bulk;
use super::{Done, Target, Targets};
use crate::client::Client;

/// Interval between two reads per member.
const INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of unanswered reads per member.
const CONCURRENCY: usize = 250;

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        let client = Client::lazy(&target.endpoint)?;
        let mut reads = JoinSet::new();
        let mut timer = interval(INTERVAL);
        loop {
            timer.tick().await;
            while reads.try_join_next().is_some() {}
            if reads.len() < CONCURRENCY {
                let mut kv = client.kv.clone();
                // The server may refuse the read.
                reads.spawn(async move { kv.range(bulk::sorted(1)).await.map(drop) });
                done.one();
            }
        }
    };
    targets.attack_all(1, attack).await
}
