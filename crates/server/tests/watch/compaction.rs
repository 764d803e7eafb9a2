//! Watchers that resume below the compacted revision.

use stentor_checks::log::Log;

use super::client::{Watching, from, history, range, with_net_changes, with_prev_kv};
use super::writes::Writer;
use crate::harness::TestMember;

#[tokio::test(start_paused = true)]
async fn with_retained_history_a_watcher_misses_nothing_across_ten_compactions() {
    let server = TestMember::start(&["--history-retention=1h"]).await;
    let mut writer = Writer::new(&server);
    let mut all = Vec::new();
    for round in 0..10 {
        let first = writer.put("a/lasting", round.to_string()).await;
        writer.put("a/short", "v").await;
        writer.delete("a/short", "").await;
        let last = writer.put("b", "v").await;
        all.extend(history(&server, first).await);
        writer.compact(last).await;
    }

    let server = server.restart().await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching
        .watch(with_prev_kv(from(2, range("a/", "a0"))))
        .await;
    watching.settle().await;
    let seen = watching.seen(id);
    assert_eq!(seen.events.len(), 30);
    assert_eq!(seen.events, seen.owed(&all));

    // Clients learn the compacted revision in this way.
    let id = watching.watch(from(1, range("a/", "a0"))).await;
    assert_eq!(watching.until_compacted(id).await, 41);
}

/// Overwrites and deletes keys from `a` to before `d`, and compacts that. Returns the history.
pub(crate) async fn lose_events(server: &TestMember) -> Log {
    let mut writer = Writer::new(server);
    for key in ["a", "b", "c", "a"] {
        writer.put(key, "v").await;
    }
    writer.put("b", vec![b'v'; 100_000]).await;
    writer.delete("c", "").await;
    let last = writer.put("a", "after the gap").await;

    let mut log = Log::new();
    log.publish_events(&history(server, 1).await).unwrap();
    writer.compact(last).await;
    log.compactions.insert(last);
    log
}

/// Checks what watchers get after [`lose_events`].
pub(crate) async fn assert_net_changes(mut watching: Watching, log: &Log) {
    let ordinary = watching.watch(from(2, range("a", "d"))).await;
    assert_eq!(watching.until_compacted(ordinary).await, log.revision);

    let asking = watching
        .watch(with_net_changes(from(2, range("a", "d"))))
        .await;
    watching.until_revision(asking, log.revision).await;
    assert_eq!(watching.seen(asking).gaps[0].events.len(), 3);
    watching.ledger.check(log, true).unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_watcher_that_asks_gets_net_changes() {
    let server = TestMember::start(&[]).await;
    let log = lose_events(&server).await;
    assert_net_changes(Watching::open(server.channel()).await, &log).await;
}
