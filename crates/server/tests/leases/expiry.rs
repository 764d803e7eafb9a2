//! Expiry of leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use tokio::time::{Instant, sleep_until};

use super::{KeepAlive, MILLISECOND, attach, is_there, leases, time_to_live};
use crate::harness::{Setup, TestMember, put, put_with_lease, revision};

/// Returns the keys deleted by a revision, in order. The revision must contain no other changes.
pub(super) fn deletes_at(server: &TestMember, at: i64) -> Vec<String> {
    let at = Revision::new(at).unwrap();
    let view = server.node.view();
    let records = view.history(at, at).unwrap().map(Result::unwrap);
    let keys = records.map(|record| {
        assert!(record.is_delete());
        String::from_utf8(record.key().to_vec()).unwrap()
    });
    keys.collect()
}

#[tokio::test(start_paused = true)]
async fn expiry_is_on_time_and_one_revision_in_key_order() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    let granted = Instant::now();
    server.grant(2, 30).await;
    for key in ["b", "c", "a", "aa"] {
        attach(&server, key, 1).await;
    }
    attach(&server, "other", 2).await;
    sleep_until(granted + Duration::from_secs(10) - MILLISECOND).await;
    assert_eq!((server.revision(), leases(&server).await.len()), (6, 2));
    sleep_until(granted + Duration::from_secs(10) + MILLISECOND).await;
    assert_eq!((server.revision(), leases(&server).await), (7, vec![2]));
    assert_eq!(deletes_at(&server, 7), ["a", "aa", "b", "c"]);
    assert!(is_there(&server, "other").await);
}

#[tokio::test(start_paused = true)]
async fn without_checkpoints_a_restart_extends_leases() {
    for crash in [false, true] {
        let server = TestMember::start(&[
            "--election-timeout=3000",
            "--feature-gates=LeaseCheckpoint=false",
        ])
        .await;
        server.grant(1, 10).await;
        attach(&server, "k", 1).await;
        sleep_until(Instant::now() + Duration::from_secs(9)).await;

        let server = if crash {
            server.crash().await
        } else {
            server.restart().await
        };
        let restarted = Instant::now();
        let status = time_to_live(&server, 1, true).await;
        assert_eq!(
            (status.granted_ttl, &status.keys[..]),
            (10, &["k".into()][..])
        );
        assert!((12..=13).contains(&status.ttl), "{}", status.ttl);

        sleep_until(restarted + Duration::from_secs(13) - 2 * MILLISECOND).await;
        assert!(is_there(&server, "k").await);
        sleep_until(restarted + Duration::from_secs(13) + 2 * MILLISECOND).await;
        assert!(!is_there(&server, "k").await);

        // The expiry survives a crash.
        let server = server.crash().await;
        assert!(!is_there(&server, "k").await && leases(&server).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn leases_keep_their_ttl_after_a_restart() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    attach(&server, "k", 1).await;
    let server = server.restart().await;
    assert_eq!(KeepAlive::open(&server).await.renew(1).await, 10);
    let renewed = Instant::now();
    sleep_until(renewed + Duration::from_secs(10) - 2 * MILLISECOND).await;
    assert!(is_there(&server, "k").await);
    sleep_until(renewed + Duration::from_secs(10) + 2 * MILLISECOND).await;
    assert!(!is_there(&server, "k").await);
}

/// Grants a lease of a minute, and attaches a key to it.
async fn grant_with_key(server: &TestMember, id: i64) {
    let mut lease = server.lease();
    let mut kv = server.kv();
    lease
        .lease_grant(LeaseGrantRequest { id, ttl: 60 })
        .await
        .unwrap();
    kv.put(put_with_lease(&format!("k{id}"), "", id))
        .await
        .unwrap();
}

fn lease_count(server: &TestMember) -> i64 {
    server.node.view().leases().len() as i64
}

/// Ten thousand leases expire at the same time. Other writes must not wait for all of them.
#[tokio::test(start_paused = true)]
async fn expiring_leases_do_not_block_puts() {
    const LEASES: i64 = 10_000;
    /// Maximum number of leases that may be revoked before a later put: the ones proposed at once, and one more round.
    const BEFORE: i64 = 2 * 512;

    let server = TestMember::start(&[]).await;
    let granted = Instant::now();
    for chunk in 0..LEASES / 500 {
        let ids = chunk * 500 + 1..=(chunk + 1) * 500;
        join_all(ids.map(|id| grant_with_key(&server, id))).await;
    }
    assert_eq!(lease_count(&server), LEASES);
    assert!(
        granted.elapsed() < Duration::from_secs(1),
        "a paused clock moved by {:?}",
        granted.elapsed()
    );

    let mut kv = server.kv();
    sleep_until(granted + Duration::from_secs(60) - MILLISECOND).await;
    let mut puts = 0;
    let mut puts_during_expiry = 0;
    let mut longest_wait = 0;
    while lease_count(&server) > 0 {
        let before = server.revision();
        let at = revision(kv.put(put("other", "v")).await.unwrap().into_inner().header);
        longest_wait = longest_wait.max(at - before);
        puts += 1;
        if lease_count(&server) == LEASES {
            // No lease has expired yet, so time advances until they do.
            tokio::time::sleep(MILLISECOND).await;
        } else {
            puts_during_expiry += 1;
        }
        assert!(
            granted.elapsed() < Duration::from_secs(62),
            "not ended in time"
        );
    }

    assert!(
        longest_wait <= BEFORE,
        "a put waited for {longest_wait} revisions"
    );
    assert!(
        puts_during_expiry >= LEASES / BEFORE,
        "only {puts_during_expiry} puts were acknowledged while leases expired"
    );
    assert_eq!(server.revision(), 1 + 2 * LEASES + puts);
    assert_eq!(server.list("k").await.count, 0);
}

/// The system clock is set forwards and backwards.
#[tokio::test(start_paused = true)]
async fn lease_expiry_ignores_the_wall_clock() {
    const DAY_MS: i64 = 24 * 60 * 60 * 1000;

    let ahead = Arc::new(AtomicI64::new(DAY_MS));
    let server = Setup::new(&[])
        .with_clock_offset(ahead.clone())
        .start()
        .await;
    let begun = Instant::now();
    let id = server.grant(7, 10).await;
    sleep_until(begun + Duration::from_secs(4)).await;
    ahead.store(3 * DAY_MS, Ordering::Relaxed);
    sleep_until(begun + Duration::from_secs(8)).await;
    assert_eq!(leases(&server).await, [id]);
    ahead.store(0, Ordering::Relaxed);
    assert_eq!(time_to_live(&server, id, false).await.ttl, 2);
    let granted = server.put("k", "v").await;
    sleep_until(begun + Duration::from_secs(13)).await;
    assert!(leases(&server).await.is_empty());
    assert!(server.put("k", "v").await > granted);
}
