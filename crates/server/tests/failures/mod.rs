//! Disk failures of a member.

use std::io::ErrorKind;
use std::time::Duration;

use stentor_mvcc::engine::memory::Fault;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{AlarmRequest, CompactionRequest, HashKvRequest, StatusRequest};
use tokio::time::timeout;
use tonic::Code;

use crate::harness::{TIMEOUT, TestMember, compact_at, delete, get, prefixed, put};

/// Kind of disk failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failing {
    /// The log can't be written.
    Log(ErrorKind),
    /// The log can't be synced.
    LogSync(ErrorKind),
    /// The log entries can't be applied to the store.
    Store(Fault),
}

impl Failing {
    fn fail(self, server: &TestMember) {
        match self {
            Failing::Log(kind) => server.log().fail_write(0, kind),
            Failing::LogSync(kind) => server.log().fail_sync(0, kind),
            Failing::Store(fault) => server.disk().fail_next_write(fault),
        }
    }

    /// Returns what happens to the failing write after a restart.
    fn fate(self) -> Fate {
        match self {
            Failing::Log(_) => Fate::Lost,
            Failing::LogSync(_) => Fate::Unknown,
            Failing::Store(_) => Fate::Kept,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Lost,
    Kept,
    Unknown,
}

/// Failures that require a restart.
const ALL: [Failing; 4] = [
    Failing::Log(ErrorKind::Other),
    Failing::LogSync(ErrorKind::Other),
    // A failed sync may have written anything, regardless of the error.
    Failing::LogSync(ErrorKind::StorageFull),
    Failing::Store(Fault::Io),
];

#[tokio::test(start_paused = true)]
async fn after_a_disk_failure_reads_continue_and_a_restart_keeps_acknowledged_writes() {
    for failing in ALL {
        let server = TestMember::start(&[]).await;
        for n in 0..20 {
            server.put(&format!("k{n:02}"), "v").await;
        }

        failing.fail(&server);
        let mut kv = server.kv();
        let first = kv.put(put("k00", "lost")).await.unwrap_err();
        let metrics = server.http("/metrics").await;
        assert!(metrics.contains("stentor_disk_unwritable 1"), "{failing:?}");
        let code = first.code();
        assert!(
            matches!(code, Code::Internal | Code::ResourceExhausted),
            "{failing:?}: {first:?}"
        );
        assert!(
            first.message().contains("then restart"),
            "{failing:?}: {first:?}"
        );

        // Subsequent writes are rejected with an error that says what to do.
        for _ in 0..3 {
            let later = kv.put(put("later", "lost")).await.unwrap_err();
            assert!(
                later.message().contains("restart"),
                "{failing:?}: {later:?}"
            );
        }
        kv.delete_range(delete("k01")).await.unwrap_err();

        kv.compact(compact_at(5)).await.unwrap_err();
        let physical = kv.compact(CompactionRequest {
            revision: 5,
            physical: true,
        });
        timeout(TIMEOUT, physical)
            .await
            .expect("a physical compaction must return too")
            .unwrap_err();

        // Reads return the previous state, with a matching revision.
        let list = kv.range(prefixed("k")).await.unwrap().into_inner();
        assert_eq!((list.count, list.header.unwrap().revision), (20, 21));
        assert_eq!(list.kvs[0].value, "v");
        server.maintenance().status(StatusRequest {}).await.unwrap();
        server
            .maintenance()
            .hash_kv(HashKvRequest { revision: 0 })
            .await
            .unwrap();
        server
            .maintenance()
            .alarm(AlarmRequest::default())
            .await
            .unwrap();

        let server = server.crash().await;
        // Unacknowledged writes are either complete or missing, and no later ones exist.
        let list = server.list("k").await;
        let kept = list.kvs[0].value == "lost";
        assert!(
            failing.fate() == Fate::Unknown || (failing.fate() == Fate::Kept) == kept,
            "{failing:?}: {kept}"
        );
        let now = 21 + i64::from(kept);
        assert_eq!(
            (list.count, list.header.unwrap().revision),
            (20, now),
            "{failing:?}"
        );
        assert!(list.kvs[1..].iter().all(|pair| pair.value == "v"));
        assert_eq!(server.put("k00", "again").await, now + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn disk_failures_affect_health_but_not_liveness() {
    for failing in ALL {
        let server = TestMember::start(&[]).await;
        assert!(server.http("/readyz").await.ends_with("\r\n\r\nok\n"));

        failing.fail(&server);
        server.kv().put(put("k", "")).await.unwrap_err();
        let ready = server.http("/readyz").await;
        assert!(ready.starts_with("HTTP/1.1 503"), "{ready}");
        assert!(
            ready.contains("[-]linearizable_read failed: ") && ready.contains("restart"),
            "{ready}"
        );
        let health = server.http("/health").await;
        assert!(
            health.starts_with("HTTP/1.1 503") && health.contains("restart"),
            "{health}"
        );

        assert!(server.http("/livez").await.ends_with("\r\n\r\nok\n"));
        assert!(
            server
                .http("/readyz/serializable_read")
                .await
                .ends_with("\r\n\r\nok\n")
        );

        // A second attempt doesn't clear the failure.
        server.kv().put(put("k", "")).await.unwrap_err();
        assert!(server.http("/health").await.starts_with("HTTP/1.1 503"));

        let server = server.crash().await;
        assert!(
            server
                .http("/health")
                .await
                .ends_with(r#"{"health":"true","reason":""}"#)
        );
    }
}

/// Part of the member that runs out of disk space.
#[derive(Clone, Copy, Debug)]
enum Part {
    Log,
    Store,
}

impl Part {
    fn set_full(self, server: &TestMember, is_full: bool) {
        match self {
            Part::Log => server.log().set_full(is_full),
            Part::Store => server.disk().set_full(is_full),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_resume_after_a_full_disk_is_freed() {
    for part in [Part::Log, Part::Store] {
        let server = TestMember::start(&[]).await;
        server.put("ka", "before").await;

        part.set_full(&server, true);
        let mut kv = server.kv();
        let waiting = tokio::spawn(async move { kv.put(put("kb", "waited")).await });
        until_ready(&server, false).await;

        // New writes are rejected immediately, and reads continue.
        let begun = tokio::time::Instant::now();
        let refused = server.kv().put(put("kc", "refused")).await.unwrap_err();
        assert_eq!(
            refused.code(),
            Code::ResourceExhausted,
            "{part:?}: {refused:?}"
        );
        assert!(
            begun.elapsed() < Duration::from_millis(100),
            "{part:?}: {:?}",
            begun.elapsed()
        );
        assert_eq!(server.list("ka").await.count, 1);
        assert!(server.http("/livez").await.starts_with("HTTP/1.1 200"));

        part.set_full(&server, false);
        waiting
            .await
            .unwrap()
            .unwrap_or_else(|error| panic!("{part:?}: {error:?}"));
        until_ready(&server, true).await;
        assert_eq!(
            (
                server.put("kc", "after").await,
                server.list("k").await.count
            ),
            (4, 3),
            "{part:?}"
        );

        let server = server.crash().await;
        assert_eq!(
            (server.revision(), server.list("k").await.count),
            (4, 3),
            "{part:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn liveness_fails_after_a_minute_without_writes() {
    for (flags, stays_alive) in [
        (&[][..], false),
        (&["--read-only-after-disk-failure"][..], true),
    ] {
        for part in [Part::Log, Part::Store] {
            let server = TestMember::start(flags).await;
            part.set_full(&server, true);
            let timed_out = server.kv().put(put("a", "")).await.unwrap_err();
            assert_eq!(timed_out.message(), EtcdError::Timeout.text(), "{part:?}");
            assert!(server.http("/livez").await.starts_with("HTTP/1.1 200"));

            tokio::time::sleep(Duration::from_secs(60)).await;
            let alive = server.http("/livez").await;
            assert_eq!(
                alive.starts_with("HTTP/1.1 200"),
                stays_alive,
                "{part:?}: {alive}"
            );

            part.set_full(&server, false);
            until_ready(&server, true).await;
            assert!(server.http("/livez").await.starts_with("HTTP/1.1 200"));
            // The write that had timed out was accepted and is applied now.
            assert_eq!(server.list("a").await.count, 1);
        }
    }
}

/// A member that waits for disk space can be stopped.
#[tokio::test(start_paused = true)]
async fn a_member_without_disk_space_stops_in_time() {
    for part in [Part::Log, Part::Store] {
        let server = TestMember::start(&[]).await;
        part.set_full(&server, true);
        let mut kv = server.kv();
        let waiting = tokio::spawn(async move { kv.put(put("a", "")).await });
        until_ready(&server, false).await;
        let begun = tokio::time::Instant::now();
        server.stop().await;
        assert!(
            begun.elapsed() < Duration::from_secs(2),
            "{part:?}: {:?}",
            begun.elapsed()
        );
        waiting.await.unwrap().unwrap_err();
    }
}

async fn until_ready(server: &TestMember, is_ready: bool) {
    let due = tokio::time::Instant::now() + TIMEOUT;
    while server.http("/readyz").await.starts_with("HTTP/1.1 200") != is_ready {
        assert!(tokio::time::Instant::now() < due, "/readyz does not change");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Checks that all writes of a failed batch receive the error.
#[tokio::test(start_paused = true)]
async fn every_write_of_a_failed_batch_returns_an_error() {
    let server = TestMember::start(&[]).await;
    server.put("before", "").await;
    let kv = server.kv();
    server.log().fail_write(0, ErrorKind::Other);
    let writes = (0..200).map(|n| {
        let mut kv = kv.clone();
        async move { kv.put(put(&format!("{n}"), "")).await }
    });
    let responses = timeout(TIMEOUT, futures::future::join_all(writes))
        .await
        .unwrap();
    assert!(responses.iter().all(Result::is_err));
    let server = server.crash().await;
    assert_eq!(server.revision(), 2);
}

/// The disk fails while a compaction reclaims space. Its callers receive an error, and no data is lost.
#[tokio::test(start_paused = true)]
async fn a_failing_physical_compaction_returns_an_error() {
    let server = TestMember::start(&["--compaction-batch-limit=10"]).await;
    for n in 0..200 {
        server.put("k", format!("{n}")).await;
    }

    let now = server.revision();
    let mut kv = server.kv();
    let physical = tokio::spawn(async move {
        kv.compact(CompactionRequest {
            revision: now,
            physical: true,
        })
        .await
    });
    crate::harness::until(|| {
        server
            .node
            .view()
            .compacted()
            .is_some_and(|r| r.get() == now)
    })
    .await;

    server.disk().fail_next_write(Fault::Io);
    let error = timeout(Duration::from_secs(60), physical)
        .await
        .expect("waits for ever")
        .unwrap()
        .unwrap_err();
    assert!(error.message().contains("restart"), "{error:?}");

    let server = server.crash().await;
    assert_eq!(
        server.kv().range(get("k")).await.unwrap().into_inner().kvs[0].value,
        "199"
    );
    crate::harness::until(|| server.node.store().compaction_finished().get() == now).await;
}
