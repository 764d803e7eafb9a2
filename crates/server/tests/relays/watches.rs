//! Watches that start before the copy's history.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::request_op::Request;

use super::{CLUSTER, Pair};
use crate::gateway::watch::{Events, compact_all, delete, first_position};
use crate::harness::TestMember;
use crate::watch::client::{SENT_BYTES, Watching, everything, from, history, key, metric, range};
use crate::watch::compaction::{assert_net_changes, lose_events};
use crate::watch::writes::{Writer, delete_of, put_of};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn some_key(random: &mut SmallRng) -> &'static str {
    KEYS[random.random_range(0..KEYS.len())]
}

/// Makes a random write, and returns the revision.
async fn write(writer: &mut Writer, random: &mut SmallRng) -> i64 {
    let value = random.random_range(0..1000).to_string();
    match random.random_range(0..10) {
        0..6 => writer.put(some_key(random), value).await,
        6..8 => writer.delete(some_key(random), "").await.0,
        _ => {
            let put = Request::RequestPut(put_of("c", value));
            writer
                .txn([put, Request::RequestDeleteRange(delete_of("d", "f"))])
                .await
        }
    }
}

fn some_watcher(random: &mut SmallRng, newest: i64) -> WatchCreateRequest {
    let request = match random.random_range(0..3) {
        0 => everything(),
        1 => key(some_key(random)),
        _ => range("b", "e"),
    };
    let filters = if random.random_bool(0.2) {
        vec![random.random_range(0..2)]
    } else {
        Vec::new()
    };
    let options = WatchCreateRequest {
        prev_kv: random.random(),
        fragment: random.random(),
        filters,
        ..request
    };
    from(random.random_range(1..newest + 3), options)
}

/// Creates a watcher, and reads until its confirmation, which events of other watchers may precede.
async fn create_amid_events(watching: &mut Watching, request: WatchCreateRequest) {
    let before = watching.ledger.watchers.len();
    watching.create(request);
    watching
        .until(|ledger| ledger.watchers.len() > before)
        .await;
}

/// Random writes, watchers and compactions of the copy. Every watcher must receive exactly the events of the source.
#[tokio::test(start_paused = true)]
async fn watchers_from_any_revision_receive_the_events_of_the_source() {
    let mut replayed = 0;
    let mut local = 0;
    let mut canceled = 0;

    for seed in 0..30 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let pair = Pair::start().await;
        let mut writer = Writer::new(&pair.source);
        let mut watching = Watching::open(pair.relay.channel()).await;

        let mut newest = 1;
        for _ in 0..80 {
            match random.random_range(0..10) {
                0..7 => newest = write(&mut writer, random).await,
                7 => {
                    let copied = pair.copy.revision();
                    if copied > pair.copy.oldest_readable_revision() {
                        pair.copy.compact(copied).await.unwrap();
                    }
                }
                8 if random.random_bool(0.3) => {
                    let id = watching
                        .ledger
                        .watchers
                        .iter()
                        .find(|(_, seen)| seen.cancel.is_none())
                        .map(|(id, _)| *id);
                    if let Some(id) = id {
                        watching.cancel(id);
                        watching
                            .until(|ledger| ledger.watchers[&id].cancel.is_some())
                            .await;
                        canceled += 1;
                    }
                }
                _ => {
                    let request = some_watcher(random, newest);
                    let is_replay =
                        request.start_revision <= pair.copy.oldest_readable_revision().get();
                    if is_replay {
                        replayed += 1;
                    } else {
                        local += 1;
                    }
                    create_amid_events(&mut watching, request).await;
                }
            }
        }

        // Without a watcher, a progress request has no response.
        create_amid_events(&mut watching, from(1, everything())).await;

        // These writes reach the start revision of every watcher.
        for _ in 0..5 {
            newest = writer.put("a", "end").await;
        }
        pair.caught_up().await;
        assert!(watching.settle().await >= newest, "seed {seed}");

        let all = history(&pair.source, 1).await;
        for (id, seen) in watching
            .ledger
            .watchers
            .iter()
            .filter(|(_, seen)| seen.cancel.is_none())
        {
            assert!(
                seen.events == seen.owed(&all),
                "seed {seed}: watcher {id} with {:?}",
                seen.request
            );
        }
        drop(watching);
        pair.stop().await;
    }

    assert!(
        replayed > 100 && local > 100 && canceled > 20,
        "{replayed} {local} {canceled}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_watcher_learns_that_the_source_has_compacted_its_start() {
    let pair = Pair::start().await;
    let mut writer = Writer::new(&pair.source);
    for n in 0..10 {
        writer.put("a", n.to_string()).await;
    }
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();
    writer.compact(8).await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching.watch(from(3, key("a"))).await;
    assert_eq!(watching.until_compacted(id).await, 8);
    let id = watching.watch(from(9, key("a"))).await;
    watching.until_revision(id, 11).await;
    assert_eq!(watching.revisions(id), [9, 10, 11]);
}

#[tokio::test(start_paused = true)]
async fn a_large_revision_is_replayed_in_fragments() {
    let pair = Pair::start().await;
    let mut writer = Writer::new(&pair.source);
    let puts = KEYS.map(|key| Request::RequestPut(put_of(key, vec![b'v'; 230_000])));
    writer.txn(puts.clone()).await;
    let written = writer.txn(puts).await;
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();

    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching
        .watch(WatchCreateRequest {
            fragment: true,
            prev_kv: true,
            ..from(written, everything())
        })
        .await;
    watching
        .until(|ledger| ledger.watchers[&id].events.len() == KEYS.len())
        .await;
    assert!(watching.ledger.fragments > 0);

    // The local service continues with the same watcher.
    let next = writer.put("a", "next").await;
    watching.until_revision(id, next).await;
    assert_eq!(
        watching.revisions(id),
        [&[written; 6][..], &[next]].concat()
    );
}

#[tokio::test(start_paused = true)]
async fn watchers_with_events_from_the_source_have_ordinary_ids() {
    let pair = Pair::start().await;
    let written = pair.source.put("a", "1").await;
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();

    pair.link.set(Mode::Down);
    let mut watching = Watching::open(pair.relay.channel()).await;
    let chosen = WatchCreateRequest {
        watch_id: 7,
        ..from(1, key("a"))
    };
    assert_eq!(watching.watch(from(1, key("a"))).await, 0);
    assert_eq!(watching.watch(chosen.clone()).await, 7);

    watching.create(chosen);
    let refusal = watching.response().await;
    assert!(refusal.cancel_reason.contains("duplicate watch ID"));

    pair.link.heal();
    watching.settle().await;
    assert_eq!(
        (watching.revisions(0), watching.revisions(7)),
        (vec![written], vec![written])
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_watcher_gets_events_from_the_source_after_the_copy_was_compacted() {
    let pair = Pair::start().await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching.watch(key("a")).await;
    let mut writer = Writer::new(&pair.source);

    // Write more than the connection and the recent commits in memory can hold.
    let mut written = Vec::new();
    while written.len() * 20_000
        < stentor_watch::engine::HubOptions::default().recent_bytes + (8 << 20)
    {
        written.push(writer.put("a", vec![b'v'; 20_000]).await);
    }
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();

    let sent_before = metric(&pair.source, SENT_BYTES);
    watching.settle().await;
    assert!(metric(&pair.source, SENT_BYTES) > sent_before + (1 << 20));

    written.push(writer.put("a", "local again").await);
    watching.events(1).await;
    assert_eq!(watching.revisions(id), written);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_watcher_resumes_without_the_source_if_the_copy_has_seen_its_whole_range() {
    let source = Pair::source().await;
    let mut writer = Writer::new(&source);
    writer.put("a/gone", "").await;
    let (listed, _) = writer.delete("a/gone", "").await;
    writer.compact(listed).await;
    let pair = Pair::relay_prefix(source, "a/", |client| client).await;
    let outside = writer.put("b", "").await;
    writer.bulk("a/busy", 3, 1).await;
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();
    let mut watching = Watching::open(pair.relay.channel()).await;

    pair.link.set(Mode::Down);
    let quiet = watching.watch(from(listed + 1, key("a/quiet"))).await;
    assert_eq!(watching.settle().await, pair.source.revision());
    pair.link.heal();

    // The copy has seen neither of these changes.
    for (revision, request) in [(listed, key("a/gone")), (outside, range("a/x", "c"))] {
        let id = watching.watch(from(revision, request)).await;
        assert_eq!(watching.events(1).await, [(id, revision)]);
    }
    let next = writer.put("a/quiet", "").await;
    assert_eq!(watching.events(1).await, [(quiet, next)]);
}

#[tokio::test(start_paused = true)]
async fn net_changes_from_before_the_copy_or_outside_of_it_come_from_the_source() {
    for prefix in ["", "other/"] {
        let source = Pair::source().await;
        let log = lose_events(&source).await;
        let pair = Pair::relay_prefix(source, prefix, |client| client).await;
        assert_net_changes(Watching::open(pair.relay.channel()).await, &log).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_copy_has_net_changes_although_the_source_cancels_like_etcd() {
    let source = TestMember::start(&[CLUSTER, "--watch-survives-compaction=false"]).await;
    let pair = Pair::relay(source, |client| client).await;
    let log = lose_events(&pair.source).await;
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();
    assert_net_changes(Watching::open(pair.relay.channel()).await, &log).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_over_http_moves_to_a_relay_with_its_position() {
    // The second relay doesn't copy the range.
    for prefix in ["", "l/"] {
        let source = Pair::source().await;
        let position = first_position(&source).await;
        delete(&source, "k/a").await;
        compact_all(&source).await;
        let pair = Pair::relay_prefix(source, prefix, |client| client).await;

        let mut events = Events::resume(&pair.relay, &position).await;
        events
            .expect(&["gap 2", "delete k/a", "checkpoint", "synced 4"])
            .await;
        pair.source.put("k/b", "").await;
        events.expect(&["put k/b", "synced 5"]).await;

        let mut new = Events::resume(&pair.relay, "").await;
        new.expect(&["reset no_position", "put k/b", "synced 5"])
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_lags_tells_a_follower_over_http_when_it_has_caught_up() {
    let pair = Pair::start().await;
    let position = first_position(&pair.relay).await;
    pair.is_copying.send_replace(false);
    pair.source.put("other", "").await;

    let mut events = Events::resume(&pair.relay, &position).await;
    events.expect(&["heartbeat"]).await;
    pair.is_copying.send_replace(true);
    events.expect(&["synced 3"]).await;
}
