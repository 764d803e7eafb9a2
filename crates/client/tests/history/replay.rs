use stentor_client::history::{Moment, Replay};
use stentor_client::{ErrorKind, KeyRange, Prev, Revision, WatchEvent};

use super::{MANY, MINUTE, numbered, retaining_server, text};
use crate::harness::{TestServer, failed, soon};

/// Returns the events up to a revision.
async fn events_until(replay: &mut Replay, last: Revision) -> Vec<WatchEvent> {
    let mut events: Vec<WatchEvent> = Vec::new();
    while events.last().is_none_or(|event| event.revision() < last) {
        events.extend(soon(replay.next()).await.unwrap().unwrap());
    }
    events
}

async fn texts_until(replay: &mut Replay, last: Revision) -> Vec<String> {
    events_until(replay, last).await.iter().map(|event| text(event.kv())).collect()
}

#[tokio::test(start_paused = true)]
async fn past_changes_are_followed_by_new_ones() {
    let server = retaining_server().await;
    let first = server.put("/ns/t", "1").await;
    tokio::time::advance(2 * MINUTE).await;
    server.put("/ns/t", "2").await;
    server.put("/ns/t-x", "outside").await;
    server.put("/ns/t/a", "3").await;
    let deleted = server.delete("/ns/t/a").await;
    server.compact(deleted).await;

    let history = server.client().namespaced("/ns").history();
    let mut replay = history.watch(KeyRange::segment("/t"), Moment::Ago(MINUTE)).prev_kv().await.unwrap();
    assert_eq!(replay.since().revision, first);
    let mut events = events_until(&mut replay, deleted).await;
    events.extend(events_until(&mut replay, server.put("/ns/t", "4").await).await);
    let describe = |event: &WatchEvent| match event.prev() {
        Prev::Value(prev) => format!("{:?} {} after {}", event.kind(), text(event.kv()), text(prev)),
        other => format!("{:?} {} {other:?}", event.kind(), text(event.kv())),
    };
    assert_eq!(
        events.iter().map(describe).collect::<Vec<_>>(),
        ["Put /t=2 after /t=1", "Put /t/a=3 Created", "Delete /t/a= after /t/a=3", "Put /t=4 after /t=2"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_revision_that_spans_pages_arrives_in_one_batch() {
    let server = TestServer::start().await;
    let client = server.client();
    let written = client.put_all(numbered(MANY, "x")).await.unwrap();
    client.delete_range(KeyRange::all()).await.unwrap();
    let mut replay = client.history().watch(KeyRange::all(), written).await.unwrap();
    let batch = soon(replay.next()).await.unwrap().unwrap();
    assert_eq!((batch.events().len(), batch.revision()), (MANY, written.next()));
}

#[tokio::test(start_paused = true)]
async fn a_compaction_before_the_watch_causes_no_gap() {
    let server = retaining_server().await;
    let client = server.client();
    let written = client.put_all(numbered(MANY, "x")).await.unwrap();
    let mut replay = client.history().watch(KeyRange::all(), Revision::FIRST).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < MANY - 200 {
        seen.extend(soon(replay.next()).await.unwrap().unwrap());
    }
    // The paused clock advances once the last page was read, and waits to be taken.
    tokio::time::sleep(MINUTE).await;
    server.put("a", "1").await;
    server.put("a", "2").await;
    let last = server.put("a", "3").await;
    server.compact(last).await;

    seen.extend(events_until(&mut replay, last).await);
    assert_eq!(seen[MANY - 1].revision(), written);
    let expected = numbered(MANY, "x").map(|(key, value)| format!("{key}={value}"));
    let expected: Vec<_> = expected.chain(["a=1", "a=2", "a=3"].map(String::from)).collect();
    assert_eq!(seen.iter().map(|event| text(event.kv())).collect::<Vec<_>>(), expected);
}

/// Starts a replay, and lets it miss changes that are then compacted. Returns it with the last revision.
async fn overtaken_by_compaction(server: &TestServer) -> (Replay, Revision) {
    let mut replay = server.client().history().watch(KeyRange::all(), Moment::Now).await.unwrap();
    for value in ["1", "2"] {
        assert_eq!(texts_until(&mut replay, server.put("a", value).await).await, [format!("a={value}")]);
    }
    server.network.disconnect();
    server.put("a", "3").await;
    server.delete("a").await;
    let last = server.put("a", "4").await;
    server.compact(last).await;
    server.network.join(server.port());
    (replay, last)
}

#[tokio::test(start_paused = true)]
async fn a_compacted_watch_continues_from_kept_history() {
    let server = retaining_server().await;
    let (mut replay, last) = overtaken_by_compaction(&server).await;
    assert_eq!(texts_until(&mut replay, last).await, ["a=3", "a=", "a=4"]);
    assert_eq!(texts_until(&mut replay, server.put("a", "5").await).await, ["a=5"]);
}

#[tokio::test(start_paused = true)]
async fn a_replay_ends_if_its_history_is_gone() {
    let server = TestServer::start().await;
    let (mut replay, _) = overtaken_by_compaction(&server).await;
    failed(soon(replay.next()).await.unwrap(), ErrorKind::OutsideHistory);
    assert!(replay.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_replay_outlasts_an_outage_between_pages() {
    let server = TestServer::start().await;
    let client = server.client();
    let written = client.put_all(numbered(MANY, "x")).await.unwrap();
    let mut replay = client.history().watch(KeyRange::all(), Revision::FIRST).await.unwrap();
    let first = soon(replay.next()).await.unwrap().unwrap();
    server.network.disconnect();
    assert!(tokio::time::timeout(MINUTE, replay.next()).await.is_err());
    server.network.join(server.port());
    assert_eq!(first.events().len() + events_until(&mut replay, written).await.len(), MANY);
}
