//! Caches new records and individually read records, since they are likely to be read next.
//!
//! The engine caches whole blocks. For a small read, searching a block and copying the record would take longer than
//! everything else together.
//!
//! New records wait in a short queue, and move to the main cache only if they are read. The queue also has replaced
//! records, which watchers need as previous values. Small records have a queue of their own, so that large ones don't
//! push them out: they save the most time per byte.

use std::collections::VecDeque;
use std::sync::{PoisonError, RwLock};

use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::{ChangeId, Error, Record};

/// Approximate overhead of an entry in bytes.
const OVERHEAD_BYTES: u64 = 160;

/// Maximum number of records per read that use the cache. Longer lists are read from the engine in one go, and would
/// evict everything else.
pub(crate) const MAX_CACHED_READ: usize = 16;

/// Share of the cache for each queue of new records: one in this many.
const NEW_SHARE: usize = 16;

/// Maximum size of a small pair in bytes.
const SMALL_PAIR: usize = 512;

/// A cache of records, limited by their size in bytes. Records are immutable, so entries remain valid as long
/// as the store keeps its history.
pub(crate) struct RecordCache {
    /// Records that were read, evicted in LRU-like order.
    read: Option<Cache<ChangeId, Record, ByBytes>>,
    /// The queues of small and of large records.
    new: RwLock<[NewRecords; 2]>,
}

/// The latest records, in the order of history.
struct NewRecords {
    records: VecDeque<Record>,
    bytes: u64,
    max_bytes: u64,
}

impl NewRecords {
    fn push(&mut self, record: &Record) {
        self.bytes += weight(record);
        self.records.push_back(record.clone());
        while self.bytes > self.max_bytes
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= weight(&oldest);
        }
    }

    fn get(&self, id: ChangeId) -> Option<&Record> {
        if id < self.records.front()?.id {
            return None;
        }
        self.records.get(self.records.binary_search_by_key(&id, |record| record.id).ok()?)
    }
}

fn weight(record: &Record) -> u64 {
    record.encoded_pair().len() as u64 + OVERHEAD_BYTES
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<ChangeId, Record> for ByBytes {
    fn weight(&self, _: &ChangeId, record: &Record) -> u64 {
        weight(record)
    }
}

impl RecordCache {
    /// Creates a cache of `bytes` bytes. With 0 it stores nothing.
    pub(crate) fn new(bytes: usize) -> RecordCache {
        let for_new = bytes / NEW_SHARE;
        let for_read = bytes - 2 * (bytes / NEW_SHARE);
        let queue = || NewRecords { records: VecDeque::new(), bytes: 0, max_bytes: for_new as u64 };
        let items = for_read / 512;
        RecordCache {
            read: (items > 0).then(|| Cache::with_weighter(items, for_read as u64, ByBytes)),
            new: RwLock::new([queue(), queue()]),
        }
    }

    /// Adds written records. If a record in the main cache was replaced, its successor takes its place.
    pub(crate) fn update(&self, records: &[Record]) {
        let Some(cache) = &self.read else { return };
        for record in records {
            let was_cached = record.previous.is_some_and(|previous| cache.remove(&previous).is_some());
            if was_cached && !record.is_delete() {
                cache.insert(record.id, record.clone());
            }
        }
        let mut new = self.new.write().unwrap_or_else(PoisonError::into_inner);
        records.iter().for_each(|record| new[usize::from(record.encoded_pair().len() > SMALL_PAIR)].push(record));
    }

    /// Returns a record without moving it to the main cache.
    pub(crate) fn get(&self, id: ChangeId) -> Option<Record> {
        self.get_new(id).or_else(|| self.read.as_ref()?.get(&id))
    }

    fn get_new(&self, id: ChangeId) -> Option<Record> {
        self.new.read().unwrap_or_else(PoisonError::into_inner).iter().find_map(|queue| queue.get(id)).cloned()
    }

    pub(crate) fn insert(&self, record: &Record) {
        if let Some(cache) = &self.read {
            cache.insert(record.id, record.clone());
        }
    }

    /// Returns the records with these ids. Calls `read` for the records that are not cached.
    pub(crate) fn get_or_read(
        &self,
        ids: &[ChangeId],
        read: impl FnOnce(&[ChangeId]) -> Result<Vec<Record>, Error>,
    ) -> Result<Vec<Record>, Error> {
        let Some(cache) = self.read.as_ref().filter(|_| ids.len() <= MAX_CACHED_READ) else { return read(ids) };
        let get = |id: &ChangeId| cache.get(id).or_else(|| self.get_new(*id).inspect(|record| self.insert(record)));
        let known: Vec<Option<Record>> = ids.iter().map(get).collect();
        let missing: Vec<ChangeId> =
            ids.iter().zip(&known).filter(|(_, known)| known.is_none()).map(|(id, _)| *id).collect();
        if missing.is_empty() {
            return Ok(known.into_iter().flatten().collect());
        }
        let records = read(&missing)?;
        records.iter().for_each(|record| self.insert(record));
        let mut records = records.into_iter();
        let record = |known: Option<Record>| {
            known.or_else(|| records.next()).ok_or_else(|| Error::bug("fewer records were read than asked for"))
        };
        known.into_iter().map(record).collect()
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    fn id(revision: i64) -> ChangeId {
        ChangeId { revision: Revision::new(revision).unwrap(), sub: 0 }
    }

    fn read(ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
        Ok(ids.iter().map(|&id| Record::delete(id, 0, None, id.revision.get().to_string().into())).collect())
    }

    fn put(revision: i64, previous: Option<i64>) -> Record {
        Record::put(
            id(revision),
            0,
            previous.map(id),
            &KeyValue { value: vec![0; SMALL_PAIR].into(), ..KeyValue::default() },
        )
    }

    /// Fails, for tests of reads that the cache must serve.
    fn refuse(ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
        Err(Error::missing(ids[0]))
    }

    #[test]
    fn only_missing_records_are_read_and_the_order_is_kept() {
        let cache = RecordCache::new(1 << 20);
        cache.get_or_read(&[id(2), id(4)], read).unwrap();
        let wanted = [id(4), id(1), id(2), id(3)];
        let mut asked = Vec::new();
        let records = cache.get_or_read(&wanted, |ids| {
            asked = ids.to_vec();
            read(ids)
        });
        assert_eq!((records.unwrap(), asked), (read(&wanted).unwrap(), vec![id(1), id(3)]));
        assert!(cache.get_or_read(&wanted, refuse).is_ok(), "all records must be cached");
        assert!(cache.get_or_read(&[id(1), id(9)], refuse).is_err());
    }

    #[test]
    fn new_records_are_cached_even_if_they_were_replaced() {
        let cache = RecordCache::new(1 << 20);
        let records = [put(1, None), put(2, Some(1)), put(4, Some(2))];
        cache.update(&records);
        assert!(records.iter().all(|record| cache.get(record.id).as_ref() == Some(record)));
        assert_eq!((cache.get(id(3)), cache.get(id(5))), (None, None));
    }

    #[test]
    fn pairs_stay_in_the_cache_only_if_their_key_is_read() {
        let cache = RecordCache::new(1 << 20);
        cache.update(&[put(1, None), put(2, None), put(3, None)]);
        cache.get_or_read(&[id(1), id(2)], refuse).unwrap();
        cache.update(&[put(4, Some(2)), put(5, Some(3)), Record::put(id(6), 0, None, &KeyValue::default())]);
        // These records exceed the queue, but would fit into the main cache.
        (7..700).for_each(|revision| cache.update(&[put(revision, None)]));
        let cached = || (1..500).filter(|revision| cache.get(id(*revision)).is_some()).collect::<Vec<_>>();
        assert_eq!(cached(), [1, 4, 6], "large records don't push out the small one");
        (700..1_400).for_each(|revision| cache.update(&[Record::put(id(revision), 0, None, &KeyValue::default())]));
        assert_eq!(cached(), [1, 4]);
    }

    #[test]
    fn the_record_cache_is_bounded_and_ignores_lists() {
        let cache = RecordCache::new(64 << 10);
        let list: Vec<_> = (1..=100).map(id).collect();
        cache.get_or_read(&list, read).unwrap();
        assert!(cache.get_or_read(&list[..1], refuse).is_err(), "a list is not kept");
        for revision in 1..=10_000 {
            cache.get_or_read(&[id(revision)], read).unwrap();
        }
        let weight = cache.read.as_ref().map(|cache| cache.weight());
        assert!(weight.is_some_and(|bytes| bytes > 32 << 10 && bytes <= 64 << 10), "{weight:?}");
        assert!(RecordCache::new(0).get_or_read(&list, refuse).is_err());
    }
}
