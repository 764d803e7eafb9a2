//! Hashes of the store's content, which members compare to detect differences.

use stentor_proto::{EtcdError, Revision};

use crate::engine::Family;
use crate::read::source::Source;
use crate::{ChangeId, Error, ProgressLog, Record, View, work};

/// Hash of a store without changes, as in etcd. JSON would omit the checksum of nothing, which is 0.
const EMPTY: u32 = 1_084_519_789;

/// Number of bytes after which a hash reports its progress, and checks that it is still wanted.
const STEP_BYTES: u64 = 1 << 20;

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
        let (progress, mut unreported) = (ProgressLog::new("hashing the store", "bytes", self.logical_bytes()), 0);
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
                self.hash_changes(revision, on_read, &|at, record| !record.is_delete() && self.is_newest(record, at))
            }
            Hashed::History(revision) => self.hash_changes(revision, on_read, &|_, record| self.is_readable(record)),
            Hashed::Engine => self.hash_engine(on_read),
        }
    }

    fn hash_changes(
        &self,
        revision: i64,
        on_read: &mut dyn FnMut(u64) -> Result<(), EtcdError>,
        is_hashed: &dyn Fn(Revision, &Record) -> bool,
    ) -> Result<KvHash, Error> {
        let at = self.state().readable(revision)?;
        let first = ChangeId { revision: Revision::ZERO, sub: 0 };
        let mut hash = 0;
        for record in self.records_between(first, ChangeId { revision: at.next(), sub: 0 })? {
            let record = record?;
            on_read(record.logical_bytes())?;
            if is_hashed(at, &record) {
                hash = crc32c::crc32c_append(hash, &record.id.to_bytes());
                hash = crc32c::crc32c_append(hash, &[u8::from(record.is_delete())]);
                hash = crc32c::crc32c_append(hash, record.encoded_pair());
            }
        }
        Ok(KvHash { hash: if hash == 0 { EMPTY } else { hash }, compacted: self.compacted(), revision: at })
    }

    /// Returns whether a record is its key's newest change at a revision.
    fn is_newest(&self, record: &Record, at: Revision) -> bool {
        self.state().index.change_at(record.key(), at).is_some_and(|newest| newest.id == record.id)
    }

    /// Returns whether a record is readable under the current compaction: it is above the compacted revision, found by
    /// a read at it, or a tombstone exactly at it.
    fn is_readable(&self, record: &Record) -> bool {
        let Some(compacted) = self.compacted().filter(|c| record.id.revision <= *c) else { return true };
        self.is_newest(record, compacted) && !(record.is_delete() && record.id.revision < compacted)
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

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::Store;
    use crate::engine::memory::{Disk, MemoryEngine};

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
