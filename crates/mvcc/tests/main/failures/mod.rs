//! Disks that are full, fail, or return corrupt data.

mod concurrent;
mod damage;
#[cfg(feature = "rocksdb")]
mod directory;
#[cfg(feature = "rocksdb")]
mod files;
mod reads;
#[cfg(feature = "rocksdb")]
mod salvage;
mod writes;

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{Error, Extension, Options, Store};
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};

/// Disables the cache of pairs.
fn options() -> Options {
    let mut options = Options::default();
    options.cache_bytes = 0;
    options
}

/// Opens a store on a simulated disk.
fn open(disk: &Disk) -> Result<Store, Error> {
    Store::open(MemoryEngine::open(disk).unwrap(), options())
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

fn everything() -> RangeRequest {
    RangeRequest {
        key: b"\0"[..].into(),
        range_end: b"\0"[..].into(),
        ..RangeRequest::default()
    }
}

/// Returns all pairs as `key=value` in one line.
fn content(store: &Store<impl Extension>) -> String {
    let found = store.view().range(&everything()).unwrap();
    assert_eq!(found.count, found.kvs.len() as i64);
    let pair = |p: &stentor_proto::mvccpb::KeyValue| {
        format!(
            "{}={}",
            p.key.escape_ascii(),
            String::from_utf8_lossy(&p.value)
        )
    };
    found.kvs.iter().map(pair).collect::<Vec<_>>().join(" ")
}
