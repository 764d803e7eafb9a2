//! Setup that the unit tests share.

use std::sync::Arc;

use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_proto::etcdserverpb::PutRequest;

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
