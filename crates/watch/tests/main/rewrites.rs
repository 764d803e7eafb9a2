//! A store that is replaced by one with another history.

use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{Error, Extension, LeaseId, Published, Responses, Store};
use stentor_proto::etcdserverpb::PutRequest;
use stentor_watch::engine::{Hub, HubOptions, StreamError, StreamOptions, WatchStream};

use crate::requests::{from, key};

/// Takes every replacement for another history.
#[derive(Clone)]
struct Unrelated;

impl Extension for Unrelated {
    fn load(_: &dyn Engine) -> Result<Unrelated, Error> {
        Ok(Unrelated)
    }

    fn has_lease(&self, _: LeaseId) -> bool {
        true
    }

    fn continues(_: &Published<Unrelated>, _: &Published<Unrelated>) -> bool {
        false
    }
}

fn open(disk: &Disk) -> Arc<Store<Unrelated>> {
    let engine = Arc::new(MemoryEngine::open(disk).unwrap());
    Arc::new(Store::open_with(engine, Default::default()).unwrap())
}

fn put_a(store: &Store<Unrelated>, value: &'static str, times: usize) {
    let put = PutRequest {
        key: "a".into(),
        value: value.into(),
        ..Default::default()
    };
    for _ in 0..times {
        let written = store.write(|group| {
            group.begin(0, Responses::Dropped);
            group.put(&put).map(drop)
        });
        written.unwrap();
    }
}

/// Replaces a store by one in which `a` was set to "new" this many times.
fn rewrite(store: &Store<Unrelated>, puts: usize) {
    let disk = Disk::new();
    let other = open(&disk);
    put_a(&other, "new", puts);
    other.flush().unwrap();
    drop(other);

    let engine = MemoryEngine::open(&disk).unwrap();
    store.replace(Arc::new(engine)).unwrap();
}

/// Opens a stream that watches `a` from its first change on.
fn watch_a(hub: &Arc<Hub>) -> WatchStream {
    let mut stream = WatchStream::open(hub, StreamOptions::default());
    stream.create(from(2, key("a")));
    stream
}

fn values(stream: &mut WatchStream) -> Vec<bytes::Bytes> {
    std::iter::from_fn(|| stream.next_response())
        .flat_map(|response| response.events)
        .map(|event| event.kv.unwrap().value)
        .collect()
}

#[test]
fn streams_end_and_new_ones_get_only_the_new_history() {
    // The new store is shorter, as long, or longer.
    for puts in 1..=3 {
        let store = open(&Disk::new());
        let hub = Hub::new(&store, HubOptions::default());
        put_a(&store, "lost", 2);
        let mut old = watch_a(&hub);
        assert_eq!(values(&mut old), ["lost", "lost"]);

        rewrite(&store, puts);
        put_a(&store, "new", 2);

        assert!(values(&mut old).is_empty());
        assert_eq!(old.error(), Some(StreamError::Rewritten));
        assert_eq!(values(&mut watch_a(&hub)), vec!["new"; puts + 2]);
    }
}
