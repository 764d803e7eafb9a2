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
pub(crate) struct PairCache(ArcSwap<Period>);

/// The cache between two calls of [`PairCache::expire`].
struct Period {
    entries: quick_cache::sync::Cache<CacheKey, CacheEntry, ByBytes>,
    /// One bit for the hash of each key that was read: the "doorkeeper" of TinyLFU (Einziger et al., 2017).
    read: Box<[AtomicU64]>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum CacheKey {
    Record(ChangeId),
    Leaf(LeafId),
    /// A list that begins at this change. This key never has an entry. It is only marked as read, to tell a repeated
    /// list from two consecutive pages that share a leaf.
    List(ChangeId),
}

#[derive(Clone)]
enum CacheEntry {
    Record(Arc<Record>),
    Leaf(Arc<EncodedPairs>),
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<CacheKey, CacheEntry> for ByBytes {
    fn weight(&self, _: &CacheKey, entry: &CacheEntry) -> u64 {
        let bytes = match entry {
            // Allocators round small sizes up by as much as a quarter.
            CacheEntry::Record(record) => record.encoded_pair().len() * 9 / 8,
            CacheEntry::Leaf(pairs) => pairs.memory_bytes(),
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
    fn bit(&self, key: CacheKey) -> (&AtomicU64, u64) {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        let word = &self.read[(hash / 64) as usize % self.read.len()];
        (word, 1 << (hash % 64))
    }

    /// Marks a key as read, and returns whether it was probably read before in this period.
    fn note_read(&self, key: CacheKey) -> bool {
        let (word, bit) = self.bit(key);
        word.fetch_or(bit, Relaxed) & bit != 0
    }

    fn get(&self, key: CacheKey) -> Option<CacheEntry> {
        let entry = self.entries.get(&key)?;
        self.note_read(key);
        Some(entry)
    }

    fn insert_record(&self, record: &Record) {
        let entry = CacheEntry::Record(Arc::new(record.clone()));
        self.entries.insert(CacheKey::Record(record.id), entry);
    }
}

impl PairCache {
    pub(crate) fn new(bytes: usize) -> PairCache {
        PairCache(ArcSwap::new(Period::new(bytes as u64)))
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
        let CacheEntry::Record(record) = self.0.load().get(CacheKey::Record(id))? else {
            return None;
        };
        Some(Record::clone(&record))
    }

    /// Caches a record that was read from the engine, if it was read before. While the cache is less than an eighth
    /// full, any record is cached, so that the keys of a small store aren't all missed twice.
    pub(crate) fn offer(&self, record: &Record) {
        let period = self.0.load();
        let is_repeated = period.note_read(CacheKey::Record(record.id));
        if is_repeated || period.entries.weight() < period.entries.capacity() / 8 {
            period.insert_record(record);
        }
    }

    /// Replaces cached records by the new records of their keys.
    pub(crate) fn update(&self, records: &[Record]) {
        let period = self.0.load();
        for record in records {
            let Some(previous) = record.previous else {
                continue;
            };

            let was_cached = period.entries.remove(&CacheKey::Record(previous)).is_some();
            if was_cached && !record.is_delete() {
                period.insert_record(record);
            }
        }
    }

    /// Returns pairs of a leaf, in key order. Some may be missing or outdated.
    pub(super) fn leaf(&self, id: LeafId) -> Option<Arc<EncodedPairs>> {
        let CacheEntry::Leaf(pairs) = self.0.load().get(CacheKey::Leaf(id))? else {
            return None;
        };
        Some(pairs)
    }

    /// Records that a leaf was listed starting at the change `first`, and returns whether that happened before.
    pub(super) fn is_repeated_list(&self, first: ChangeId) -> bool {
        self.0.load().note_read(CacheKey::List(first))
    }

    pub(super) fn insert_leaf(&self, id: LeafId, pairs: EncodedPairs) {
        self.0
            .load()
            .entries
            .insert(CacheKey::Leaf(id), CacheEntry::Leaf(Arc::new(pairs)));
    }
}
