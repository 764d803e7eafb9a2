//! Cancelled watchers, and other ways in which watchers end.

use super::client::{STREAMS, WATCHERS, Watching, from, key, metric};
use super::raw::Connection;
use super::writes::Writer;
use super::{cancelled_watchers, has_events, last_revision};
use crate::harness::{TestMember, until};

const SMALL_WINDOW: u32 = 4 << 10;

#[tokio::test(start_paused = true)]
async fn cancel_returns_the_id_and_revision() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(key("a")).await;
    let revision = server.put("b", "v").await;
    watching.cancel(id);
    let response = watching.response().await;
    assert_eq!(
        (response.watch_id, response.canceled, response.created),
        (id, true, false)
    );
    assert_eq!(
        (response.compact_revision, response.cancel_reason.as_str()),
        (0, "")
    );
    assert_eq!(response.header.unwrap().revision, revision);
}

#[tokio::test(start_paused = true)]
async fn repeated_cancels_and_unknown_ids_are_ignored() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(key("a")).await;
    watching.cancel(id);
    watching.cancel(id);
    watching.cancel(77);
    watching.cancel(-1);
    watching.create(key("a"));
    assert!(watching.response().await.canceled);
    let next = watching.response().await;
    assert!(next.created && !next.canceled, "{next:?}");
    let revision = server.put("a", "v").await;
    watching.until_revision(next.watch_id, revision).await;
}

/// The ledger rejects events after the cancellation.
#[tokio::test(start_paused = true)]
async fn cancel_while_events_are_in_flight() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    let gone = watching.watch(key("a")).await;
    let stays = watching.watch(key("a")).await;
    let mut writer = Writer::new(&server);
    for n in 0..200 {
        writer.put("a", vec![b'v'; 5_000]).await;
        if n == 100 {
            watching.cancel(gone);
        }
    }
    watching.settle().await;
    assert!(watching.seen(gone).cancel.is_some() && watching.seen(gone).events.len() < 200);
    assert_eq!(watching.seen(stays).events.len(), 200);
}

#[tokio::test(start_paused = true)]
async fn cancel_while_unsynced() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("a", 240, 100_000).await;

    let mut connection = Connection::open(&server, SMALL_WINDOW).await;
    let mut watching = connection.watch().await;
    let gone = 0;
    let stays = 1;
    for _ in 0..2 {
        watching.create(from(1, key("a")));
    }
    watching.until(|ledger| has_events(ledger, gone)).await;

    watching.cancel(gone);
    watching
        .until(|ledger| last_revision(ledger, stays) == Some(newest))
        .await;

    let seen = &watching.ledger.watchers[&gone];
    assert!(
        seen.cancel.is_some() && seen.events.len() < 240,
        "{} events before the cancel",
        seen.events.len()
    );
}

/// An event matches a thousand watchers, and the full stream has delivered it to a few of them.
#[tokio::test(start_paused = true)]
async fn cancel_while_a_victim() {
    const WATCHERS: i64 = 1_000;

    let server = TestMember::start(&[]).await;
    let mut connection = Connection::open(&server, SMALL_WINDOW).await;
    let mut watching = connection.watch().await;
    for _ in 0..WATCHERS {
        watching.create(key("a"));
    }
    watching
        .until(|ledger| ledger.watchers.len() as i64 == WATCHERS)
        .await;

    let revision = server.put("a", vec![b'v'; 2_000]).await;
    for id in WATCHERS / 2..WATCHERS {
        watching.cancel(id);
    }
    watching
        .until(|ledger| cancelled_watchers(ledger) == WATCHERS / 2)
        .await;
    watching
        .until(|ledger| (0..WATCHERS / 2).all(|id| ledger.watchers[&id].last() == revision))
        .await;

    let without_events = watching
        .ledger
        .watchers
        .values()
        .filter(|seen| seen.events.is_empty())
        .count();
    assert!(
        without_events > 0,
        "no watcher was cancelled before its event"
    );
}

/// The connection remains open.
#[tokio::test(start_paused = true)]
async fn resetting_an_unsynced_stream_frees_everything() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("a", 240, 100_000).await;

    let mut connection = Connection::open(&server, SMALL_WINDOW).await;
    for _ in 0..20 {
        let mut watching = connection.watch().await;
        for _ in 0..10 {
            watching.create(from(1, key("a")));
        }
        watching.until(|ledger| has_events(ledger, 0)).await;
        assert!(watching.ledger.watchers[&0].last() < newest);
        watching.reset();
    }
    until(|| metric(&server, WATCHERS) == 0 && metric(&server, STREAMS) == 0).await;

    let mut watching = connection.watch().await;
    let id = watching.watch(key("a")).await;
    let revision = server.put("a", "v").await;
    watching
        .until(|ledger| ledger.watchers[&id].last() == revision)
        .await;
}

/// etcd 18879: one dead client with many watches kept new watchers from starting.
#[tokio::test(start_paused = true)]
async fn a_dropped_client_frees_its_ten_thousand_watchers() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("a", 1_000, 100).await;

    let mut streams = Vec::new();
    for _ in 0..10 {
        // These watchers use a separate connection each, since unread data of one would delay the others.
        let mut watching = Watching::open(server.channel()).await;
        for n in 0..1_000 {
            watching.create(from(n % 2, key("a")));
        }
        streams.push(watching);
    }
    for watching in &mut streams {
        watching
            .until(|ledger| ledger.watchers.len() == 1_000)
            .await;
    }

    drop(streams);
    let mut other = Watching::open(server.channel()).await;
    let id = other.watch(from(1, key("a"))).await;
    other.until_revision(id, newest).await;
    until(|| metric(&server, WATCHERS) == 1 && metric(&server, STREAMS) == 1).await;
}
