//! Hashes of the store's content, which members compare to detect differences.

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::thread;

use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::source::Source;
use super::view::RECORDS_PER_YIELD;
use crate::engine::Family;
use crate::history::record::Parts;
use crate::key_index::IndexView;
use crate::{ChangeId, Error, ProgressLog, View, work};

/// Hash of a store without changes, as in etcd. JSON would omit the checksum of nothing, which is 0.
const EMPTY: u32 = 1_084_519_789;

/// Number of bytes after which a hash reports its progress, and checks that it is still wanted.
const STEP_BYTES: u64 = 1 << 20;

/// Number of puts that a hash takes from the index at a time. They need up to 32 MiB.
const LIVE_PUTS: usize = 1 << 20;

/// The data that [`View::hash`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// The pairs at a revision: see [`View::hash_kv`].
    Pairs(i64),
    /// The changes up to a revision: see [`View::hash_history`].
    History(i64),
    /// The raw content of the engine. Members may differ.
    Engine,
}

/// Result of [`View::hash`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// CRC-32C of the hashed changes; never 0.
    pub hash: u32,
    /// The compacted revision of the store.
    pub compacted: Option<Revision>,
    /// The hashed revision.
    pub revision: Revision,
}

impl View {
    /// Hashes the pairs that exist at a revision; 0 or less means the latest. Stores that have applied the same writes
    /// up to the revision have the same hash, even if their compacted revisions differ.
    ///
    /// # Errors
    /// Returns [`FutureRev`](stentor_proto::EtcdError::FutureRev) or [`Compacted`](stentor_proto::EtcdError::Compacted)
    /// if the revision can't be read, or an error of the storage engine.
    pub fn hash_kv(&self, revision: i64) -> Result<KvHash, Error> {
        self.hash(Hashed::Pairs(revision), &|| true)
    }

    /// Hashes all readable changes up to a revision; 0 or less means the latest. It detects more differences than
    /// [`View::hash_kv`], but the result is only comparable between stores with the same compacted revision. It doesn't
    /// depend on whether the compaction has already reclaimed its space.
    ///
    /// # Errors
    /// Returns the errors of [`View::hash_kv`].
    pub fn hash_history(&self, revision: i64) -> Result<KvHash, Error> {
        self.hash(Hashed::History(revision), &|| true)
    }

    /// Computes a hash, for as long as it `is_wanted`. This reads the whole store, and logs its progress.
    ///
    /// # Errors
    /// Returns [`Canceled`](EtcdError::Canceled) if it is no longer wanted, and the errors of [`View::hash_kv`].
    pub fn hash(&self, hashed: Hashed, is_wanted: &dyn Fn() -> bool) -> Result<KvHash, Error> {
        let progress = ProgressLog::new("hashing the store", "bytes", self.logical_bytes());
        let mut unreported = 0;
        let on_read = &mut |bytes: u64| {
            unreported += bytes;
            if unreported < STEP_BYTES {
                return Ok(());
            }
            progress.add(std::mem::take(&mut unreported));
            if is_wanted() { Ok(()) } else { Err(EtcdError::Canceled) }
        };
        match hashed {
            Hashed::Pairs(revision) => {
                let at = self.state().readable(revision)?;
                let mut live = LivePuts::new(self.index(), at, LIVE_PUTS);
                self.hash_changes(at, on_read, &mut |id, _| live.contains(id))
            }
            Hashed::History(revision) => {
                let compacted = self.compacted().unwrap_or_default();
                let mut live = LivePuts::new(self.index(), compacted, LIVE_PUTS);
                let is_readable = &mut |id: ChangeId, key: &[u8]| match id.revision.cmp(&compacted) {
                    Ordering::Less => live.contains(id),
                    // A watch from here also reads the tombstones.
                    Ordering::Equal => self.index().change_at(key, compacted).is_some_and(|newest| newest.id == id),
                    Ordering::Greater => true,
                };
                self.hash_changes(self.state().readable(revision)?, on_read, is_readable)
            }
            Hashed::Engine => self.hash_engine(on_read),
        }
    }

    fn hash_changes(
        &self,
        at: Revision,
        on_read: &mut dyn FnMut(u64) -> Result<(), EtcdError>,
        is_hashed: &mut dyn FnMut(ChangeId, &[u8]) -> bool,
    ) -> Result<KvHash, Error> {
        let mut hash = 0;
        let mut records = 0;
        let mut add = |key: &[u8], value: &[u8]| -> Result<(), Error> {
            let (id, record) = self.state().signal_damage(Parts::of_entry(key, value))?;
            if is_hashed(id, record.key()) {
                hash = [key, &[u8::from(record.put().is_none())], record.pair]
                    .into_iter()
                    .fold(hash, crc32c::crc32c_append);
            }
            work::add_record(value.len());
            records += 1;
            if records % RECORDS_PER_YIELD == 0 {
                thread::yield_now();
            }
            Ok(on_read(record.logical_bytes())?)
        };
        let mut result = Ok(());
        self.state().engine.visit(
            Family::History,
            &[],
            Some(&ChangeId::from(at.next()).to_bytes()),
            &mut |key, value| {
                result = add(key, value);
                if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        result?;
        Ok(KvHash { hash: if hash == 0 { EMPTY } else { hash }, compacted: self.compacted(), revision: at })
    }

    fn hash_engine(&self, on_read: &mut dyn FnMut(u64) -> Result<(), EtcdError>) -> Result<KvHash, Error> {
        let engine = self.state().engine.view();
        let mut hash = 0;
        for family in [Family::History, Family::Meta] {
            for entry in engine.scan(family, &[], None)? {
                let (key, value) = entry?;
                on_read((key.len() + value.len()) as u64)?;
                work::add_record(value.len());
                hash = crc32c::crc32c_append(hash, &key);
                hash = crc32c::crc32c_append(hash, &value);
            }
        }
        Ok(KvHash { hash, compacted: self.compacted(), revision: self.revision() })
    }
}

/// The puts that a read at a revision finds, in the order of history. Walking the index and sorting them is much faster
/// than a lookup for each record, which misses the processor's caches.
struct LivePuts<'a> {
    index: &'a IndexView,
    at: Revision,
    at_a_time: usize,
    /// The next ones, which are all that come before `end`.
    next: Vec<ChangeId>,
    end: ChangeId,
}

impl LivePuts<'_> {
    fn new(index: &IndexView, at: Revision, at_a_time: usize) -> LivePuts<'_> {
        LivePuts { index, at, at_a_time, next: Vec::new(), end: Revision::ZERO.into() }
    }

    /// Changes must be asked for in ascending order.
    fn contains(&mut self, id: ChangeId) -> bool {
        if id >= self.end {
            self.next.clear();
            self.end = Revision::MAX.into();
            for put in self.index.leaves(&KeyInterval::all(), self.at).flat_map(|leaf| leaf.changes()) {
                if (id..self.end).contains(&put) {
                    self.next.push(put);
                }
                if self.next.len() == 2 * self.at_a_time {
                    self.end = *self.next.select_nth_unstable(self.at_a_time).1;
                    self.next.truncate(self.at_a_time);
                }
            }
            self.next.sort_unstable();
        }
        self.next.binary_search(&id).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::Store;
    use crate::engine::memory::{Disk, MemoryEngine};

    #[test]
    fn live_puts_are_found_in_several_passes() {
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        for n in 0..100 {
            store.put(PutRequest { key: (n * 7 % 30).to_string().into(), ..Default::default() }).unwrap();
        }
        let view = store.view();
        let revision = |number| Revision::new(number).unwrap();
        for at_a_time in [1, 4, 100] {
            let mut live = LivePuts::new(view.index(), revision(80), at_a_time);
            assert!((2..=101).filter(|number| live.contains(revision(*number).into())).eq(51..=80));
        }
    }

    #[test]
    fn a_hash_that_is_no_longer_wanted_ends() {
        let store: Store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        let value = vec![0; STEP_BYTES as usize].into();
        store.put(PutRequest { key: "k".into(), value, ..Default::default() }).unwrap();
        for hashed in [Hashed::Pairs(0), Hashed::History(0), Hashed::Engine] {
            assert!(store.view().hash(hashed, &|| true).is_ok());
            assert!(matches!(store.view().hash(hashed, &|| false), Err(Error::Refused(EtcdError::Canceled))));
        }
    }
}
