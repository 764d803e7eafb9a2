//! Lag of watchers, as reported by the Introspection service and the metrics.

use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::watchers_request::Order;
use stentor_proto::introspectionpb::{WatcherState, WatchersRequest, WatchersResponse};

use super::client::{from, key, with_prev_kv};
use super::raw::{Connection, RawWatch};
use super::writes::Writer;
use crate::harness::{TestMember, until};

async fn watchers(server: &TestMember, request: WatchersRequest) -> WatchersResponse {
    IntrospectionClient::new(server.channel())
        .watchers(request)
        .await
        .unwrap()
        .into_inner()
}

fn ids(response: &WatchersResponse) -> Vec<(i64, WatcherState)> {
    response
        .watchers
        .iter()
        .map(|watcher| (watcher.watch_id, watcher.state()))
        .collect()
}

/// Creates a stream for a client that has stopped reading, with pending events for watcher 0 (`a`) and none for watcher
/// 1 (`quiet`). Returns when both count as blocked, since reports match no events.
async fn stalled(server: &TestMember, connection: &mut Connection) -> RawWatch {
    let mut stalled = connection.watch().await;
    stalled.watch(with_prev_kv(key("a"))).await;
    stalled.watch(key("quiet")).await;
    let mut writer = Writer::new(server);
    for _ in 0..40 {
        writer.put("a", vec![b'v'; 20_000]).await;
    }

    // The changes aren't overdue yet, so the quiet watcher must not trigger an alert.
    let both_slow = "\netcd_debugging_mvcc_slow_watcher_total 2\n";
    assert!(!server.http("/metrics").await.contains(both_slow));
    until(|| server.metrics.text().contains(both_slow)).await;
    stalled
}

#[tokio::test(start_paused = true)]
async fn introspection_lists_the_slowest_watchers_first() {
    let server = TestMember::start(&[]).await;
    server.put("a", "first").await;
    let mut connection = Connection::open(&server, 16 << 10).await;
    let mut stalled = stalled(&server, &mut connection).await;
    let mut other = connection.watch().await;
    other.watch(from(0, key("b"))).await;
    tokio::time::advance(std::time::Duration::from_secs(5)).await;

    let all = watchers(&server, WatchersRequest::default()).await;
    let newest = server.revision();
    assert_eq!(all.header.unwrap().revision, newest);
    let totals = all.totals.unwrap();
    assert_eq!(
        (
            totals.streams,
            totals.synced,
            totals.unsynced,
            totals.blocked
        ),
        (2, 1, 0, 2)
    );
    assert_eq!((totals.matching, totals.compact_revision), (3, -1));
    assert_eq!(all.watchers.len(), 3);

    let slow = &all.watchers[0];
    assert_eq!((slow.watch_id, slow.state()), (0, WatcherState::Blocked));
    assert_eq!((&slow.key[..], &slow.range_end[..]), (&b"a"[..], &b""[..]));
    assert!(slow.prev_kv && !slow.progress_notify && !slow.fragment);
    assert!(
        slow.next_revision > 2 && slow.next_revision < newest,
        "{slow:?}"
    );
    assert_eq!(slow.lag_revisions, (newest + 1 - slow.next_revision) as u64);
    // The stream took two samples to count as blocked.
    assert!((7_000..8_000).contains(&slow.lag_ms), "{slow:?}");
    assert!(
        slow.events > 0 && slow.bytes > 20_000 * slow.events,
        "{slow:?}"
    );
    assert_eq!(totals.slowest_lag_revisions, slow.lag_revisions);

    let elsewhere = &all.watchers[2];
    assert_eq!(
        (elsewhere.state(), elsewhere.lag_ms, elsewhere.events),
        (WatcherState::Synced, 0, 0),
        "{elsewhere:?}"
    );

    let stream = all
        .streams
        .iter()
        .find(|stream| stream.id == slow.stream_id)
        .unwrap();
    assert_eq!((stream.watchers, stream.synced, stream.blocked), (2, 0, 2));
    assert!(
        !stream.peer.is_empty() && stream.events == slow.events,
        "{stream:?}"
    );

    // A request can filter the watchers, or ask for streams instead.
    let blocked = WatchersRequest {
        states: vec![WatcherState::Blocked as i32],
        ..Default::default()
    };
    assert_eq!(
        ids(&watchers(&server, blocked).await),
        [(0, WatcherState::Blocked), (1, WatcherState::Blocked)]
    );

    let prefix = WatchersRequest {
        key_prefix: "qu".into(),
        ..Default::default()
    };
    assert_eq!(
        ids(&watchers(&server, prefix).await),
        [(1, WatcherState::Blocked)]
    );

    let one = WatchersRequest {
        limit: 1,
        order: Order::LagTime as i32,
        ..Default::default()
    };
    assert_eq!(
        ids(&watchers(&server, one).await),
        [(0, WatcherState::Blocked)]
    );

    let streams_only = WatchersRequest {
        streams_only: true,
        ..Default::default()
    };
    let rows = watchers(&server, streams_only).await;
    assert!(rows.watchers.is_empty() && rows.streams.len() == 2);
    assert_eq!(rows.streams[0].id, slow.stream_id);

    // The client reads again and catches up.
    stalled
        .until(|ledger| ledger.watchers[&0].last() == newest)
        .await;
    let after = watchers(&server, WatchersRequest::default()).await;
    assert!(
        after
            .watchers
            .iter()
            .all(|watcher| watcher.state() == WatcherState::Synced && watcher.lag_ms == 0)
    );
    assert_eq!(after.totals.unwrap().slowest_lag_revisions, 0);
}

fn reports_slow_watchers(server: &TestMember, count: u64) -> bool {
    server
        .metrics
        .text()
        .contains(&format!("\nstentor_watch_slow_watchers {count}\n"))
}

async fn assert_metrics_have(server: &TestMember, expected: &str) {
    let text = server.http("/metrics").await;
    assert!(
        text.lines().any(|line| line == expected),
        "{expected} in {text}"
    );
}

#[tokio::test(start_paused = true)]
async fn metrics_report_slow_watchers() {
    let server = TestMember::start(&["--slow-watcher-time=3s"]).await;
    server.put("a", "first").await;
    let mut connection = Connection::open(&server, 16 << 10).await;
    let mut stalled = stalled(&server, &mut connection).await;

    for line in [
        "stentor_watch_streams 1",
        "stentor_watch_watchers{state=\"blocked\"} 2",
        "stentor_watch_watchers{state=\"synced\"} 0",
        "etcd_debugging_mvcc_slow_watcher_total 2",
        "etcd_debugging_mvcc_watcher_total 2",
    ] {
        assert_metrics_have(&server, line).await;
    }

    assert!(reports_slow_watchers(&server, 0));
    until(|| reports_slow_watchers(&server, 2)).await;
    let newest = server.revision();
    stalled
        .until(|ledger| ledger.watchers[&0].last() == newest)
        .await;
    until(|| reports_slow_watchers(&server, 0)).await;

    stalled.cancel(0);
    stalled
        .until(|ledger| ledger.watchers[&0].cancel.is_some())
        .await;
    for line in [
        "stentor_watch_canceled_total{reason=\"client\"} 1",
        "etcd_debugging_mvcc_events_total 40",
    ] {
        assert_metrics_have(&server, line).await;
    }
}
