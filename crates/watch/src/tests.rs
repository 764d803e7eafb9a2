//! Setup that the unit tests share.

use std::ops::Range;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::SmallRng;
use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};

use crate::engine::WatchStream;

pub(crate) fn at(revision: i64) -> Revision {
    Revision::new(revision).unwrap()
}

pub(crate) fn empty_store() -> Arc<Store> {
    Arc::new(Store::open(MemoryEngine::default(), Default::default()).unwrap())
}

/// Puts a key with a value of this size in bytes.
pub(crate) fn put_key(store: &Store, key: &str, bytes: usize) {
    store
        .put(PutRequest {
            key: key.to_owned().into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        })
        .unwrap();
}

pub(crate) fn delete_key(store: &Store, key: &str) {
    let request = DeleteRangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    store.delete_range(request).unwrap();
}

/// Creates a watcher, and reads its confirmation.
pub(crate) fn create_confirmed(stream: &mut WatchStream, request: WatchCreateRequest) {
    stream.create(request);
    assert!(stream.next_response().unwrap().created);
}

pub(crate) fn random_key(random: &mut SmallRng, len: Range<i32>, letters: Range<u8>) -> Vec<u8> {
    (0..random.random_range(len))
        .map(|_| random.random_range(letters.clone()))
        .collect()
}
