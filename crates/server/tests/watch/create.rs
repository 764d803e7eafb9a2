//! Creation of watchers.

use stentor_checks::ledger::NOBODY;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::client::{Watching, everything, from, key, range};
use super::writes::Writer;
use crate::harness::TestMember;

const NO_PUT: i32 = 0;
const NO_DELETE: i32 = 1;

fn with_id(watch_id: i64, request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        watch_id,
        ..request
    }
}

/// Checks that the next response refuses the request for this reason.
async fn refused(watching: &mut Watching, request: WatchCreateRequest, reason: &str) {
    watching.create(request);
    let response = watching.response().await;
    let expected = WatchResponse {
        header: response.header,
        watch_id: NOBODY,
        created: true,
        canceled: true,
        cancel_reason: reason.to_owned(),
        ..WatchResponse::default()
    };
    assert_eq!(response, expected);
}

/// Returns the keys for which a watcher with this request receives events, if all of `keys` are put.
async fn keys_seen(
    server: &TestMember,
    request: WatchCreateRequest,
    keys: &[&[u8]],
) -> Vec<Vec<u8>> {
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(request).await;
    let mut writer = Writer::new(server);
    for key in keys {
        writer.put(*key, "v").await;
    }
    watching.settle().await;
    watching
        .seen(id)
        .events
        .iter()
        .map(|event| event.kv.as_ref().unwrap().key.to_vec())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn ranges_are_single_keys_open_ended_or_half_open() {
    let server = TestMember::start(&[]).await;
    let keys: [&[u8]; 7] = [&[0], b"a", b"ab", b"b", b"c", &[0xff], &[0xff, 0xff]];

    for (request, seen) in [
        (key("a"), &keys[1..2]),
        (range("a", "c"), &keys[1..4]),
        (range("a", "b"), &keys[1..3]),
        (range("b", [0]), &keys[3..]),
        // An empty key stands for the smallest key.
        (key(""), &keys[..1]),
        (range("", [0]), &keys[..]),
        (range("", "b"), &keys[..3]),
        (key([0xff]), &keys[5..6]),
        (key([0xff, 0xff]), &keys[6..]),
        // A prefix of only 0xff bytes has no upper bound, so its range extends to the end.
        (range([0xff], [0]), &keys[5..]),
        (range([0xff], [0xff, 0xff]), &keys[5..6]),
        (range("a", "aa"), &keys[1..2]),
    ] {
        assert_eq!(
            keys_seen(&server, request.clone(), &keys).await,
            seen,
            "{request:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn watches_a_key_of_one_mebibyte() {
    let server = TestMember::start(&[]).await;
    let long = vec![b'k'; 1 << 20];
    let longer = [&long[..], b"k"].concat();
    let keys: [&[u8]; 3] = [&long, &longer, b"k"];
    assert_eq!(
        keys_seen(&server, key(long.clone()), &keys).await,
        [&long[..]]
    );
    assert_eq!(
        keys_seen(&server, range(long.clone(), [0]), &keys).await,
        [&long[..], &longer]
    );
    assert_eq!(
        keys_seen(&server, range("k", long.clone()), &keys).await,
        [b"k"]
    );
}

/// etcd 14296: a refusal carried the id 0, and clients closed the watcher that had it.
#[tokio::test(start_paused = true)]
async fn invalid_creates_are_refused_and_the_stream_continues() {
    const EMPTY: &str = "mvcc: watcher range is empty";
    const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";

    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    assert_eq!(watching.watch(with_id(7, key("a"))).await, 7);

    refused(&mut watching, range("b", "b"), EMPTY).await;
    refused(&mut watching, range("b", "a"), EMPTY).await;
    // These ranges only look empty: the first is a single key, and the second has all keys.
    watching.watch(range("b", "")).await;
    watching.watch(range("", [0])).await;

    let compacted = EtcdError::Compacted.text();
    for start in [-1, i64::MIN] {
        refused(&mut watching, from(start, key("a")), compacted).await;
    }
    refused(&mut watching, with_id(7, key("b")), DUPLICATE).await;

    // The revision is checked first, then the range, then the id.
    refused(
        &mut watching,
        with_id(7, from(-1, range("b", "a"))),
        compacted,
    )
    .await;
    refused(&mut watching, with_id(7, range("b", "a")), EMPTY).await;

    let revision = server.put("a", "v").await;
    watching.until_revision(7, revision).await;
}

#[tokio::test(start_paused = true)]
async fn a_start_of_zero_is_after_the_created_revision() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    let before = server.put("a", "old").await;
    let id = watching.watch(key("a")).await;
    assert_eq!(watching.seen(id).created_at, before);
    let after = server.put("a", "new").await;
    watching.settle().await;
    assert_eq!(watching.revisions(id), [after]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_can_start_at_the_next_revision() {
    let server = TestMember::start(&[]).await;
    let now = server.put("a", "old").await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(from(now + 1, key("a"))).await;
    assert_eq!(watching.seen(id).created_at, now);
    server.put("a", "next").await;
    server.put("a", "last").await;
    watching.settle().await;
    assert_eq!(watching.revisions(id), [now + 1, now + 2]);
}

#[tokio::test(start_paused = true)]
async fn a_future_start_waits_for_its_revision() {
    let server = TestMember::start(&[]).await;
    let now = server.put("a", "old").await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(from(now + 10, key("a"))).await;
    assert_eq!(watching.seen(id).created_at, now);
    for _ in 0..15 {
        server.put("a", "v").await;
    }
    watching.settle().await;
    let due: Vec<i64> = (now + 10..=now + 15).collect();
    assert_eq!(watching.revisions(id), due);
}

#[tokio::test(start_paused = true)]
async fn past_start_revisions_replay_history() {
    let server = TestMember::start(&[]).await;
    for _ in 0..5 {
        server.put("a", "v").await;
    }
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(from(3, key("a"))).await;
    server.put("a", "live").await;
    watching.settle().await;
    assert_eq!(watching.revisions(id), [3, 4, 5, 6, 7]);
}

#[tokio::test(start_paused = true)]
async fn watch_ids_increase_and_are_never_reused() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    assert_eq!(watching.watch(key("a")).await, 0);
    for chosen in [2, -5, i64::MAX, 3] {
        assert_eq!(watching.watch(with_id(chosen, key("a"))).await, chosen);
    }

    // Ids of active and cancelled watchers are skipped.
    assert_eq!(watching.watch(key("a")).await, 1);
    assert_eq!(watching.watch(key("a")).await, 4);
    for id in [4, 2, 0] {
        watching.cancel(id);
        assert!(watching.response().await.canceled);
    }
    assert_eq!(watching.watch(key("a")).await, 5);
    assert_eq!(watching.watch(key("a")).await, 6);

    // The server doesn't assign an id that a client has chosen before, even if that watcher was cancelled.
    assert_eq!(watching.watch(with_id(8, key("a"))).await, 8);
    watching.cancel(8);
    assert!(watching.response().await.canceled);
    assert_eq!(watching.watch(key("a")).await, 7);
    assert_eq!(watching.watch(key("a")).await, 9);

    // Clients may choose the id of a cancelled watcher again.
    assert_eq!(watching.watch(with_id(2, key("a"))).await, 2);

    let revision = server.put("a", "v").await;
    watching.settle().await;
    for (id, seen) in &watching.ledger.watchers {
        let live = ![4, 0, 8].contains(id);
        assert_eq!(
            seen.revisions(),
            if live { vec![revision] } else { vec![] },
            "watcher {id}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn filters_remove_only_their_kind_of_event() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    for filters in [
        vec![],
        vec![NO_PUT],
        vec![NO_DELETE],
        vec![NO_PUT, NO_DELETE],
        vec![99],
    ] {
        watching
            .watch(WatchCreateRequest {
                filters,
                ..key("a")
            })
            .await;
    }

    let mut writer = Writer::new(&server);
    for _ in 0..3 {
        writer.put("a", "v").await;
        writer.delete("a", "").await;
    }

    // Watchers without events receive progress notifications as well.
    assert_eq!(watching.settle().await, 7);
    let revisions: Vec<_> = (0..5).map(|id| watching.revisions(id)).collect();
    let all = vec![2, 3, 4, 5, 6, 7];
    assert_eq!(
        revisions,
        [all.clone(), vec![3, 5, 7], vec![2, 4, 6], vec![], all]
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_are_confirmed_in_order() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.create(key("a"));
    watching.create(key("b"));
    for id in 0..2 {
        let created = watching.response().await;
        assert_eq!((created.created, created.watch_id), (true, id));
    }
    let a = server.put("a", "v").await;
    let b = server.put("b", "v").await;
    watching.settle().await;
    assert_eq!(
        (watching.revisions(0), watching.revisions(1)),
        (vec![a], vec![b])
    );
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_creates_on_one_stream() {
    const CREATES: i64 = 10_000;

    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;

    for n in 0..CREATES {
        watching.create(key(format!("k{n:05}")));
    }
    for id in 0..CREATES {
        let created = watching.response().await;
        assert!(
            created.created && !created.canceled && created.watch_id == id,
            "{created:?}"
        );
    }

    let mut writer = Writer::new(&server);
    writer
        .fill((0..CREATES).map(|n| (format!("k{n:05}"), "v".into())))
        .await;
    watching.settle().await;
    assert!(
        watching
            .ledger
            .watchers
            .values()
            .all(|seen| seen.events.len() == 1)
    );
}

/// Writes concurrent with the creation are either below the created revision or delivered.
#[tokio::test(start_paused = true)]
async fn a_create_at_zero_during_heavy_writes_leaves_no_gap() {
    const ROUNDS: usize = 50;

    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;

    let writer = Writer::new(&server);
    let writes: Vec<_> = (0..4)
        .map(|name| {
            let mut writer = writer.clone();
            tokio::spawn(async move {
                for n in 0.. {
                    writer.put(format!("k{name}"), format!("{n}")).await;
                }
            })
        })
        .collect();

    let mut created_during_writes = 0;
    for _ in 0..ROUNDS {
        // The response to this request follows the events of the previous watcher.
        watching.create(everything());
        let id = watching.ledger.watchers.len() as i64;
        watching
            .until(|ledger| ledger.watchers.contains_key(&id))
            .await;

        let created_at = watching.seen(id).created_at;
        watching.until_revision(id, created_at + 5).await;
        let revisions = watching.revisions(id);
        assert!(
            revisions
                .iter()
                .copied()
                .eq(created_at + 1..=created_at + revisions.len() as i64),
            "{revisions:?}"
        );
        created_during_writes += i64::from(created_at > 1);
        watching.cancel(id);
    }

    for task in &writes {
        task.abort();
    }
    assert!(
        created_during_writes > 10,
        "the writes were not heavy: {created_during_writes}"
    );
}

/// Node's etcd3 and jetcd resume from that revision if their stream breaks before the next response.
#[tokio::test(start_paused = true)]
async fn libraries_that_resume_from_a_confirmation_get_no_revision_whose_events_they_lack() {
    let server = TestMember::start(&[]).await;
    for value in ["2", "3", "4", "5"] {
        server.put("k", value).await;
    }

    for (user_agent, revisions) in [
        ("grpc-node-js/1.14.0", [5, 2, 5, 5]),
        ("billing grpc-java-netty/1.74.0", [5, 2, 5, 5]),
        ("grpc-go/1.83.2", [5; 4]),
        ("grpc-python/1.86.1 grpc-c/50.0.0", [5; 4]),
    ] {
        for (start, expected) in [0, 3, 6, 9].into_iter().zip(revisions) {
            let opened = Watching::open_with(server.channel(), |request| {
                let metadata = request.metadata_mut();
                metadata.insert("user-agent", user_agent.parse().unwrap());
            });
            let mut watching = opened.await.unwrap();
            watching.create(from(start, key("k")));

            let created = watching.unchecked_response().await;
            assert!(created.created);
            let revision = created.header.unwrap().revision;
            assert_eq!(revision, expected, "{user_agent} from {start}");
        }
    }
}
