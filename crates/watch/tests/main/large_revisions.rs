//! Revisions that neither the store nor the hub keeps in memory.

use std::sync::Arc;

use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::{Options, Store};
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_watch::engine::{Hub, HubOptions, StreamOptions, WatchStream};

use crate::model::{Write, txn_of};
use crate::requests::{from, key, range};

const KEYS: usize = 5_000;
const MEMORY_BYTES: usize = 50_000;

fn little_memory() -> Options {
    let mut options = Options::default();
    options.tombstone_bytes = MEMORY_BYTES;
    options
}

/// Returns a store with all keys, put in one revision.
fn filled_store(options: Options) -> Arc<Store> {
    let store = Store::open(MemoryEngine::default(), options).unwrap();
    let puts: Vec<_> = (0..KEYS)
        .map(|n| Write::Put(format!("k{n:04}"), n.to_string()))
        .collect();
    store.write(|group| group.txn(&txn_of(&puts))).unwrap();
    Arc::new(store)
}

/// Returns the responses with events for a transaction that deletes all keys in three runs, and the memory of the hub.
fn responses(options: Options, hub_options: HubOptions) -> (Vec<WatchResponse>, u64) {
    let store = filled_store(options);
    let hub = Hub::new(&store, hub_options);
    let mut stream = WatchStream::open(&hub, StreamOptions::default());

    let watches = [
        range("k", "l"),
        WatchCreateRequest {
            prev_kv: true,
            ..range("k0990", "k3010")
        },
        WatchCreateRequest {
            filters: vec![1],
            ..range("a", "z")
        },
        key("k0000"),
        key("k2345"),
        key("k4999"),
        key("k2345x"),
        range("a", "k"),
        range("l", "\0"),
    ];
    for watch in &watches {
        stream.create(watch.clone());
    }
    let mut responses: Vec<_> = std::iter::from_fn(|| stream.next_response()).collect();

    let writes = [
        Write::Delete("k3".into(), "l".into()),
        Write::Put("m".into(), "v".into()),
        Write::Delete("k1".into(), "k3".into()),
        Write::Delete("k".into(), "k1".into()),
    ];
    let revision = store.txn(txn_of(&writes)).unwrap().header.unwrap().revision;
    for watch in watches {
        stream.create(from(revision, watch));
    }

    responses.extend(std::iter::from_fn(|| stream.next_response()));
    responses.retain(|response| !response.created);
    responses.sort_by_key(|response| response.watch_id);
    (responses, hub.held_bytes())
}

#[test]
fn watchers_get_the_same_events_from_little_memory() {
    let (expected, _) = responses(Options::default(), HubOptions::default());
    let counts: Vec<_> = expected
        .iter()
        .map(|response| response.events.len())
        .collect();
    assert_eq!(counts, [KEYS, 2_020, 1, 1, 1, 1, 1].repeat(2));

    let hub_options = HubOptions {
        cache_bytes: MEMORY_BYTES,
        chunk_bytes: 10_000,
        ..HubOptions::default()
    };
    let (found, held_bytes) = responses(little_memory(), hub_options);
    assert!(found == expected);
    assert!(held_bytes < MEMORY_BYTES as u64, "{held_bytes} bytes");
}

#[test]
fn compacting_a_large_delete_cancels_only_the_watchers_that_missed_it() {
    let store = filled_store(little_memory());
    let hub = Hub::new(&store, HubOptions::default());
    let [mut other, mut concerned] = ["other", "k2345"].map(|watched| {
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(key(watched));
        assert!(stream.next_response().unwrap().created);
        stream
    });

    store
        .txn(txn_of(&[Write::Delete("k".into(), "l".into())]))
        .unwrap();
    store
        .txn(txn_of(&[Write::Put("other".into(), "v".into())]))
        .unwrap();
    store.compact(store.view().revision()).unwrap();

    let response = other.next_response().unwrap();
    assert_eq!((response.canceled, response.events.len()), (false, 1));
    assert_eq!(
        concerned.next_response().unwrap().compact_revision,
        store.view().revision().get()
    );
}

#[test]
fn a_compaction_during_the_delivery_of_a_large_delete_cancels_nobody() {
    let store = filled_store(little_memory());
    let hub = Hub::new(&store, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for watched in ["k0001", "k0002", "k0003", "idle"] {
        stream.create(key(watched));
        assert!(stream.next_response().unwrap().created);
    }

    store
        .txn(txn_of(&[Write::Delete("k".into(), "l".into())]))
        .unwrap();
    assert_eq!(stream.next_response().unwrap().events.len(), 1);
    assert_eq!(hub.gauges().unsynced, 2);

    store
        .txn(txn_of(&[Write::Put("other".into(), "v".into())]))
        .unwrap();
    store.compact(store.view().revision()).unwrap();
    let events: Vec<_> = std::iter::from_fn(|| stream.next_response())
        .map(|r| r.events.len())
        .collect();
    assert_eq!((events, stream.len()), (vec![1, 1], 4));
}
