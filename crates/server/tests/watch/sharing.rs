//! Tests of watches that share their connection with other calls, or their stream with other watchers.

use std::cell::Cell;

use tokio::io::{AsyncRead, AsyncWrite};

use super::client::{HISTORY_READS, Watching, from, key, metric, with_prev_kv};
use super::raw::{Connection, RawWatch, SEND_BUFFER, framed};
use super::writes::{BEYOND_MEMORY, Writer};
use crate::harness::{TestMember, prefixed};

/// Writes, and waits for the event of each write. `carried` counts the other bytes that the connection has transferred.
/// Returns the maximum number of these bytes between a write and its event. At least `apart` other bytes are
/// transferred per write.
async fn most_between(
    writer: &mut Writer,
    watching: &mut RawWatch,
    events: usize,
    (carried, apart): (&Cell<usize>, usize),
) -> usize {
    let id = watching.watch(key("a")).await;
    let mut most = 0;
    for n in 1..=events {
        // The write must happen while other bytes are being transferred, not before the first one.
        while carried.get() < n * apart {
            tokio::task::yield_now().await;
        }
        let before = carried.get();
        writer.put("a", "v").await;
        watching
            .until(|ledger| ledger.watchers[&id].events.len() == n)
            .await;
        most = most.max(carried.get() - before);
    }
    most
}

/// Checks that only data of large lists that is already in flight can arrive between a write and its event.
async fn large_lists_do_not_hold_up_events(
    server: &TestMember,
    pipe: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    const LISTS: usize = 4;
    const WINDOW: u32 = 1 << 20;
    const EVENTS: usize = 30;

    let mut writer = Writer::new(server);
    let value = bytes::Bytes::from(vec![b'v'; 50_000]);
    writer
        .fill((0..200).map(|n| (format!("large{n:03}"), value.clone())))
        .await;
    let mut connection = Connection::over(pipe, WINDOW).await;
    let mut watching = connection.watch().await;

    // Numbers of received bytes of lists, and of completed lists.
    let listed = Cell::new(0);
    let ended = Cell::new(0);
    let mut calls = Vec::new();
    for _ in 0..LISTS * EVENTS {
        calls.push(connection.call("/etcdserverpb.KV/Range").await);
    }
    let calls = std::cell::RefCell::new(calls);
    let list = async || {
        loop {
            let Some((mut request, response)) = calls.borrow_mut().pop() else {
                return;
            };
            request.send_data(framed(&prefixed("large")), true).unwrap();
            let mut body = response.await.unwrap().into_body();
            while let Some(data) = body.data().await {
                let data = data.unwrap();
                listed.set(listed.get() + data.len());
                body.flow_control().release_capacity(data.len()).unwrap();
            }
            ended.set(ended.get() + 1);
        }
    };

    let lists = async { tokio::join!(list(), list(), list(), list()) };
    let most = tokio::select! {
        most = most_between(&mut writer, &mut watching, EVENTS, (&listed, 4 << 20)) => most,
        _ = lists => panic!("the lists ended before the events had come"),
    };

    assert!(ended.get() > 2 * LISTS, "{} lists", ended.get());
    // This is the maximum amount of data in flight for each list, which has 10 MB in total.
    let bound = LISTS * (WINDOW as usize + SEND_BUFFER);
    assert!(
        most <= bound,
        "{most} bytes of lists came between a write and its event"
    );
}

/// etcd 15402: large responses starved the watch streams of their connection.
#[tokio::test(start_paused = true)]
async fn etcd_15402_large_lists_in_a_loop_do_not_hold_up_events() {
    let server = TestMember::start(&[]).await;
    large_lists_do_not_hold_up_events(&server, server.pipe()).await;
}

/// The bug only occurred with TLS.
#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn etcd_15402_large_lists_over_tls_do_not_hold_up_events() {
    let server = TestMember::start(&[]).await;
    large_lists_do_not_hold_up_events(&server, crate::tls::encrypted_pipe(&server).await).await;
}

/// A replay must not delay events either, even if its client reads as fast as possible.
#[tokio::test(start_paused = true)]
async fn a_replay_of_50_mb_does_not_hold_up_the_events_of_another_stream() {
    const WINDOW: u32 = 256 << 10;
    const EVENTS: usize = 20;

    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("bulk", 1_000, 50_000).await;

    let mut connection = Connection::over(server.pipe(), WINDOW).await;
    let mut live = connection.watch().await;
    let mut replay = connection.watch().await;
    let bulk = replay.watch(from(1, key("bulk"))).await;

    let replayed = Cell::new(0);
    let replaying = async {
        while replay.ledger.watchers[&bulk].last() < newest {
            replay.response().await;
            replayed.set(replay.taken);
        }
    };
    let most = tokio::select! {
        most = most_between(&mut writer, &mut live, EVENTS, (&replayed, 2 << 20)) => most,
        () = replaying => panic!("the replay ended before the events had come"),
    };

    // Data in flight when the write begins, and data sent while it is processed.
    let bound = 4 * WINDOW as usize;
    assert!(
        most <= bound,
        "{most} bytes of the replay came between a write and its event"
    );

    replay
        .until(|ledger| ledger.watchers[&bulk].events.len() == 1_000)
        .await;
}

/// etcd 17529: events were lost, or minutes late. Each write's events are there before the next one's, and
/// no write waits for them.
#[tokio::test(start_paused = true)]
async fn etcd_17529_hundreds_of_watchers_with_prev_kv_on_one_stream_lose_nothing() {
    const WATCHERS: i64 = 500;
    const PUTS: usize = 1_000;
    const EACH: usize = 20;

    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    // There are twenty watchers for each key.
    let keys = WATCHERS as usize / EACH;
    for n in 0..WATCHERS as usize {
        watching.create(with_prev_kv(key(format!("k{}", n % keys))));
    }
    watching
        .until(|ledger| ledger.watchers.len() as i64 == WATCHERS)
        .await;

    let mut writer = Writer::new(&server);
    for n in 0..PUTS {
        let revision = writer
            .put(format!("k{}", n % keys), vec![b'v'; 4_096])
            .await;
        // Half of the events are left unread for a while.
        if n % 50 == 49 {
            for id in (0..WATCHERS).filter(|id| *id as usize % keys == n % keys) {
                watching.until_revision(id, revision).await;
            }
        }
    }

    assert_eq!(watching.settle().await, server.revision());
    let all = super::client::history(&server, 1).await;
    for seen in watching.ledger.watchers.values() {
        assert_eq!(seen.events.len(), PUTS / keys);
        assert!(seen.events == seen.owed(&all));
    }
}

/// etcd 22264: catching up re-scanned history on each pass, under the writers' lock. Here a write's response is
/// never behind more than one bounded read of history.
#[tokio::test(start_paused = true)]
async fn etcd_22264_writes_go_on_beside_many_that_catch_up() {
    const STREAMS: usize = 20;

    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let (values, bytes) = BEYOND_MEMORY;
    let newest = writer.bulk("a", values, bytes).await;

    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let mut watching = Watching::open(server.channel()).await;
        watching.create(from(1, key("a")));
        streams.push(watching);
    }

    let caught_up = Cell::new(0);
    let replays = streams.iter_mut().map(async |watching| {
        watching.until_revision(0, newest).await;
        assert!(watching.seen(0).events.len() >= values);
        caught_up.set(caught_up.get() + 1);
    });
    let replays = futures::future::join_all(replays);

    let writes = async {
        let mut writes = 0;
        let mut early_writes = 0;
        while caught_up.get() < STREAMS {
            writer.put("b", "v").await;
            writes += 1;
            early_writes += usize::from(caught_up.get() == 0);
        }
        (writes, early_writes)
    };

    let (_, (writes, early_writes)) = tokio::join!(replays, writes);
    assert!(
        early_writes >= 5 && writes > early_writes,
        "only {early_writes} of {writes} writes were acknowledged during the replays"
    );
    assert!(metric(&server, HISTORY_READS) > 0);
}

/// Streams and connections are independent: each receives the events that it watches, in order.
#[tokio::test(start_paused = true)]
async fn a_hundred_streams_on_one_connection() {
    const STREAMS: usize = 100;

    let server = TestMember::start(&[]).await;
    let channel = server.channel();
    let mut streams = Vec::new();
    for n in 0..STREAMS {
        let mut watching = Watching::open(channel.clone()).await;
        // Watch ids are specific to a stream, so each stream starts at 0.
        assert_eq!(watching.watch(key(format!("k{}", n % 10))).await, 0);
        streams.push(watching);
    }

    let mut writer = Writer::new(&server);
    for n in 0..50 {
        writer.put(format!("k{}", n % 10), "v").await;
    }

    for (n, watching) in streams.iter_mut().enumerate() {
        watching.settle().await;
        let due: Vec<i64> = (0..5)
            .map(|round| 2 + (n % 10) as i64 + 10 * round)
            .collect();
        assert_eq!(watching.revisions(0), due);
    }
}
