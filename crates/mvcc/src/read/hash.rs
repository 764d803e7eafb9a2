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

/// The data that [`View::hash`] covers. `None` and [`Revision::ZERO`] stand for the newest revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// The pairs that exist at a revision, for etcd's HashKV call. Stores that have applied the same writes up to the
    /// revision have the same hash, even if their compacted revisions differ.
    Pairs(Option<Revision>),
    /// All readable changes up to a revision. This detects more differences than [`Hashed::Pairs`], but is only
    /// comparable between stores with the same compacted revision, whether or not they have reclaimed its space.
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
    let progress = ProgressLog::new("hashing the store", "bytes", view.logical_bytes());
    let mut unreported = 0;
    let on_read = &mut |bytes: u64| {
        unreported += bytes;
        if unreported < STEP_BYTES {
            return Ok(());
        }
        progress.add(std::mem::take(&mut unreported));
        if is_wanted() {
            Ok(())
        } else {
            Err(EtcdError::Canceled)
        }
    };
    let readable =
        |revision: Option<Revision>| view.state().readable(revision.map_or(0, Revision::get));
    match hashed {
        Hashed::Pairs(revision) => {
            let at = readable(revision)?;
            let mut live = LivePuts::new(view.index(), at, LIVE_PUTS);
            view.hash_changes(at, on_read, &mut |id, _| live.contains(id))
        }
        Hashed::History(revision) => {
            let compacted = view.compacted().unwrap_or_default();
            let mut live = LivePuts::new(view.index(), compacted, LIVE_PUTS);
            let is_readable = &mut |id: ChangeId, key: &[u8]| match id.revision.cmp(&compacted) {
                Ordering::Less => live.contains(id),
                // A watch from here also reads the tombstones.
                Ordering::Equal => view
                    .index()
                    .change_at(key, compacted)
                    .is_some_and(|newest| newest.id == id),
                Ordering::Greater => true,
            };
            view.hash_changes(readable(revision)?, on_read, is_readable)
        }
        Hashed::Engine => view.hash_engine(on_read),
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
                if result.is_ok() {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            },
        )?;
        result?;
        Ok(KvHash {
            hash: if hash == 0 { EMPTY } else { hash },
            compacted: self.compacted(),
            revision: at,
        })
    }

    fn hash_engine(
        &self,
        on_read: &mut dyn FnMut(u64) -> Result<(), EtcdError>,
    ) -> Result<KvHash, Error> {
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
        Ok(KvHash {
            hash,
            compacted: self.compacted(),
            revision: self.revision(),
        })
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
        LivePuts {
            index,
            at,
            at_a_time,
            next: Vec::new(),
            end: Revision::ZERO.into(),
        }
    }

    /// Changes must be asked for in ascending order.
    fn contains(&mut self, id: ChangeId) -> bool {
        if id >= self.end {
            self.next.clear();
            self.end = Revision::MAX.into();
            for put in self
                .index
                .leaves(&KeyInterval::all(), self.at)
                .flat_map(|leaf| leaf.changes())
            {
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
