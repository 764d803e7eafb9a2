//! Remaining time of leases after restarts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{KeepAlive, attach, is_there, leases, time_to_live};
use crate::harness::TestMember;

const WITHOUT_CHECKPOINTS: &str = "--feature-gates=LeaseCheckpoint=false";

/// Returns the time until lease 1 and its key are gone, or `limit`, while the server is restarted repeatedly.
async fn life_with_restarts(
    flags: &[&str],
    ttl: i64,
    every: Duration,
    is_announced: bool,
    limit: Duration,
) -> Duration {
    let mut server = TestMember::start(flags).await;
    server.grant(1, ttl).await;
    attach(&server, "k", 1).await;
    let granted = Instant::now();
    while granted.elapsed() < limit && is_there(&server, "k").await {
        sleep(every).await;
        if is_announced {
            server.node.leases.checkpoint(Duration::from_secs(1)).await;
        }
        server = server.crash().await;
    }
    assert_eq!(
        leases(&server).await.is_empty(),
        !is_there(&server, "k").await
    );
    granted.elapsed()
}

#[tokio::test(start_paused = true)]
async fn abandoned_leases_expire_despite_crashes() {
    let every = Duration::from_secs(100);
    let limit = Duration::from_secs(2_000);
    let life = life_with_restarts(&[], 600, every, false, limit).await;
    assert!((600..=1_200).contains(&life.as_secs()), "{life:?}");
    let life = life_with_restarts(&[WITHOUT_CHECKPOINTS], 600, every, false, limit).await;
    assert!(
        life >= limit,
        "expired after {life:?} even without checkpoints, so the test is ineffective"
    );
}

#[tokio::test(start_paused = true)]
async fn abandoned_leases_expire_despite_restarts() {
    let every = Duration::from_secs(10);
    let limit = Duration::from_secs(500);
    let life = life_with_restarts(&[], 60, every, true, limit).await;
    assert!((60..=90).contains(&life.as_secs()), "{life:?}");
    let life = life_with_restarts(&[WITHOUT_CHECKPOINTS], 60, every, true, limit).await;
    assert!(
        life >= limit,
        "expired after {life:?} even without checkpoints, so the test is ineffective"
    );
}

/// The remaining time must not be shorter than what the client was promised.
#[tokio::test(start_paused = true)]
async fn a_crash_does_not_shorten_a_renewed_lease() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 100).await;
    sleep(Duration::from_secs(70)).await;
    let server = server.crash().await;
    let left = time_to_live(&server, 1, false).await.ttl;
    assert!((30..=51).contains(&left), "{left} s: it was checkpointed");
    assert_eq!(KeepAlive::open(&server).await.renew(1).await, 100);
    let server = server.crash().await;
    let left = time_to_live(&server, 1, false).await.ttl;
    assert!((100..=101).contains(&left), "{left} s");
}
