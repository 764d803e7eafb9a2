//! Tests of `follow`.

mod clusters;
mod migration;
mod resume;
mod rollback;
mod status;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stentor_client::{ErrorKind, Follow, KeyRange, Position, Prev, Update};
use stentor_harness::in_process::Setup;
use stentor_harness::settings;
use stentor_proto::etcdserverpb::RangeResponse;
use stentor_proto::mvccpb;

use crate::common::model::{self, Compacted};
use crate::harness::{TestServer, failed, fixture, soon, until};

const MINUTE: Duration = Duration::from_secs(60);
const RETENTION: &[&str] = &["--history-retention=24h"];
const LIKE_ETCD: &[&str] = &["--watch-survives-compaction=false"];

/// Returns the updates before the next mark that follows any, as `key=value`, `-key`, `gap`, `start` or the cause of a reset.
async fn until_mark(follow: &mut Follow) -> (Vec<String>, Position) {
    let mut seen = Vec::new();
    loop {
        match soon(follow.next()).await.unwrap().unwrap() {
            Update::Put(pair) => seen.push(format!(
                "{}={}",
                pair.key_str().unwrap(),
                pair.value_str().unwrap()
            )),
            Update::Delete(pair) => seen.push(format!("-{}", pair.key_str().unwrap())),
            Update::Gap(_) => seen.push("gap".into()),
            Update::Reset(reset) => seen.push(match reset.cause {
                Some(cause) => format!("{:?}", cause.kind()),
                None => "start".into(),
            }),
            Update::Synced(_) if seen.is_empty() => {}
            Update::Synced(position) => return (seen, position),
        }
    }
}

async fn next(follow: &mut Follow) -> String {
    until_mark(follow).await.0.join(" ")
}

/// Runs steps such as `a=1 -a compact`.
async fn play(server: &TestServer, steps: &str) {
    for step in steps.split_whitespace() {
        match (step.split_once('='), step.strip_prefix('-')) {
            (Some((key, value)), _) => drop(server.put(key, value).await),
            (None, Some(key)) => drop(server.delete(key).await),
            (None, None) => server.compact(server.delete("none").await).await,
        }
    }
}

fn numbered(count: usize) -> impl Iterator<Item = (String, &'static str)> {
    (0..count).map(|n| (format!("{n:05}"), "x"))
}

async fn run_model(flags: &'static [&'static str], compacted: Compacted) {
    let first = settings::seed(0);
    for seed in 0..settings::quick_or_full(4, 200) {
        model::run(
            &mut fixture(flags).await,
            first.wrapping_add(seed),
            compacted,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_program_that_crashes_converges_by_net_changes() {
    run_model(&[], Compacted::NetChanges).await;
}

#[tokio::test(start_paused = true)]
async fn a_program_that_crashes_converges_by_lists() {
    run_model(LIKE_ETCD, Compacted::Lost).await;
}

#[tokio::test(start_paused = true)]
async fn a_program_that_crashes_gets_every_event_of_retained_history() {
    run_model(RETENTION, Compacted::Retained).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_went_back_in_time_is_a_reset_if_that_is_evident() {
    // Both stores begin with `a=1`. What the subscriber has seen, what the other store has instead, and the next
    // updates.
    for (seen, instead, expected) in [
        ("b=1", "z=1 z=2", "HistoryReset a=1"),
        ("b=1", "b=2 z=1", "HistoryReset a=1 b=2"),
        ("-a", "z=1 z=2", "HistoryReset a=1"),
        ("b=1 c=1 -c", "z=1 z=2 z=3 z=4", "HistoryReset a=1"),
        // The present contradicts the compacted event.
        ("b=1", "b=2 c=1 z=1 compact", "HistoryReset a=1 b=2 c=1"),
        ("a=2", "z=1 z=2 compact", "HistoryReset a=1"),
        // The key is gone without a delete.
        ("b=1", "z=1 z=2 z=3 compact", "HistoryReset a=1"),
        (
            "b=1 c=1",
            "b=2 d=1 e=1 z=1 compact",
            "HistoryReset a=1 b=2 d=1 e=1",
        ),
        // The same history, in which the event can't be checked any more.
        ("b=1", "b=1 b=2 compact", "b=2"),
        ("b=1", "b=1 z=1 z=2 compact -b", "-b"),
        ("-a", "-a a=2 compact", "a=2"),
        ("-a", "-a compact b=1", "b=1"),
    ] {
        let old = TestServer::of_cluster(1).await;
        let new = TestServer::of_cluster(1).await;
        play(&old, "a=1").await;
        play(&new, &format!("a=1 {instead}")).await;

        let mut follow = old.client().follow(KeyRange::interval("a", "z"));
        assert_eq!(next(&mut follow).await, "start a=1");
        for step in seen.split(' ') {
            play(&old, step).await;
            assert_eq!(next(&mut follow).await, step);
        }

        old.network.disconnect();
        old.network.join(new.port());
        assert_eq!(
            next(&mut follow).await,
            expected,
            "{instead} instead of {seen}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_reflector_drops_the_keys_that_an_old_copy_of_the_store_lacks() {
    let old = TestServer::of_cluster(1).await;
    let new = TestServer::of_cluster(1).await;
    play(&old, "a=1 lost=1").await;
    play(&new, "a=1 b=1 c=1").await;
    let copy = old.client().reflect(KeyRange::all()).start();
    until(|| copy.status().out_of_sync.is_none()).await;
    old.network.disconnect();
    old.network.join(new.port());
    let pairs = soon(copy.wait_until(|pairs| pairs.contains_key("c")))
        .await
        .unwrap();
    assert_eq!(
        pairs.iter().map(|pair| pair.key()).collect::<Vec<_>>(),
        ["a", "b", "c"]
    );
}

#[tokio::test(start_paused = true)]
async fn without_net_changes_a_list_is_a_gap_unless_it_shows_another_history() {
    for (instead, expected) in [
        ("a=1 b=1 c=1 -a c=2 compact", "gap -a c=2"),
        ("a=1 d=1 c=1 -a c=2 compact", "HistoryReset c=2 d=1"),
    ] {
        let old = TestServer::of_cluster(1).await;
        let new = TestServer::new(Setup::new(LIKE_ETCD).with_seed(1).start().await);
        play(&old, "a=1 b=1 c=1").await;
        play(&new, instead).await;
        let mut follow = old.client().follow(KeyRange::all());
        until_mark(&mut follow).await;

        old.network.disconnect();
        old.network.join(new.port());
        assert_eq!(next(&mut follow).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_list_survives_outages_and_compaction_without_repeating_keys() {
    // More pages than are read ahead.
    const KEYS: usize = 20_000;
    let server = TestServer::start().await;
    server.client().put_all(numbered(KEYS)).await.unwrap();

    for (meanwhile, others) in [("z=1 -z", &[][..]), ("-00000 compact", &["-00000"])] {
        let mut follow = server.client().follow(KeyRange::all());
        assert!(matches!(follow.next().await, Some(Ok(Update::Reset(_)))));
        assert!(matches!(follow.next().await, Some(Ok(Update::Put(_)))));

        server.network.disconnect();
        play(&server, meanwhile).await;
        let outage = async {
            tokio::time::sleep(MINUTE).await;
            server.network.join(server.port());
        };
        let ((seen, _), ()) = tokio::join!(until_mark(&mut follow), outage);

        let (puts, rest): (Vec<_>, Vec<_>) =
            seen.into_iter().partition(|update| update.contains('='));
        assert!(
            puts.into_iter()
                .eq(numbered(KEYS).skip(1).map(|(key, _)| format!("{key}=x")))
        );
        assert_eq!(rest, others);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_spread_their_lists() {
    let server = TestServer::with_flags(LIKE_ETCD).await;
    let client = server.client();
    let saved = server.put("a", "1").await;
    play(&server, "a=2 a=2 a=3 compact").await;
    let begun = tokio::time::Instant::now();
    let tenths = (0..100).map(async |_| {
        assert_eq!(
            next(&mut client.follow(KeyRange::all()).resume(Position::from(saved))).await,
            "Compacted a=3"
        );
        begun.elapsed().as_millis() / 100
    });
    let tenths = BTreeSet::from_iter(futures_util::future::join_all(tenths).await);
    assert!(tenths.len() >= 9, "{tenths:?}");
}

#[tokio::test(start_paused = true)]
async fn subscribers_of_many_keys_spread_their_lists_further() {
    let server = TestServer::with_flags(LIKE_ETCD).await;
    let client = server.client();
    client.put_all(numbered(15_000)).await.unwrap();
    let mut follows = Vec::from_iter((0..10).map(|_| client.follow(KeyRange::all())));
    for follow in &mut follows {
        until_mark(follow).await;
    }

    server.network.disconnect();
    play(&server, "-00000 z=1 compact").await;
    server.network.join(server.port());

    let ends = follows.iter_mut().map(async |follow| {
        assert_eq!(next(follow).await, "gap -00000 z=1");
        tokio::time::Instant::now()
    });
    let mut ends = futures_util::future::join_all(ends).await;
    ends.sort();
    // If the delay didn't grow with the number of keys, all lists would begin within one second.
    let spread = ends[ends.len() - 1] - ends[0];
    assert!(spread > Duration::from_secs(1), "{spread:?}");
}

#[tokio::test(start_paused = true)]
async fn refusals_are_reported_and_lose_nothing() {
    let server = TestServer::start().await;
    let is_refused = Arc::new(AtomicBool::new(false));
    let refuses = is_refused.clone();
    let (route, _listener) =
        server.proxy(move |path| path.ends_with("/Range") && refuses.load(Ordering::Relaxed));

    play(&server, "a=1").await;
    let client = route.client();
    let mut follow = client.follow(KeyRange::all());
    assert_eq!(next(&mut follow).await, "start a=1");

    is_refused.store(true, Ordering::Relaxed);
    route.cut();
    failed(soon(follow.next()).await.unwrap(), ErrorKind::Other);

    let written = server.put("a", "2").await;
    is_refused.store(false, Ordering::Relaxed);
    let update = loop {
        if let Ok(update) = soon(follow.next()).await.unwrap() {
            break update;
        }
    };
    assert!(matches!(update, Update::Put(pair) if pair.mod_revision() == written));

    drop(follow);
    until(|| client.status().watchers == 0).await;
}

/// Deletes are found by comparing ordered keys, so such a list could remove keys that exist.
#[tokio::test(start_paused = true)]
async fn a_list_that_is_out_of_order_is_read_again() {
    let has_listed = AtomicBool::new(false);
    let client = resume::silent_member(1, move |request| {
        let keys = if request.count_only {
            &[][..]
        } else if has_listed.swap(true, Ordering::Relaxed) {
            &["a", "b"]
        } else {
            &["b", "a"]
        };
        let pair = |&key: &&'static str| mvccpb::KeyValue {
            key: key.into(),
            value: "1".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        };

        Ok(RangeResponse {
            kvs: keys.iter().map(pair).collect(),
            count: 2,
            ..RangeResponse::default()
        })
    });

    let mut follow = client.follow(KeyRange::all());
    assert_eq!(next(&mut follow).await, "start a=1 b=1");
    let error = follow.status().last_error.unwrap();
    assert_eq!(error.kind(), ErrorKind::Protocol);
}

#[tokio::test(start_paused = true)]
async fn a_change_comes_with_the_pair_that_it_replaced_if_that_was_requested() {
    let server = TestServer::start().await;
    play(&server, "a=1").await;
    let mut follow = server.client().follow(KeyRange::all()).prev_kv();
    assert_eq!(next(&mut follow).await, "start a=1");

    play(&server, "a=2").await;
    while !matches!(resume::first(&mut follow).await, Update::Put(_)) {}
    assert!(matches!(follow.prev(), Prev::Value(pair) if pair.value() == "1"));
}
