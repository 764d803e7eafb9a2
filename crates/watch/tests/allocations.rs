//! Counts allocations: delivering an event to a further watcher must not allocate, and a hub must know its memory.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};
use stentor_watch::engine::{FillOutcome, Hub, HubOptions, Outbox, StreamOptions, WatchStream};

const WATCHERS: usize = 1_000;

/// An outbox that discards everything.
#[derive(Default)]
struct CountingOutbox {
    responses: usize,
}

impl Outbox for CountingOutbox {
    fn room(&self) -> usize {
        usize::MAX
    }

    fn begin(&mut self, _: usize) {
        self.responses += 1;
    }

    fn put(&mut self, _: &[u8]) {}
}

#[test]
fn delivery_does_not_allocate_per_watcher() {
    let [one, many] = [1, WATCHERS].map(allocations_of_an_event);
    assert!(
        many <= one + 8,
        "{many} allocations for {WATCHERS} watchers, {one} for one"
    );
}

/// Counts the allocations from the commit of an event to its delivery to all watchers.
fn allocations_of_an_event(watchers: usize) -> u64 {
    let (store, mut stream) = watched_store(watchers);
    let mut outbox = CountingOutbox::default();
    deliver(&mut stream, &mut outbox);
    let put = PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    };

    // Buffers that are reused reach their final size first.
    for _ in 0..10 {
        store.put(put.clone()).unwrap();
        deliver(&mut stream, &mut outbox);
    }

    store.put(put).unwrap();
    let before = outbox.responses;
    let info = allocation_counter::measure(|| deliver(&mut stream, &mut outbox));
    assert_eq!(outbox.responses - before, watchers);
    info.count_total
}

#[test]
fn an_idle_stream_keeps_nothing_of_its_last_response() {
    let (store, mut stream) = watched_store(1);
    let mut outbox = CountingOutbox::default();
    deliver(&mut stream, &mut outbox);

    let put = PutRequest {
        key: "k".into(),
        value: vec![0; 30_000].into(),
        ..Default::default()
    };
    store.put(put).unwrap();
    let info = allocation_counter::measure(|| deliver(&mut stream, &mut outbox));

    assert_eq!(outbox.responses, 2);
    assert!(info.bytes_current < 1_000, "{info:?}");
}

/// The limits of the caches mean nothing for memory that isn't counted.
#[test]
fn the_hub_counts_what_catching_up_leaves_in_memory() {
    let store = Arc::new(Store::open(MemoryEngine::default(), Default::default()).unwrap());
    let put = |key: String, value_bytes| {
        let put = PutRequest {
            key: key.into(),
            value: vec![0; value_bytes].into(),
            ..Default::default()
        };
        store.put(put).unwrap();
    };

    for _ in 0..1_000 {
        put("busy".into(), 10);
    }
    for n in 0..4_000 {
        put(format!("many/{n}/{}", "-".repeat(200)), 0);
    }
    let delete = DeleteRangeRequest {
        key: "many/".into(),
        range_end: "many0".into(),
        ..Default::default()
    };
    store.delete_range(delete).unwrap();
    let deletion = store.view().revision().get();

    let watch = |key: &str, range_end: &str, start_revision| WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        start_revision,
        ..Default::default()
    };
    let long_range = WatchCreateRequest {
        prev_kv: true,
        ..watch("busy", &format!("c{}", "-".repeat(50_000)), 1_000)
    };
    let previous_pairs = WatchCreateRequest {
        prev_kv: true,
        ..watch("many/1", "many/2", deletion)
    };
    for (what, request) in [
        ("a scan", watch("a", "z", 1)),
        ("a lookup", watch("busy", "", 1)),
        ("a long range", long_range),
        ("previous pairs", previous_pairs),
        ("an outline", watch("many/", "many0", deletion)),
    ] {
        let options = HubOptions {
            cache_bytes: 512 << 10,
            chunk_bytes: 256 << 10,
            ..HubOptions::default()
        };
        let hub = Hub::new(&store, options);
        let catch_up = |request| {
            let mut stream = WatchStream::open(&hub, StreamOptions::default());
            stream.create(request);
            deliver(&mut stream, &mut CountingOutbox::default());
        };

        // The tables of the hub stay allocated after the first stream.
        catch_up(WatchCreateRequest {
            start_revision: 0,
            ..request.clone()
        });
        let info = allocation_counter::measure(|| catch_up(request.clone()));

        let allocated = info.bytes_current as u64;
        let counted = hub.held_bytes();
        assert!(
            counted > 0 && allocated <= 2 * counted,
            "{what} leaves {allocated} bytes allocated, but {counted} are counted"
        );
    }
}

#[test]
fn a_hub_returns_the_memory_of_closed_streams() {
    let store = Arc::new(Store::open(MemoryEngine::default(), Default::default()).unwrap());
    let hub = Hub::new(&store, HubOptions::default());

    let info = allocation_counter::measure(|| {
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for n in 0..50 * WATCHERS {
            stream.create(WatchCreateRequest {
                key: n.to_string().into(),
                ..Default::default()
            });
        }
        deliver(&mut stream, &mut CountingOutbox::default());
    });

    assert!(info.bytes_current < info.bytes_max as i64 / 50, "{info:?}");
}

/// Returns an empty store, and a stream with this many watchers of the key `k`.
fn watched_store(watchers: usize) -> (Arc<Store>, WatchStream) {
    let store = Arc::new(Store::open(MemoryEngine::default(), Default::default()).unwrap());
    let hub = Hub::new(&store, Default::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for _ in 0..watchers {
        stream.create(WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        });
    }
    (store, stream)
}

fn deliver(stream: &mut WatchStream, outbox: &mut CountingOutbox) {
    loop {
        match stream.fill(outbox) {
            FillOutcome::Full | FillOutcome::More => {}
            FillOutcome::Read(read) => stream.read_done(read.run()),
            FillOutcome::Idle => return,
            FillOutcome::Broken(error) => panic!("{error}"),
        }
    }
}
