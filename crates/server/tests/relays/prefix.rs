//! Relays that copy only the keys with a prefix.

use std::time::Duration;

use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tokio::time::Instant;

use super::{CLUSTER, Pair, RELAY, SOURCE, member};
use crate::harness::auth::{log_in, set_up};
use crate::harness::{TestMember, get, put, until};
use crate::watch::client::{
    HISTORY_READS, STREAMS, WATCHERS, Watching, everything, from, key, metric, with_notes,
};

/// Starts a relay of the keys that begin with `b`, at revision 3.
async fn pair() -> Pair {
    let source = TestMember::start(&[CLUSTER, "--member-id=0xa1"]).await;
    source.put("b", "inside").await;
    source.put("a", "outside").await;
    Pair::relay_prefix(source, "b", |client| client).await
}

#[tokio::test(start_paused = true)]
async fn the_source_serves_reads_that_exceed_the_prefix() {
    let pair = pair().await;
    for (start, end, value, by) in [
        ("b", "", "inside", RELAY),
        ("b", "c", "inside", RELAY),
        ("b", "c\0", "inside", SOURCE),
        ("b", "\0", "inside", SOURCE),
        ("a", "", "outside", SOURCE),
        ("a", "c", "outside", SOURCE),
    ] {
        let read = pair
            .read(RangeRequest {
                range_end: end.into(),
                ..get(start)
            })
            .await;
        assert_eq!(read, (Some(value.to_owned()), by), "{start:?} to {end:?}");
    }
    assert_eq!(pair.copy.node().view().range(&get("a")).unwrap().count, 0);
}

#[tokio::test(start_paused = true)]
async fn changes_of_other_keys_advance_the_revision() {
    let pair = pair().await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching.watch(key("b")).await;

    let begun = Instant::now();
    for _ in 0..5 {
        let written = pair.source.put("a", "1").await;
        let read = pair.relay.kv().range(get("b")).await.unwrap();
        let header = read.into_inner().header;
        assert_eq!((header.unwrap().revision, member(header)), (written, RELAY));
        assert_eq!(watching.settle().await, written);

        let written = pair.source.put("b", "1").await;
        assert_eq!(watching.events(1).await, [(id, written)]);
    }

    assert!(
        begun.elapsed() < Duration::from_millis(100),
        "reads must not wait for a timer"
    );
    assert_eq!(
        metric(&pair.relay, HISTORY_READS),
        0,
        "recent commits must stay in memory"
    );
}

/// The source responds to no progress request on a stream with a watcher that starts after its newest revision.
#[tokio::test(start_paused = true)]
async fn a_forwarded_watcher_does_not_stall_the_copy() {
    let pair = pair().await;
    let written = pair.source.put("a", "1").await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    watching.watch(from(written + 1, key("a"))).await;
    until(|| metric(&pair.source, WATCHERS) == 2).await;
    assert_eq!(metric(&pair.source, STREAMS), 2);
    let header = pair
        .relay
        .kv()
        .range(get("b"))
        .await
        .unwrap()
        .into_inner()
        .header;
    assert_eq!((header.unwrap().revision, member(header)), (written, RELAY));
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_watcher_does_not_stall_a_watcher_that_is_catching_up() {
    let pair = pair().await;
    let written = pair.relay.put("b", "1").await;
    let newest = pair.relay.put("a", "1").await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();
    let mut forwarded = Watching::open(pair.relay.channel()).await;
    forwarded.watch(from(newest + 1, key("a"))).await;
    until(|| metric(&pair.source, WATCHERS) == 2).await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching.watch(from(written, key("b"))).await;
    watching.until_revision(id, written).await;
    assert_eq!(watching.settle().await, newest);
    assert_eq!(watching.revisions(id), [written]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_can_watch_keys_with_and_without_the_prefix() {
    let pair = pair().await;
    pair.source.put("a", "before").await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let inside = watching.watch(with_notes(key("b"))).await;
    let outside = watching.watch(with_notes(key("a"))).await;
    let all = watching.watch(with_notes(from(2, everything()))).await;

    for name in ["a", "b", "c"] {
        pair.relay.put(name, "1").await;
    }
    watching.until_revision(all, 7).await;
    watching.progress();
    watching
        .until(|ledger| ledger.watchers.values().all(|seen| seen.noted == 7))
        .await;

    assert_eq!(
        [inside, outside, all].map(|id| watching.revisions(id)),
        [vec![6], vec![5], (2..=7).collect()]
    );
}

#[tokio::test(start_paused = true)]
async fn a_relay_needs_permission_only_for_its_prefix() {
    let source = TestMember::start(&["--bcrypt-cost=4", CLUSTER]).await;
    set_up(source.channel()).await;
    let pair =
        Pair::relay_prefix(source, "b", |client| client.credentials("alice", "alice's")).await;
    let mut kv = KvClient::with_interceptor(
        pair.relay.channel(),
        log_in(pair.relay.channel(), "root").await,
    );
    for (name, is_local) in [("b", true), ("x", false)] {
        kv.put(put(name, "1")).await.unwrap();
        let response = kv.range(get(name)).await.unwrap().into_inner();
        assert_eq!(
            (response.count, member(response.header) == RELAY),
            (1, is_local)
        );
    }
}
