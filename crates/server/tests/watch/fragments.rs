//! Responses in fragments: no other response may come between the fragments of one response.

use bytes::Bytes;
use prost::Message as _;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchResponse};

use super::client::{Watching, from, key, range, with_notes, with_prev_kv};
use super::writes::{Writer, put_of};
use crate::harness::TestMember;

/// Size above which a response is split: 512 KiB more than the maximum size of a request.
const LIMIT: usize = (512 << 10) + 100_000;
const MAX_REQUEST: &str = "--max-request-bytes=100000";
/// Number of puts in a transaction that exceeds the limit only by its previous values and its number of events.
const PUTS: usize = 100;

fn fragmented(request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        fragment: true,
        ..request
    }
}

/// Starts a member, and returns it with the revision of a transaction of 100 puts. With previous values, its events
/// take more than a megabyte, although no request may be that large.
async fn with_large_revision() -> (TestMember, i64) {
    let server = TestMember::start(&[MAX_REQUEST]).await;
    let mut writer = Writer::new(&server);
    let value = Bytes::from(vec![b'v'; 20_000]);
    writer
        .fill((0..PUTS).map(|n| (format!("k{n:03}"), value.clone())))
        .await;
    let revision = large_revision(&mut writer).await;
    (server, revision)
}

/// Creates another such revision.
async fn large_revision(writer: &mut Writer) -> i64 {
    writer
        .txn((0..PUTS).map(|n| Request::RequestPut(put_of(format!("k{n:03}"), "new"))))
        .await
}

/// Reads responses until all events of this revision have arrived.
async fn to_the_end_of(
    watching: &mut Watching,
    id: i64,
    revision: i64,
    events: usize,
) -> Vec<WatchResponse> {
    let mut responses = Vec::new();
    loop {
        let response = watching.response().await;
        let of_it = response.watch_id == id;
        responses.push(response);
        let seen = watching.seen(id);
        if of_it && seen.revisions().iter().filter(|r| **r == revision).count() == events {
            return responses;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn large_revisions_are_fragmented_on_request() {
    let (server, revision) = with_large_revision().await;
    for start in [0, revision] {
        let mut watching = Watching::open(server.channel()).await;
        let plain = watching
            .watch(with_prev_kv(from(start, range("k", "l"))))
            .await;
        let mut in_fragments = Watching::open(server.channel()).await;
        let split = in_fragments
            .watch(fragmented(with_prev_kv(from(start, range("k", "l")))))
            .await;

        let due = if start == 0 {
            // Live events are tested in the same way. Their previous values are equally large.
            let value = Bytes::from(vec![b'v'; 20_000]);
            let mut writer = Writer::new(&server);
            let filled = writer
                .fill((0..PUTS).map(|n| (format!("k{n:03}"), value.clone())))
                .await;
            watching.until_revision(plain, filled).await;
            in_fragments.until_revision(split, filled).await;
            large_revision(&mut writer).await
        } else {
            revision
        };

        let whole = to_the_end_of(&mut watching, plain, due, PUTS).await;
        let whole = whole
            .iter()
            .filter(|response| !response.events.is_empty())
            .collect::<Vec<_>>();
        assert_eq!(whole.len(), 1, "in one response");
        assert!(whole[0].encoded_len() > LIMIT);

        let parts = to_the_end_of(&mut in_fragments, split, due, PUTS).await;
        assert!(parts.len() > 1);
        let (last, first) = parts.split_last().unwrap();
        assert!(first.iter().all(|part| part.fragment) && !last.fragment);
        for part in &parts {
            assert!(
                !part.events.is_empty() && part.encoded_len() < LIMIT,
                "{} bytes",
                part.encoded_len()
            );
            assert_eq!(part.header, last.header);
        }
    }
}

/// An event that exceeds the limit by itself is sent alone.
#[tokio::test(start_paused = true)]
async fn one_event_cannot_be_split() {
    let server = TestMember::start(&["--max-request-bytes=1000000"]).await;
    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(fragmented(with_prev_kv(key("a")))).await;
    let mut writer = Writer::new(&server);
    for _ in 0..2 {
        let revision = writer.put("a", vec![b'v'; 900_000]).await;
        watching.until_revision(id, revision).await;
    }
    assert_eq!(
        (watching.ledger.fragments, watching.seen(id).headers.len()),
        (0, 2)
    );
}

/// The ledger rejects other responses between two fragments.
#[tokio::test(start_paused = true)]
async fn fragments_are_not_interleaved() {
    const ROUNDS: usize = 6;
    const FLAGS: [&str; 2] = [MAX_REQUEST, "--watch-progress-notify-interval=100ms"];

    let server = TestMember::start(&FLAGS).await;
    let mut writer = Writer::new(&server);
    let value = Bytes::from(vec![b'v'; 20_000]);

    let mut watching = Watching::open(server.channel()).await;
    let split = watching
        .watch(fragmented(with_prev_kv(range("k", "l"))))
        .await;
    let replaying = watching
        .watch(fragmented(with_prev_kv(from(1, range("k", "l")))))
        .await;
    let one = watching.watch(with_notes(key("k050"))).await;
    let quiet = watching.watch(with_notes(key("quiet"))).await;

    for round in 0..ROUNDS {
        writer
            .fill((0..PUTS).map(|n| (format!("k{n:03}"), value.clone())))
            .await;
        large_revision(&mut writer).await;
        // The client hasn't read these events yet, and sends requests of every kind in the meantime.
        let created = watching.ledger.watchers.len() as i64;
        watching.create(fragmented(with_prev_kv(from(1, range("k", "l")))));
        watching.create(key("k050"));
        watching.create(range("b", "a"));
        watching.progress();
        if round % 2 == 1 {
            watching.cancel(created - 1);
        }

        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
        for _ in 0..10 {
            watching.response().await;
            watching.progress();
        }
        watching
            .until(|ledger| ledger.watchers.len() as i64 == created + 2)
            .await;
    }

    let newest = server.revision();
    watching
        .until(|ledger| {
            [split, replaying, one]
                .iter()
                .all(|id| ledger.watchers[id].last() == newest)
        })
        .await;
    assert_eq!(watching.settle().await, newest);
    assert!(
        watching.ledger.fragments > ROUNDS,
        "{} fragments",
        watching.ledger.fragments
    );
    assert!(watching.seen(quiet).noted == newest);

    let all = super::client::history(&server, 1).await;
    for (id, seen) in watching
        .ledger
        .watchers
        .iter()
        .filter(|(_, seen)| seen.cancel.is_none())
    {
        assert_eq!(seen.events.len(), seen.owed(&all).len(), "watcher {id}");
        assert!(seen.events == seen.owed(&all), "watcher {id}");
    }
}

fn puts_of_size(value_bytes: usize) -> impl Iterator<Item = Request> {
    (0..PUTS).map(move |n| {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        Request::RequestPut(PutRequest {
            key: format!("k{n:03}").into(),
            value,
            ..PutRequest::default()
        })
    })
}

/// This is the largest put that a client can make.
#[tokio::test(start_paused = true)]
async fn the_default_limit_is_two_mebibytes() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let mut watching = Watching::open(server.channel()).await;
    let id = watching
        .watch(fragmented(with_prev_kv(range("k", "l"))))
        .await;

    // A response just below the limit is sent as a whole, and one above it is split.
    let first = writer.txn(puts_of_size(15_000)).await;
    watching.until_revision(id, first).await;
    assert_eq!(watching.ledger.fragments, 0);

    let second = writer.txn(puts_of_size(15_000)).await;
    let parts = to_the_end_of(&mut watching, id, second, PUTS).await;
    assert!(parts.len() > 1, "it is above the limit");
    assert!(parts.iter().all(|part| part.encoded_len() < 2 << 20));
}
