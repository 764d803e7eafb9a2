//! Counts allocations per event: delivering an event to a further watcher must not allocate.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use stentor_watch::engine::{FillOutcome, Hub, Outbox, StreamOptions, WatchStream};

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
    let store = Arc::new(Store::open(MemoryEngine::default(), Default::default()).unwrap());
    let hub = Hub::new(&store, Default::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for _ in 0..watchers {
        stream.create(WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        });
    }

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
