//! Optimistic transactions that conflict.
#![allow(clippy::unwrap_used)]

use stentor_client::stm::Transaction;
use stentor_client::{Client, Result};

use super::fixture::{Fixture, Server};

pub(crate) async fn number(t: &Transaction, key: &str) -> Result<u64> {
    let value = t.get(key).await?;
    Ok(value.map_or(0, |value| {
        std::str::from_utf8(&value).unwrap().parse().unwrap()
    }))
}

/// Transfers 1 between two accounts, and increments a counter. Returns the number of attempts.
async fn move_one(client: &Client, from: &'static str, to: &'static str) -> u32 {
    let run = client.stm(|t| async move {
        let (has, gets, count) = (
            number(&t, from).await?,
            number(&t, to).await?,
            number(&t, "n").await?,
        );
        t.put(from, (has - 1).to_string());
        t.put(to, (gets + 1).to_string());
        t.put("n", (count + 1).to_string());
        Ok(())
    });
    run.attempts(1000).await.unwrap().attempts
}

async fn concurrent_counters_and_transfers_are_consistent(
    fixture: Fixture<impl Server>,
) -> anyhow::Result<()> {
    let client = &fixture.client;
    client
        .put_all([("a", "100"), ("b", "100"), ("c", "100")])
        .await?;

    let mut running = tokio::task::JoinSet::new();
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "a"), ("b", "a"), ("a", "c")] {
        // Two of them share a client.
        let client = if from == "a" {
            client.clone()
        } else {
            fixture.direct_client()?
        };
        running.spawn(async move {
            let mut attempts = 0;
            for _ in 0..20 {
                attempts += move_one(&client, from, to).await;
            }
            attempts
        });
    }

    let attempts: u32 = running.join_all().await.into_iter().sum();
    assert!(
        attempts > 100,
        "no transactions have conflicted: {attempts}"
    );

    assert_eq!(client.get("n").await?.unwrap().value_str(), Some("100"));
    let all = client.stm(async |t: Transaction| {
        Ok(number(&t, "a").await? + number(&t, "b").await? + number(&t, "c").await?)
    });
    assert_eq!(all.await?.value, 300);
    Ok(())
}

common_tests!(concurrent_counters_and_transfers_are_consistent);
