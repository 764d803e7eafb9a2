//! Tests of optimistic transactions: their isolation, and commits without a response.

mod lost;

use std::future::IntoFuture as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use stentor_client::monitoring::{Counter, Metrics};
use stentor_client::stm::Transaction;
use stentor_client::{Error, ErrorKind, KeyRange, Result, Revision};

use crate::common::stm::number;
use crate::harness::{TestServer, failed};

/// Reads a key through a separate client.
async fn stored(server: &TestServer, key: &str) -> Option<String> {
    let pair = server.other_network().client().get(key).await.unwrap();
    pair.map(|pair| pair.value_str().unwrap().to_owned())
}

fn some(value: &str) -> Option<String> {
    Some(value.to_owned())
}

/// Runs a transaction while other clients write between the reads of its first attempt. Returns the value of "b" that
/// each attempt saw after reading "a", and the number of attempts.
async fn disturbed(
    server: &TestServer,
    others: &[&'static str],
    writes: &'static str,
) -> (Vec<u64>, u32) {
    let client = server.client();
    client
        .put_all([("a", "1"), ("b", "1"), ("w", "1")])
        .await
        .unwrap();

    let runs = AtomicU32::new(0);
    let seen = std::sync::Mutex::new(Vec::new());
    let runs = &runs;
    let seen = &seen;
    let hand = &server.other_network().client();
    let committed = client.stm(|t| async move {
        number(&t, "a").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            hand.put_all(others.iter().map(|key| (*key, "2"))).await?;
        }
        let b = number(&t, "b").await?;
        seen.lock().unwrap().push(b);
        t.put(writes, "3");
        Ok(())
    });

    let committed = committed.await.unwrap();
    assert_eq!(
        (committed.attempts, stored(server, writes).await),
        (runs.load(Ordering::Relaxed), some("3"))
    );
    let seen = seen.lock().unwrap().clone();
    (seen, committed.attempts)
}

#[tokio::test(start_paused = true)]
async fn a_run_reads_at_one_revision_and_is_repeated_after_a_conflict() {
    let server = TestServer::start().await;
    assert_eq!(disturbed(&server, &["a", "b"], "x").await, (vec![1, 2], 2));
    assert_eq!(disturbed(&server, &["b"], "x").await, (vec![1, 2], 2));
    // Overwrites a key that was not read, and one that was.
    assert_eq!(disturbed(&server, &["w"], "w").await, (vec![1, 1], 2));
    assert_eq!(disturbed(&server, &["a"], "a").await, (vec![1, 1], 2));
}

#[tokio::test(start_paused = true)]
async fn deletions_by_others_conflict_only_with_keys_that_were_read() {
    let server = TestServer::start().await;
    let client = server.client();
    let server = &server;
    for (is_read, attempts) in [(false, 1), (true, 2)] {
        client.put_all([("a", "1"), ("w", "1")]).await.unwrap();
        let committed = client.stm(async |t: Transaction| {
            number(&t, "a").await?;
            if is_read {
                number(&t, "w").await?;
            }
            server.delete("w").await;
            t.put("w", "2");
            Ok(())
        });
        assert_eq!(
            (committed.await.unwrap().attempts, stored(server, "w").await),
            (attempts, some("2"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_sees_its_own_writes() {
    let server = TestServer::start().await;
    let client = server.client().namespaced("/ns/");
    client
        .put_all([("a", "1"), ("b", "1"), ("c", "1")])
        .await
        .unwrap();
    let lease = client
        .lease(std::time::Duration::from_secs(30))
        .await
        .unwrap();
    let id = lease.id();

    let committed = client.stm(|t| async move {
        t.put("a", "2");
        t.rollback();
        assert_eq!(t.get("a").await?.unwrap(), "1");

        t.put_with_lease("a", "3", id);
        t.delete("b");
        assert_eq!(
            (t.get("a").await?.unwrap(), t.get("b").await?),
            ("3".into(), None)
        );
        let before = t.stored("b").await?.unwrap();
        assert_eq!((before.key_str(), before.version()), (Some("b"), 1));

        t.delete("c");
        t.put("c", "4");
        Ok(t)
    });
    let committed = committed.await.unwrap();

    let pairs = client.list(KeyRange::all()).await.unwrap();
    let rows: Vec<_> = pairs
        .into_iter()
        .map(|pair| (pair.lease(), pair.into_parts()))
        .collect();
    assert_eq!(
        rows,
        [
            (Some(id), ("a".into(), "3".into())),
            (None, ("c".into(), "4".into()))
        ]
    );
    assert_eq!(
        (committed.revision.get(), committed.attempts),
        (server.revision(), 1)
    );

    // Handles that remain after the end have no effect.
    let late = committed.value;
    failed(late.get("a").await, ErrorKind::Closed);
    late.put("a", "late");
    assert_eq!(stored(&server, "/ns/a").await, some("3"));
}

#[tokio::test(start_paused = true)]
async fn a_run_that_fails_writes_nothing() {
    let server = TestServer::start().await;
    let client = server.client();
    let before = server.revision();
    let refused: Result<()> = client
        .stm(async |t: Transaction| {
            t.put("a", "1");
            t.stored("").await.map(drop)
        })
        .await
        .map(|committed| committed.value);
    failed(refused, ErrorKind::InvalidArgument);
    assert_eq!(server.revision(), before);
}

#[derive(Clone, Default)]
struct Calls(Arc<AtomicU64>);

impl Metrics for Calls {
    fn add(&self, counter: Counter, by: u64) {
        if counter == Counter::Calls {
            self.0.fetch_add(by, Ordering::Relaxed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unnecessary_calls_are_avoided() {
    let server = TestServer::start().await;
    server
        .client()
        .put_all([("a", "1"), ("b", "2")])
        .await
        .unwrap();
    let calls = Calls::default();
    let client = server.builder().metrics(calls.clone()).build().unwrap();
    let made = || calls.0.swap(0, Ordering::Relaxed);
    let sum = async |t: Transaction| Ok(number(&t, "a").await? + number(&t, "b").await?);
    let at = Revision::new(server.revision()).unwrap();
    let read = client.stm(sum).await.unwrap();
    assert_eq!(
        (read.value, read.revision, made()),
        (3, at, 2),
        "reads at one revision need no commit"
    );
    let read = client.stm(sum).prefetch(["a", "b"]).await.unwrap();
    assert_eq!((read.value, read.revision, made()), (3, at, 1));

    // Values known from the conflict are not read again.
    let runs = AtomicU32::new(0);
    let hand = server.other_network().client();
    let (runs, hand) = (&runs, &hand);
    let wrote = client.stm(|t| async move {
        let sum = number(&t, "a").await? + number(&t, "b").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            hand.put("a", "5").await?;
        }
        t.put("sum", sum.to_string());
        Ok(())
    });
    assert_eq!(wrote.await.unwrap().attempts, 2);
    assert_eq!((stored(&server, "sum").await, made()), (some("7"), 4));
}

#[tokio::test(start_paused = true)]
async fn transactions_give_up_after_the_maximum_number_of_attempts() {
    let server = TestServer::start().await;
    let runs = &AtomicU32::new(0);
    let hand = &server.other_network().client();
    let client = server.client();

    let hopeless = client.stm(|t| async move {
        number(&t, "a").await?;
        let run = runs.fetch_add(1, Ordering::Relaxed);
        hand.put("a", run.to_string()).await?;
        t.put("b", "1");
        Ok(())
    });

    let error: Error = hopeless.attempts(7).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.attempts(), error.is_retryable()),
        (ErrorKind::Conflict, 7, true)
    );
    assert_eq!(
        (runs.load(Ordering::Relaxed), stored(&server, "b").await),
        (7, None)
    );
}

#[tokio::test(start_paused = true)]
async fn compaction_during_a_run_restarts_it() {
    let server = TestServer::start().await;
    let client = server.client();
    client.put_all([("a", "1"), ("b", "1")]).await.unwrap();
    let runs = AtomicU32::new(0);
    let hand = server.other_network().client();
    let (runs, hand) = (&runs, &hand);
    let committed = client.stm(|t| async move {
        number(&t, "a").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            let written = hand.put("b", "2").await?;
            hand.compact(written).await?;
        }
        number(&t, "b").await
    });
    let committed = committed.into_future().await.unwrap();
    assert_eq!((committed.value, committed.attempts), (2, 2));
}
