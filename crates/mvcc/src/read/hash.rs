//! Hashes of the store's content, which members compare to detect differences.

use std::ops::ControlFlow;

use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::source::ReadSource;
use super::state::HistoryEntry;
use crate::engine::Family;
use crate::key_index::IndexView;
use crate::{ChangeId, Error, ProgressLog, View, work};

/// Hash of a store without changes, as in etcd. The CRC of no bytes would be 0, which JSON omits.
const EMPTY: u32 = 1_084_519_789;

/// Number of bytes after which a hash reports its progress, and checks that it is still wanted.
const STEP_BYTES: u64 = 1 << 20;

/// Number of puts that a hash takes from the index at a time. They need up to 32 MiB.
const LIVE_PUTS: usize = 1 << 20;

/// The data that [`View::hash`] covers. `None` and [`Revision::ZERO`] stand for the newest revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// The pairs that exist at a revision, for etcd's HashKV call. Stores that have applied the same writes up to the
    /// revision have the same hash, even if their compacted revisions differ.
    Pairs(Option<Revision>),
    /// The pairs at the compacted revision, and all later changes up to a revision. This detects more differences than
    /// [`Hashed::Pairs`], but is only comparable between stores with the same compacted revision, whether or not they
    /// have reclaimed its space.
    History(Option<Revision>),
    /// The raw content of the engine, for etcd's Hash call. Stores with the same keys and history may differ.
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

/// Like [`View::hash`], but gives up when `is_wanted` returns false.
///
/// # Errors
/// Returns [`Canceled`](EtcdError::Canceled) if it gives up, and the errors of [`View::hash`].
pub fn hash_while(
    view: &View,
    hashed: Hashed,
    is_wanted: &dyn Fn() -> bool,
) -> Result<KvHash, Error> {
    let hasher = StoreHasher {
        view,
        is_wanted,
        progress: ProgressLog::new("hashing the store", "bytes", view.logical_bytes()),
        unreported_bytes: 0,
        hash: 0,
    };

    match hashed {
        Hashed::Pairs(revision) => hasher.hash_pairs(revision),
        Hashed::History(revision) => hasher.hash_history(revision),
        Hashed::Engine => hasher.hash_engine(),
    }
}

impl View {
    /// Hashes the store's content, to compare it with that of another store. Reads all of history from disk, and logs
    /// its progress. To compare replicas without reading anything, use the [running checksum](View::checksum).
    ///
    /// # Errors
    /// Returns [`FutureRev`](EtcdError::FutureRev) or [`Compacted`](EtcdError::Compacted) if the revision can't be
    /// read, or an error of the storage engine.
    pub fn hash(&self, hashed: Hashed) -> Result<KvHash, Error> {
        hash_while(self, hashed, &|| true)
    }
}

/// Decides from its id whether a change is hashed.
type ChangeFilter<'a> = dyn FnMut(ChangeId) -> bool + 'a;

/// Computes one hash of a view.
struct StoreHasher<'a> {
    view: &'a View,
    is_wanted: &'a dyn Fn() -> bool,
    progress: ProgressLog,
    /// Number of bytes that were read since the last update of `progress`.
    unreported_bytes: u64,
    hash: u32,
}

impl StoreHasher<'_> {
    fn hash_pairs(self, revision: Option<Revision>) -> Result<KvHash, Error> {
        let at = self.readable(revision)?;
        let mut live = LivePuts::new(self.view.index(), at, LIVE_PUTS);
        self.hash_changes(at, &mut |id| live.contains(id))
    }

    fn hash_history(self, revision: Option<Revision>) -> Result<KvHash, Error> {
        let at = self.readable(revision)?;
        let compacted = self.view.compacted().unwrap_or_default();
        let mut live = LivePuts::new(self.view.index(), compacted, LIVE_PUTS);

        // Up to the compacted revision, hash only the pairs that exist there, so that the result doesn't depend on
        // reclaiming. That leaves out the deletes of that very revision, which only some members may have after a
        // migration: older releases of etcd drop them (its issue 18089).
        self.hash_changes(at, &mut |id| id.revision > compacted || live.contains(id))
    }

    fn hash_engine(mut self) -> Result<KvHash, Error> {
        let engine = self.view.state().engine.view();
        for family in [Family::History, Family::Meta] {
            for entry in engine.scan(family, &[], None)? {
                let (key, value) = entry?;
                self.report_progress((key.len() + value.len()) as u64)?;
                work::add_record(value.len());
                work::give_way();
                self.append(&key);
                self.append(&value);
            }
        }

        Ok(KvHash {
            hash: self.hash,
            compacted: self.view.compacted(),
            revision: self.view.revision(),
        })
    }

    /// Hashes the changes up to `at` that pass a filter.
    fn hash_changes(
        mut self,
        at: Revision,
        is_hashed: &mut ChangeFilter<'_>,
    ) -> Result<KvHash, Error> {
        let state = self.view.state();

        let mut result = Ok(());
        state.visit_history(Revision::ZERO.into(), at.next().into(), &mut |entry| {
            if is_hashed(entry.id) {
                self.append_change(&entry);
            }

            result = self.report_progress(entry.record.logical_bytes());
            if result.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        result?;

        Ok(KvHash {
            hash: if self.hash == 0 { EMPTY } else { self.hash },
            compacted: self.view.compacted(),
            revision: at,
        })
    }

    fn append_change(&mut self, entry: &HistoryEntry<'_>) {
        let is_delete = entry.record.put().is_none();
        self.append(&entry.id.to_bytes());
        self.append(&[u8::from(is_delete)]);
        self.append(entry.record.pair);
    }

    fn append(&mut self, bytes: &[u8]) {
        self.hash = crc32c::crc32c_append(self.hash, bytes);
    }

    /// Counts bytes that were read. After every [`STEP_BYTES`], checks that the hash is still wanted.
    fn report_progress(&mut self, bytes: u64) -> Result<(), EtcdError> {
        self.unreported_bytes += bytes;
        if self.unreported_bytes < STEP_BYTES {
            return Ok(());
        }

        self.progress
            .add(std::mem::take(&mut self.unreported_bytes));
        if (self.is_wanted)() {
            Ok(())
        } else {
            Err(EtcdError::Canceled)
        }
    }

    fn readable(&self, revision: Option<Revision>) -> Result<Revision, EtcdError> {
        self.view
            .state()
            .readable(revision.map_or(0, Revision::get))
    }
}

/// The puts that a read at a revision finds, in the order of history. Walking the index and sorting them is much faster
/// than a lookup for each record, which misses the processor's caches.
struct LivePuts<'a> {
    index: &'a IndexView,
    at: Revision,
    batch_len: usize,
    /// The rest of the current batch of puts, with the next one last. It is complete up to `end` (exclusive).
    batch: Vec<ChangeId>,
    end: ChangeId,
}

impl LivePuts<'_> {
    fn new(index: &IndexView, at: Revision, batch_len: usize) -> LivePuts<'_> {
        LivePuts {
            index,
            at,
            batch_len,
            batch: Vec::new(),
            end: Revision::ZERO.into(),
        }
    }

    /// Returns whether a change is one of the puts. Must be called with ascending ids.
    fn contains(&mut self, id: ChangeId) -> bool {
        if id >= self.end {
            self.load_from(id);
        }

        while self.batch.pop_if(|put| *put < id).is_some() {}
        self.batch.last() == Some(&id)
    }

    /// Walks the whole index, and keeps the first puts from `start` on.
    fn load_from(&mut self, start: ChangeId) {
        self.batch.clear();
        self.end = Revision::MAX.into();

        let all = KeyInterval::all();
        for put in self
            .index
            .leaves(&all, self.at)
            .flat_map(|leaf| leaf.changes())
        {
            if (start..self.end).contains(&put) {
                self.batch.push(put);
            }
            // To bound the memory, keep only the earlier half. A later call loads the rest.
            if self.batch.len() == 2 * self.batch_len {
                self.end = *self.batch.select_nth_unstable(self.batch_len).1;
                self.batch.truncate(self.batch_len);
            }
        }

        self.batch.sort_unstable_by(|a, b| b.cmp(a));
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::Store;
    use crate::engine::memory::MemoryEngine;

    #[test]
    fn live_puts_are_found_in_several_passes() {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        for n in 0..100 {
            store
                .put(PutRequest {
                    key: (n * 7 % 30).to_string().into(),
                    ..Default::default()
                })
                .unwrap();
        }

        let view = store.view();
        let revision = |number| Revision::new(number).unwrap();
        for at_a_time in [1, 4, 100] {
            let mut live = LivePuts::new(view.index(), revision(80), at_a_time);
            assert!(
                (2..=101)
                    .filter(|number| live.contains(revision(*number).into()))
                    .eq(51..=80)
            );
        }
    }

    #[test]
    fn a_hash_that_is_no_longer_wanted_ends() {
        let store: Store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        let value = vec![0; STEP_BYTES as usize].into();
        store
            .put(PutRequest {
                key: "k".into(),
                value,
                ..Default::default()
            })
            .unwrap();

        for hashed in [Hashed::Pairs(None), Hashed::History(None), Hashed::Engine] {
            assert!(store.view().hash(hashed).is_ok());
            let unwanted = hash_while(&store.view(), hashed, &|| false);
            assert!(matches!(unwanted, Err(Error::Refused(EtcdError::Canceled))));
        }
    }
}
