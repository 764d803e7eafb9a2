//! Progress notifications: their contents, and when they are sent.

use std::time::Duration;

use stentor_checks::ledger::NOBODY;
use stentor_proto::etcdserverpb::WatchResponse;
use tokio::time::{Instant, timeout};

use super::client::{Watching, everything, from, key, with_notes};
use super::writes::Writer;
use crate::harness::{TestMember, compact_at};

/// Period without any notification. In paused time it takes no real time.
const WHILE: Duration = Duration::from_secs(50);
/// Flag that disables periodic notifications.
const NO_TICKS: &str = "--watch-progress-notify-interval=100h";

/// Returns the watcher and the revision of a progress notification, which must contain nothing else.
fn notification(response: &WatchResponse) -> (i64, i64) {
    let revision = response.header.unwrap().revision;
    let bare = WatchResponse {
        header: response.header,
        watch_id: response.watch_id,
        ..WatchResponse::default()
    };
    assert_eq!(*response, bare);
    (response.watch_id, revision)
}

async fn silent(watching: &mut Watching) {
    let came = timeout(WHILE, watching.next()).await;
    assert!(came.is_err(), "{came:?}");
}

#[tokio::test(start_paused = true)]
async fn a_progress_request_gets_one_response_per_stream() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    for name in ["a", "b", "c"] {
        watching.watch(key(name)).await;
    }
    let revision = server.put("other", "v").await;
    watching.progress();
    assert_eq!(notification(&watching.response().await), (NOBODY, revision));
    assert!(
        watching
            .ledger
            .watchers
            .values()
            .all(|seen| seen.noted == revision)
    );
    silent(&mut watching).await;
}

#[tokio::test(start_paused = true)]
async fn without_watchers_there_is_no_progress_notification() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.progress();
    silent(&mut watching).await;
    let id = watching.watch(key("a")).await;
    watching.cancel(id);
    assert!(watching.response().await.canceled);
    watching.progress();
    silent(&mut watching).await;
}

/// This also applies if progress is requested repeatedly.
#[tokio::test(start_paused = true)]
async fn progress_requests_wait_for_unsynced_watchers() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let newest = Writer::new(&server).bulk("a", 240, 100_000).await;
    let mut watching = Watching::open(server.channel()).await;
    let live = watching.watch(key("b")).await;
    let behind = watching.watch(from(1, key("a"))).await;

    for _ in 0..5 {
        watching.progress();
    }
    let mut notifications = Vec::new();
    while notifications.is_empty() {
        let response = watching.response().await;
        if response.events.is_empty() {
            notifications.push(notification(&response));
        }
    }

    assert_eq!(notifications, [(NOBODY, newest)]);
    assert_eq!(
        (
            watching.seen(behind).events.len(),
            watching.seen(live).events.len()
        ),
        (240, 0)
    );
    silent(&mut watching).await;
}

/// etcd 20221: none below the start. What is owed is told by the very revision that reaches it.
#[tokio::test(start_paused = true)]
async fn progress_requests_wait_for_future_watchers() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    let now = server.put("a", "v").await;
    watching
        .watch(with_notes(from(now + 4, key("quiet"))))
        .await;
    watching.watch(key("quiet")).await;
    watching.progress();
    for revision in now + 1..now + 3 {
        assert_eq!(server.put("a", "v").await, revision);
        silent(&mut watching).await;
    }
    server.put("a", "v").await;
    assert_eq!(notification(&watching.response().await), (NOBODY, now + 3));
    silent(&mut watching).await;
}

/// etcd 15220: a progress notification overtook events. The ledger fails the test if one does.
#[tokio::test(start_paused = true)]
async fn progress_follows_the_events_it_covers() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    for _ in 0..50 {
        watching.watch(key("a")).await;
    }

    let mut writer = Writer::new(&server);
    let mut last = 0;
    for n in 0..200 {
        last = writer.put("a", format!("{n}")).await;
        watching.progress();
    }

    let mut notifications = 0;
    while watching.seen(0).noted < last {
        notifications += usize::from(watching.response().await.watch_id == NOBODY);
    }
    assert!(
        notifications > 0
            && watching
                .ledger
                .watchers
                .values()
                .all(|seen| seen.events.len() == 200)
    );
}

#[tokio::test(start_paused = true)]
async fn watchers_cancelled_by_compaction_do_not_delay_progress() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("a", 10, 10).await;
    writer.compact(newest).await;
    let mut watching = Watching::open(server.channel()).await;
    let live = watching.watch(key("b")).await;
    let gone = watching.watch(from(2, key("a"))).await;
    assert_eq!(watching.until_compacted(gone).await, newest);
    assert_eq!(watching.settle().await, newest);
    assert_eq!(watching.seen(live).noted, newest);
    // Only the cancelled watcher is left, which counts like no watcher.
    watching.cancel(live);
    assert!(watching.response().await.canceled);
    watching.progress();
    silent(&mut watching).await;
}

#[tokio::test(start_paused = true)]
async fn only_idle_watchers_receive_periodic_progress() {
    let server = TestMember::start(&["--watch-progress-notify-interval=10s"]).await;
    let mut watching = Watching::open(server.channel()).await;
    let quiet = watching.watch(with_notes(key("quiet"))).await;
    let busy = watching.watch(with_notes(key("busy"))).await;
    let future = watching.watch(with_notes(from(1_000, key("quiet")))).await;
    let mute = watching.watch(key("quiet")).await;

    let begun = Instant::now();
    let mut notifications = Vec::new();
    while begun.elapsed() < Duration::from_secs(120) {
        // The busy watcher gets one event between any two ticks.
        server.put("busy", "v").await;
        let until = Instant::now() + Duration::from_secs(5);
        while let Ok(response) = tokio::time::timeout_at(until, watching.next()).await {
            let response = response.unwrap();
            if response.events.is_empty() {
                notifications.push(notification(&response));
            }
        }
    }

    // Notifications arrive every 10 to 11 s, and contain the revision of the store.
    assert!(
        (10..=12).contains(&notifications.len()),
        "{notifications:?}"
    );
    assert!(
        notifications.iter().all(|(id, _)| *id == quiet),
        "{notifications:?}"
    );
    assert!(
        notifications.is_sorted_by(|a, b| a.1 < b.1),
        "{notifications:?}"
    );
    let notified = [busy, future, mute].map(|id| watching.seen(id).noted);
    assert_eq!(notified, [0, 0, 0]);
}

/// etcd 20262: what a quiet watcher would resume at was compacted away by others' writes.
#[tokio::test(start_paused = true)]
async fn compaction_sends_progress_to_idle_watchers() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    let quiet = watching.watch(with_notes(key("quiet"))).await;
    watching.watch(key("quiet")).await;

    let mut writer = Writer::new(&server);
    let newest = writer.bulk("busy", 50, 10).await;
    server.kv().compact(compact_at(newest - 5)).await.unwrap();

    let (id, revision) = notification(&watching.response().await);
    assert_eq!(id, quiet);
    assert!(revision >= newest - 5, "{revision}");

    // The watch can resume from this revision.
    let mut resumed = Watching::open(server.channel()).await;
    let id = resumed.watch(from(revision + 1, key("quiet"))).await;
    let live = server.put("quiet", "v").await;
    resumed.until_revision(id, live).await;
    assert_eq!(resumed.revisions(id), [live]);
}

/// The notifications concern the whole store. The client requests them and then stops writing.
#[tokio::test(start_paused = true)]
async fn progress_requests_are_served_under_load() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.watch(everything()).await;
    watching.watch(key("quiet")).await;

    let writers: Vec<_> = (0..8)
        .map(|name| {
            let mut writer = Writer::new(&server);
            tokio::spawn(async move {
                for n in 0.. {
                    writer.put(format!("k{name}"), format!("{n}")).await;
                }
            })
        })
        .collect();

    let mut longest_wait = 0;
    for _ in 0..50 {
        let asked_at = server.revision();
        watching.progress();
        loop {
            let response = watching.response().await;
            if response.events.is_empty() {
                let (id, revision) = notification(&response);
                assert!(
                    id == NOBODY && revision >= asked_at,
                    "{revision} after {asked_at}"
                );
                longest_wait = longest_wait.max(revision - asked_at);
                break;
            }
        }
    }

    for task in &writers {
        task.abort();
    }
    assert!(
        longest_wait < 2_000,
        "{longest_wait} writes were made before a response"
    );
}

/// Clients such as TiDB's PD use the request as a heartbeat.
#[tokio::test(start_paused = true)]
async fn a_watcher_at_the_next_revision_does_not_delay_progress() {
    let server = TestMember::start(&[]).await;
    let listed = server.put("a", "1").await;
    let mut watching = Watching::open(server.channel()).await;
    watching.watch(from(listed + 1, key("a"))).await;
    assert_eq!(watching.settle().await, listed);
}
