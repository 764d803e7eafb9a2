//! Tests of reflectors.

mod replaced;

use std::collections::BTreeMap;
use std::num::ParseIntError;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stentor_client::{ErrorKind, KeyRange, KeyValue, Reflector, Revision, Subscription};

use crate::common::reflector::{apply, contents, next_changes, pairs, shape, text};
use crate::harness::{Route, TestServer, failed, paused_runtime, refusing_server, soon, until};

#[tokio::test(start_paused = true)]
async fn reflector_reads_match_the_store() {
    let member = TestServer::of_cluster(1).await;
    let client = member.other_network().client();
    for key in ["/a", "/a/1", "/a/2", "/a-b"] {
        member.put(key, "1").await;
    }
    let copy = client.reflect(KeyRange::segment("/a")).start();
    assert_eq!(
        (copy.len(), copy.revision(), copy.is_empty()),
        (0, Revision::ZERO, true)
    );
    soon(copy.ready()).await.unwrap();
    assert_eq!(
        contents(&copy.snapshot()),
        pairs([("/a", "1"), ("/a/1", "1"), ("/a/2", "1")])
    );
    assert_eq!(copy.snapshot().revision(), copy.revision());
    assert!(copy.get("/a-b").is_none());

    // A client sees its own writes after waiting for them.
    let written = client.put("/a/1", "2").await.unwrap();
    soon(copy.wait_for(written)).await.unwrap();
    assert_eq!(
        copy.get("/a/1").map(|pair| text(&pair).1),
        Some("2".to_owned())
    );
    assert_eq!(copy.range("/a/1".."/a/2").len(), 1);
    assert_eq!(
        copy.prefix("/a/")
            .iter()
            .map(|pair| text(pair).0)
            .collect::<Vec<_>>(),
        ["/a/1", "/a/2"]
    );

    // This also works for writes outside of the range, which cause no event.
    let begun = tokio::time::Instant::now();
    let beside = client.put("/b", "1").await.unwrap();
    soon(copy.wait_for(beside)).await.unwrap();
    assert!(copy.revision() >= beside);
    assert!(
        begun.elapsed() < Duration::from_secs(5),
        "waited for a notification by the clock: {:?}",
        begun.elapsed()
    );

    let status = copy.status();
    assert_eq!((status.len, status.lists, status.ended), (3, 1, false));
    assert!(
        status.out_of_sync.is_none() && status.last_error.is_none(),
        "{status:?}"
    );
    assert!(format!("{copy:?}").contains("Reflector"));
}

#[tokio::test(start_paused = true)]
async fn a_replaced_store_is_merged_as_a_difference() {
    let old = TestServer::of_cluster(1).await;
    let new = TestServer::of_cluster(2).await;
    let network = old.other_network();
    for n in 0..10 {
        old.put("gone", &n.to_string()).await;
    }
    old.put("other", "1").await;
    new.put("other", "2").await;
    let newest = new.put("new", "1").await;

    let copy = network
        .builder()
        .accept_replaced_cluster()
        .build()
        .unwrap()
        .reflect(KeyRange::all())
        .start();
    soon(copy.ready()).await.unwrap();
    let (_, mut changes) = copy.subscribe();

    network.disconnect();
    network.join(new.port());
    let difference = next_changes(&mut changes).await;
    assert_eq!(shape(&difference), ["-gone", "+new", "+other"]);
    assert_eq!(copy.revision(), newest);
    assert_eq!(
        contents(&copy.snapshot()),
        pairs([("new", "1"), ("other", "2")])
    );
    assert_eq!(
        copy.status().last_error.unwrap().kind(),
        ErrorKind::HistoryReset
    );

    // Updates continue on the new server.
    let written = new.put("new", "2").await;
    let next = next_changes(&mut changes).await;
    assert_eq!(
        (shape(&next), copy.revision()),
        (vec!["+new".to_owned()], written)
    );
}

#[tokio::test(start_paused = true)]
async fn slow_subscribers_receive_a_difference_and_delay_nobody() {
    let member = TestServer::of_cluster(1).await;
    member.put("old", "1").await;
    let copy = member
        .other_network()
        .client()
        .reflect(KeyRange::all())
        .start();
    soon(copy.ready()).await.unwrap();
    let (snapshot, mut slow) = copy.subscribe();
    let (_, mut quick) = copy.subscribe();
    let mut has = contents(&snapshot);

    for n in 0..50 {
        let written = member.put(&format!("{:02}", n % 10), &n.to_string()).await;
        let next = next_changes(&mut quick).await;
        assert_eq!((copy.revision(), next.len()), (written, 1));
    }
    member.delete("old").await;
    next_changes(&mut quick).await;
    let written = member.put("00", "last").await;
    soon(copy.wait_for(written)).await.unwrap();

    let difference = next_changes(&mut slow).await;
    assert_eq!(difference.len(), 11);
    apply(&mut has, &difference);
    assert_eq!(has, contents(&copy.snapshot()));

    // Later changes are delivered individually again.
    member.put("00", "and on").await;
    assert_eq!(shape(&next_changes(&mut slow).await), ["+00"]);
}

/// Makes random writes, disconnects and compactions. Afterwards, the copy and the states of its subscribers must equal
/// the store.
#[tokio::test(start_paused = true)]
async fn the_reflector_converges_after_random_faults() {
    let mut lists = 0;
    let mut breaks = 0;
    for seed in 0..12_u64 {
        let mut random = seed;
        let mut below = |bound: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };

        let member = TestServer::of_cluster(1).await;
        let network = member.other_network();
        let copy = network.client().reflect(KeyRange::all()).start();

        let mut subscribers: Vec<(BTreeMap<String, String>, Subscription)> = Vec::new();
        let mut newest = member.put("first", "").await;
        let mut compacted = Revision::ZERO;
        for step in 0..150 {
            let key = format!("{:02}", below(15));
            match below(20) {
                0..10 => newest = member.put(&key, &step.to_string()).await,
                10..13 => newest = member.delete(&key).await,
                13 => {
                    if newest > compacted {
                        member.compact(newest).await;
                        compacted = newest;
                    }
                }
                14 => {
                    network.disconnect();
                    breaks += 1;
                }
                15..17 => network.join(member.port()),
                17 if subscribers.len() < 4 => {
                    let (snapshot, changes) = copy.subscribe();
                    subscribers.push((contents(&snapshot), changes));
                }
                _ if below(2) == 0 => {
                    network.join(member.port());
                    soon(copy.wait_for(newest)).await.unwrap();
                }
                _ => {
                    if let Some((has, changes)) = subscribers.first_mut() {
                        take_what_waits(has, changes).await;
                    }
                }
            }
        }

        network.join(member.port());
        soon(copy.wait_for(newest)).await.unwrap();
        let list = member
            .other_network()
            .client()
            .list(KeyRange::all())
            .await
            .unwrap();
        let now: BTreeMap<_, _> = list.into_iter().map(|pair| text(&pair)).collect();
        assert_eq!(contents(&copy.snapshot()), now, "seed {seed}");

        for (mut has, mut changes) in subscribers {
            take_what_waits(&mut has, &mut changes).await;
            assert_eq!(has, now, "seed {seed}");
        }
        lists += copy.status().lists;
    }

    assert!(lists > 12 && breaks > 0, "{lists} lists, {breaks} breaks");
}

/// Applies all available changes.
async fn take_what_waits(has: &mut BTreeMap<String, String>, changes: &mut Subscription) {
    while let Ok(changed) = tokio::time::timeout(Duration::ZERO, changes.changed()).await {
        apply(has, &changed.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_values_are_reported_and_replace_nothing() {
    let member = TestServer::of_cluster(1).await;
    member.put("a", "1").await;
    member.put("b", "nonsense").await;
    let copy = member
        .other_network()
        .client()
        .reflect(KeyRange::all())
        .decode(parse)
        .start();
    soon(copy.ready()).await.unwrap();

    assert_eq!(copy.get("a").map(|entry| **entry), Some(1));
    assert!(copy.get("b").is_none());
    assert_eq!((copy.len(), copy.status().invalid), (1, 1));
    assert_eq!(copy.invalid()[0].pair().key_str(), Some("b"));
    assert_eq!(
        copy.invalid()[0].to_string(),
        "invalid value of b: invalid digit found in string"
    );

    let (snapshot, mut changes) = copy.subscribe();
    assert_eq!((snapshot.len(), snapshot.invalid().len()), (1, 1));
    let mut next = async || {
        let values = soon(changes.changed()).await.unwrap().into_values();
        values
            .map(|entry| entry.map(|entry| **entry))
            .collect::<Vec<_>>()
    };

    member.put("b", "2").await;
    assert_eq!(next().await, [Some(2)]);
    soon(copy.wait_for(member.put("b", "nonsense again").await))
        .await
        .unwrap();
    assert_eq!(copy.invalid()[0].pair().value_str(), Some("nonsense again"));
    assert_eq!(copy.get("b").map(|entry| **entry), Some(2));
    assert_eq!((copy.len(), copy.status().invalid), (2, 1));

    member.delete("b").await;
    assert_eq!(next().await, [None]);
    soon(copy.wait_for(member.put("c", "new nonsense").await))
        .await
        .unwrap();
    assert!(copy.get("c").is_none());
    member.delete("c").await;
    member.put("a", "3").await;
    assert_eq!(next().await, [Some(3)]);
    assert!(copy.invalid().is_empty() && copy.status().invalid == 0);
}

fn parse(pair: &KeyValue) -> Result<u32, ParseIntError> {
    pair.value_str().unwrap_or_default().parse()
}

#[tokio::test(start_paused = true)]
async fn refusals_are_reported_and_retried() {
    let (denies, calls) = refusing_server("7", "etcdserver: permission denied");
    let member = TestServer::of_cluster(1).await;
    member.put("a", "1").await;
    let network = Route::to(denies.port());
    let copy = network.client().reflect(KeyRange::all()).start();

    for error in [
        soon(copy.ready()).await,
        soon(copy.wait_for(Revision::FIRST)).await,
    ] {
        assert_eq!(error.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    let status = copy.status();
    assert_eq!((status.ended, status.lists), (false, 0));
    assert_eq!(
        status.last_error.unwrap().kind(),
        ErrorKind::PermissionDenied
    );

    // During a quiet period the server is asked again with increasing intervals.
    let (_, mut changes) = copy.subscribe();
    let before = calls.load(Ordering::Relaxed);
    let refused = async { while changes.changed().await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(600), refused)
        .await
        .unwrap_err();
    let asked = calls.load(Ordering::Relaxed) - before;
    assert!(
        (20..200).contains(&asked),
        "asked {asked} times in ten minutes"
    );

    network.disconnect();
    network.join(member.port());
    until(|| copy.get("a").is_some()).await;
    soon(copy.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn permanent_errors_end_the_reflector() {
    let (unknown, _) = refusing_server("12", "unknown service");
    let member = TestServer::of_cluster(1).await;
    let copies: [(Reflector, ErrorKind); 2] = [
        (
            Route::to(unknown.port())
                .client()
                .reflect(KeyRange::all())
                .start(),
            ErrorKind::Unsupported,
        ),
        (
            member
                .other_network()
                .client()
                .reflect(KeyRange::interval("b", "a"))
                .start(),
            ErrorKind::InvalidArgument,
        ),
    ];

    for (copy, kind) in copies {
        let (_, mut changes) = copy.subscribe();
        assert_eq!(soon(copy.ready()).await.unwrap_err().kind(), kind);
        assert_eq!(soon(changes.changed()).await.unwrap_err().kind(), kind);
        assert!(copy.status().ended);
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_ends_its_reflectors() {
    let member = TestServer::of_cluster(1).await;
    let client = member.other_network().client();
    let copy = client.reflect(KeyRange::all()).start();
    until(|| copy.status().out_of_sync.is_none()).await;
    let (_, mut changes) = copy.subscribe();
    client.close().await.unwrap();
    assert_eq!(
        soon(changes.changed()).await.unwrap_err().kind(),
        ErrorKind::Closed
    );
    assert_eq!(
        soon(copy.wait_for(Revision::MAX)).await.unwrap_err().kind(),
        ErrorKind::Closed
    );
    assert!(!copy.status().is_ready(Duration::MAX));
    // The existing data remains readable.
    soon(copy.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_outage_counts_from_the_last_sign_of_life() {
    let member = TestServer::of_cluster(1).await;
    let copy = member.client().reflect(KeyRange::all()).start();
    assert!(!copy.status().is_ready(Duration::MAX));
    until(|| copy.status().is_ready(Duration::ZERO)).await;
    tokio::time::sleep(Duration::from_secs(100)).await;
    // The server hangs, and connections to it remain open.
    member.network.drop_responses(true);
    let silent_since = tokio::time::Instant::now();
    until(|| copy.status().out_of_sync.is_some()).await;
    let noticed_after = silent_since.elapsed();
    assert!(noticed_after > Duration::from_secs(4), "{noticed_after:?}");
    let out_of_sync = copy.status().out_of_sync.unwrap();
    // A ping every 10 s is the only sign of life.
    let expected = noticed_after..noticed_after + Duration::from_secs(10);
    assert!(
        expected.contains(&out_of_sync),
        "{out_of_sync:?} is not in {expected:?}"
    );

    let status = copy.status();
    assert!(status.is_ready(out_of_sync) && !status.is_ready(out_of_sync / 2));
}

#[tokio::test(start_paused = true)]
async fn the_status_says_why_a_reflector_is_not_ready() {
    let copy = Route::default().client().reflect(KeyRange::all()).start();
    tokio::time::timeout(Duration::from_secs(30), copy.ready())
        .await
        .unwrap_err();
    let error = copy.status().last_error.unwrap();
    assert!(error.to_string().contains("cannot reach"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_followed_key_keeps_its_last_good_value() {
    let member = TestServer::of_cluster(1).await;
    let client = member.other_network().client();
    let follow = client.latest("limit").decode(parse);

    member.put("limit", "1O").await;
    assert_eq!(
        follow.clone().await.unwrap_err().kind(),
        ErrorKind::InvalidValue
    );

    let mut limit = follow.clone().allow_invalid().await.unwrap();
    assert!(matches!(*limit.borrow(), Ok(None)));
    member.put("limit", "10").await;
    soon(limit.changed()).await.unwrap();
    assert_eq!(
        limit.borrow().clone().unwrap().map(|entry| *entry.value()),
        Some(10)
    );
    member.delete("limit").await;

    let mut limit = follow.await.unwrap();
    let mut next = async || {
        soon(limit.changed()).await.ok()?;
        Some(
            limit
                .borrow_and_update()
                .clone()
                .unwrap()
                .map(|entry| *entry.value()),
        )
    };

    member.put("limits", "1").await;
    member.put("limit", "1").await;
    assert_eq!(next().await, Some(Some(1)));
    member.put("limit", "nonsense").await;
    member.put("limit", "2").await;
    assert_eq!(next().await, Some(Some(2)), "an invalid value is no change");
    member.delete("limit").await;
    assert_eq!(next().await, Some(None));
    member.put("limit", "3").await;
    assert_eq!(next().await, Some(Some(3)));

    soon(client.close()).await.unwrap();
    assert_eq!(next().await, None);
    assert_eq!(
        limit.borrow().clone().unwrap().map(|entry| *entry.value()),
        Some(3)
    );
}

#[tokio::test(start_paused = true)]
async fn following_a_key_ends_with_the_last_receiver() {
    let member = TestServer::of_cluster(1).await;
    let client = member.client();
    let value = client.latest("a").await.unwrap();
    until(|| client.status().watchers == 1).await;
    let other = value.clone();
    drop(value);
    member.put("a", "1").await;
    until(|| matches!(*other.borrow(), Ok(Some(_)))).await;
    drop(other);
    until(|| client.status().watchers == 0).await;
}

/// The decoder is dropped with the task, which shows that the task has ended.
#[tokio::test(start_paused = true)]
async fn the_task_ends_with_the_last_handle() {
    let member = TestServer::of_cluster(1).await;
    let alive = Arc::new(());
    let watched = Arc::downgrade(&alive);
    let decode = move |_: &KeyValue| -> Result<Arc<()>, ParseIntError> { Ok(alive.clone()) };
    let copy = member
        .other_network()
        .client()
        .reflect(KeyRange::all())
        .decode(decode)
        .start();
    soon(copy.ready()).await.unwrap();
    let (_, mut changes) = copy.subscribe();
    drop(copy);
    // A subscription also keeps the task alive.
    member.put("a", "1").await;
    assert_eq!(soon(changes.changed()).await.unwrap().len(), 1);
    drop(changes);
    until(|| watched.upgrade().is_none()).await;
}

#[test]
fn waiting_ends_when_the_runtime_is_gone() {
    let first = paused_runtime();
    let (copy, outside) = first.block_on(async {
        let client = Route::default().client();
        (
            client.reflect(KeyRange::all()).start(),
            client.reflect(KeyRange::all()),
        )
    });

    drop(first);
    let outside = outside.start();
    paused_runtime().block_on(async {
        assert_eq!(
            soon(copy.ready()).await.unwrap_err().kind(),
            ErrorKind::Closed
        );
        assert_eq!(
            soon(outside.ready()).await.unwrap_err().kind(),
            ErrorKind::Closed
        );
    });
}

#[tokio::test(start_paused = true)]
async fn callers_can_wait_for_a_condition() {
    let member = TestServer::of_cluster(1).await;
    let copy = member.client().reflect(KeyRange::prefix("/a/")).start();

    // The condition may use the copy.
    let waiting = copy.wait_until(|pairs| pairs.len() == 2 && copy.get("/a/2").is_some());
    let writing = async {
        soon(copy.ready()).await.unwrap();
        for key in ["/a/1", "/b", "/a/2", "/a/3"] {
            let written = member.put(key, "1").await;
            soon(copy.wait_for(written)).await.unwrap();
        }
    };
    let (met, ()) = soon(async { tokio::join!(waiting, writing) }).await;
    assert_eq!(
        contents(&met.unwrap()),
        pairs([("/a/1", "1"), ("/a/2", "1")])
    );

    // A condition that already holds.
    assert_eq!(
        soon(copy.wait_until(|pairs| pairs.len() == 3))
            .await
            .unwrap()
            .len(),
        3
    );

    let client = member.client();
    let copy = client.reflect(KeyRange::all()).start();
    let (waited, closed) =
        soon(async { tokio::join!(copy.wait_until(|_| false), client.close()) }).await;
    closed.unwrap();
    failed(waited, ErrorKind::Closed);
}
