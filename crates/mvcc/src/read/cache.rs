//! The cache of key-value pairs. An entry is usually admitted when it is read for the second time, and leaves when it hasn't been
//! read for a whole period.
//!
//! It has single records, and for lists the encoded pairs of whole leaves of the key index. A pair is identified by the
//! change that wrote it, so nothing has to be invalidated: a reader takes the pairs that it finds at its revision.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwap;
use quick_cache::Weighter;

use super::pairs::EncodedPairs;
use crate::key_index::LeafId;
use crate::{ChangeId, Record};

/// Approximate memory of an entry in bytes, apart from its pairs.
const ENTRY_BYTES: usize = 224;

/// A cache with a limit in bytes.
pub(crate) struct Cache(ArcSwap<Period>);

/// The cache between two calls of [`Cache::expire`].
struct Period {
    entries: quick_cache::sync::Cache<Key, Entry, ByBytes>,
    /// One bit for the hash of each key that was read: the "doorkeeper" of TinyLFU (Einziger et al., 2017).
    read: Box<[AtomicU64]>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Record(ChangeId),
    Leaf(LeafId),
    /// A read that begins at this change. It has no entry, but tells a repeated list from two pages that share a leaf.
    List(ChangeId),
}

#[derive(Clone)]
enum Entry {
    Record(Arc<Record>),
    Leaf(Arc<EncodedPairs>),
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<Key, Entry> for ByBytes {
    fn weight(&self, _: &Key, entry: &Entry) -> u64 {
        let bytes = match entry {
            // Allocators round small sizes up by as much as a quarter.
            Entry::Record(record) => record.encoded_pair().len() * 9 / 8,
            Entry::Leaf(pairs) => pairs.memory_bytes(),
        };
        (bytes + ENTRY_BYTES) as u64
    }
}

impl Period {
    fn new(bytes: u64) -> Arc<Period> {
        // An entry must fit into a shard. The library gives each shard at least 32 of the expected entries, so 4 MiB.
        let entries =
            quick_cache::sync::Cache::with_weighter((bytes >> 17).max(1) as usize, bytes, ByBytes);
        Arc::new(Period {
            entries,
            read: (0..=bytes >> 11).map(|_| AtomicU64::new(0)).collect(),
        })
    }

    /// Returns the word and the bit of a key in `read`.
    fn bit(&self, key: Key) -> (&AtomicU64, u64) {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        (
            &self.read[(hash / 64) as usize % self.read.len()],
            1 << (hash % 64),
        )
    }

    /// Records a read, and returns whether it probably isn't the first one.
    fn is_repeated(&self, key: Key) -> bool {
        let (word, bit) = self.bit(key);
        word.fetch_or(bit, Relaxed) & bit != 0
    }

    fn get(&self, key: Key) -> Option<Entry> {
        self.entries
            .get(&key)
            .inspect(|_| _ = self.is_repeated(key))
    }
}

impl Cache {
    pub(crate) fn new(bytes: usize) -> Cache {
        Cache(ArcSwap::new(Period::new(bytes as u64)))
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load().entries.weight()
    }

    /// Drops the entries that weren't read since the last call. The others move to a new table, since tables never shrink.
    pub(crate) fn expire(&self) {
        let old = self.0.load_full();
        let new = Period::new(old.entries.capacity());
        for (key, entry) in old.entries.iter() {
            let (word, bit) = old.bit(key);
            if word.load(Relaxed) & bit != 0 {
                new.entries.insert(key, entry);
            }
        }
        self.0.store(new);
    }

    pub(crate) fn record(&self, id: ChangeId) -> Option<Record> {
        let Entry::Record(record) = self.0.load().get(Key::Record(id))? else {
            return None;
        };
        Some(Record::clone(&record))
    }

    /// Adds a record that was read from the engine, if that wasn't the first time. The first eighth of the cache
    /// takes any record, so that the keys of a small store aren't all missed twice.
    pub(crate) fn offer(&self, record: &Record) {
        let period = self.0.load();
        if period.is_repeated(Key::Record(record.id))
            || period.entries.weight() < period.entries.capacity() / 8
        {
            period.entries.insert(
                Key::Record(record.id),
                Entry::Record(Arc::new(record.clone())),
            );
        }
    }

    /// Lets new records take the places of those that they replace.
    pub(crate) fn update(&self, records: &[Record]) {
        let entries = &self.0.load().entries;
        for record in records {
            let was_cached = record
                .previous
                .is_some_and(|previous| entries.remove(&Key::Record(previous)).is_some());
            if was_cached && !record.is_delete() {
                entries.insert(
                    Key::Record(record.id),
                    Entry::Record(Arc::new(record.clone())),
                );
            }
        }
    }

    /// Returns pairs of a leaf, in key order. Some may be missing or outdated.
    pub(super) fn leaf(&self, id: LeafId) -> Option<Arc<EncodedPairs>> {
        let Entry::Leaf(pairs) = self.0.load().get(Key::Leaf(id))? else {
            return None;
        };
        Some(pairs)
    }

    /// Records that a leaf was read from the change `first` on, and returns whether that wasn't the first time.
    pub(super) fn is_repeated_list(&self, first: ChangeId) -> bool {
        self.0.load().is_repeated(Key::List(first))
    }

    pub(super) fn insert_leaf(&self, id: LeafId, pairs: EncodedPairs) {
        self.0
            .load()
            .entries
            .insert(Key::Leaf(id), Entry::Leaf(Arc::new(pairs)));
    }
}
