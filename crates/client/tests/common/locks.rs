//! Locks: their order, and how they are lost.

use std::time::Duration;

use anyhow::{Context, Result};
use stentor_client::txn::put;
use stentor_client::{Client, ErrorKind, KeyRange, LeaseState, OwnershipLoss};

use super::fixture::{Fixture, Server, within};

/// Waits until `count` keys are in the queue, and returns them in order.
pub(crate) async fn queued(client: &Client, prefix: &str, count: usize) -> Result<Vec<String>> {
    let polling = async {
        loop {
            let list = client.list(KeyRange::prefix(prefix)).await?;
            if list.pairs().len() == count {
                let mut pairs = list.into_pairs();
                pairs.sort_by_key(|pair| pair.create_revision());
                return Ok(pairs
                    .iter()
                    .filter_map(|pair| pair.key_str().map(str::to_owned))
                    .collect());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within("keys in the queue", polling).await?
}

async fn waiters_acquire_the_lock_in_order(mut fixture: Fixture<impl Server>) -> Result<()> {
    let first = fixture.client.clone();
    let guard = within("the lock", first.lock("/l")).await??;
    assert_eq!(
        queued(&first, "/l", 1).await?,
        [format!("/l/{:x}", guard.lease().id().get())]
    );
    assert_eq!(*guard.key(), format!("/l/{}", guard.lease().id()));

    let mut waiters = Vec::new();
    for count in [2, 3] {
        waiters.push(tokio::spawn(
            fixture.server.builder().build()?.lock("/l").into_future(),
        ));
        queued(&first, "/l/", count).await?;
    }

    fixture.kill_and_restart().await?;
    let written = guard.txn().then(put("/done", "1")).await;
    written.context("the lock is held through a restart")?;
    assert!(guard.is_held() && !waiters.iter().any(|waiter| waiter.is_finished()));

    let mut fence = guard.fence();
    guard.unlock().await?;
    for waiter in waiters {
        let guard = within("the lock", waiter).await???;
        assert!(guard.fence() > fence, "later holders have greater numbers");
        fence = guard.fence();
        let oldest = first
            .election("/l")
            .leader()
            .await?
            .context("the queue is empty")?;
        assert_eq!(oldest.key(), guard.key());
        guard.unlock().await?;
    }
    assert!(first.list(KeyRange::prefix("/l")).await?.pairs().is_empty());

    // Locks with a common prefix are independent.
    let _long = within("the lock", first.lock("/locks/ab")).await??;
    let _short = first
        .lock("/locks/a")
        .try_lock()
        .await
        .context("it is free")?;
    Ok(())
}

async fn a_failed_try_lock_leaves_no_key(mut fixture: Fixture<impl Server>) -> Result<()> {
    let other = fixture.direct_client()?;
    let lease = other.lease(Duration::from_secs(30)).await?;
    let guard = fixture
        .client
        .lock("/l")
        .try_lock()
        .await
        .context("it is free")?;

    let before = fixture.revision().await?;
    for lock in [other.lock("/l").lease(&lease), other.lock("/l")] {
        let error = lock.try_lock().await.err().context("it is held")?;
        assert_eq!(error.kind(), ErrorKind::Locked);
    }
    assert_eq!(fixture.revision().await?, before);

    guard.unlock().await?;
    let guard = other
        .lock("/l")
        .lease(&lease)
        .try_lock()
        .await
        .context("it is free again")?;
    guard.unlock().await?;
    assert!(
        matches!(lease.state(), LeaseState::Alive { .. }),
        "unlocking must not revoke the caller's lease"
    );
    Ok(())
}

async fn deleting_the_key_loses_the_lock(mut fixture: Fixture<impl Server>) -> Result<()> {
    let guard = within("the lock", fixture.client.lock("/l")).await??;
    let key = String::from_utf8(guard.key().to_vec())?;
    let lost = tokio::spawn(guard.lost());

    // The lock must be held for longer than the history of its creation is kept.
    let written = fixture.put("/x", "1").await?;
    fixture.compact(written).await?;
    fixture.delete(&key).await?;
    assert!(matches!(
        within("the loss", lost).await??,
        OwnershipLoss::Deleted
    ));

    // A manually created key with the same name is not the lock.
    fixture.put(&key, "").await?;
    assert!(matches!(
        within("the loss", guard.lost()).await?,
        OwnershipLoss::Deleted
    ));
    assert_eq!(
        guard.unlock().await.err().map(|error| error.kind()),
        Some(ErrorKind::LeaseLost)
    );
    assert_eq!(
        queued(&fixture.client, "/l/", 1).await?,
        [key],
        "the key of another client must remain"
    );
    Ok(())
}

common_tests!(
    waiters_acquire_the_lock_in_order,
    a_failed_try_lock_leaves_no_key,
    deleting_the_key_loses_the_lock
);
