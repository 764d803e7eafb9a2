//! Storage engines: ordered keys in two families, with atomic batches.
//!
//! An engine knows nothing about revisions. It guarantees that a batch is stored completely or not at all, even after a
//! crash; that batches survive in the order they were written, so never a later one without an earlier one; and that
//! failed writes and syncs are always reported.

mod batch;
mod damage;
mod failure;
pub mod memory;
pub(crate) mod parse;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;
#[cfg(test)]
mod tests;

pub use batch::{Batch, BatchOp};
pub use damage::DamageSignal;

pub use crate::error::engine::EngineError;

use std::io;
use std::ops::ControlFlow;

use bytes::Bytes;

/// One of the engine's two ordered key spaces. History is separate, so that its files only grow at the end, and are not
/// rewritten because of small keys that change with every batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Changes, by revision and sub-revision.
    History,
    /// Small records of the store (progress and compaction) and of an [extension](crate::Extension).
    Meta,
}

/// When a write becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The batch and all earlier ones are durable when [`Engine::write`] returns.
    Synced,
    /// The batch is durable once [`Engine::sync`] or [`Engine::flush`] returns.
    Buffered,
}

/// A key with its value.
pub type EngineEntry = (Bytes, Bytes);

/// An iterator over entries in key order.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<EngineEntry, EngineError>> + Send + 'a>;

/// Receives the position of a key in a request, and its value. Returns how many keys at the start of the request are
/// still wanted: the others are skipped. See [`WANT_ALL_KEYS`] and [`WANT_NO_MORE_KEYS`].
pub type VisitValue<'a> = dyn FnMut(usize, &[u8]) -> usize + Send + 'a;

/// Result of a [`VisitValue`] that lets the read continue without skipping any further key.
pub const WANT_ALL_KEYS: usize = usize::MAX;

/// Result of a [`VisitValue`] that ends the read.
pub const WANT_NO_MORE_KEYS: usize = 0;

/// Looks at a key and its value, and decides whether a scan continues.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Read access, either to the current content of an engine or to a view.
///
/// A read that finds corruption returns [`EngineError::Corrupt`]. It also raises [`Engine::damage`], and the
/// engine refuses writes with that error from then on, so that nothing is built on corrupt data.
pub trait Read: Send + Sync {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// [`EngineError::Io`] if the disk fails, [`EngineError::Corrupt`] if the data is corrupt.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Iterates over the entries from `from` (inclusive) to `to` (exclusive). Intended for long scans: it reads ahead
    /// and doesn't fill caches. Ends after its first error.
    ///
    /// # Errors
    /// Returns the errors of [`Read::get`], also from the iterator.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>)
    -> Result<Scan<'_>, EngineError>;

    /// Like [`Read::scan`], but for long ranges: reads ahead, and lends the entries to `visitor` instead of copying them.
    ///
    /// # Errors
    /// Returns the errors of [`Read::get`].
    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), EngineError> {
        for entry in self.scan(family, from, to)? {
            let (key, value) = entry?;
            if visitor(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Passes the values of those keys that exist to `visit`, in any order, and possibly on other threads. The more keys
    /// are read in one call, the less each of them costs. There must be fewer than 2^32.
    ///
    /// # Errors
    /// Returns the errors of [`Read::get`]. A single unreadable value fails the call.
    fn visit_many(
        &self,
        family: Family,
        keys: &[[u8; 12]],
        visit: &mut VisitValue<'_>,
    ) -> Result<(), EngineError> {
        let mut wanted = keys.len();
        for (position, key) in keys.iter().enumerate() {
            if position >= wanted {
                break;
            }
            if let Some(value) = self.get(family, key)? {
                wanted = wanted.min(visit(position, &value));
            }
        }
        Ok(())
    }
}

/// Space used by an engine, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Size of all files, or of all memory for the in-memory engine.
    pub total: u64,
    /// Estimated size of the entries that still exist.
    pub live: u64,
    /// Memory in use: for write buffers, cached blocks and the indexes of files, or for all entries.
    pub memory: u64,
}

/// Writes the content of a blob.
pub type BlobWriter<'a> = dyn FnMut(&mut dyn io::Write) -> io::Result<()> + 'a;

/// An open blob. Its content stays the same, even if the blob is replaced or removed.
pub trait Blob: io::Read + Send + Sync {
    /// Returns the size in bytes.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// Returns an error if the disk fails, or if the blob is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// A storage engine. All methods can be called from any thread. Everything that an engine finds when it is opened is
/// durable.
pub trait Engine: Read + 'static {
    /// Applies a batch. After an error it is unknown whether the batch is on disk. The engine then refuses every later
    /// write with [`EngineError::Failed`], until it is opened again.
    ///
    /// The exception is a buffered write without disk space, in an engine without a write-ahead log: it changes
    /// nothing, and later writes succeed once there is space.
    ///
    /// # Errors
    /// Returns [`EngineError::Full`] or [`EngineError::Io`] for the first failure, and [`EngineError::Failed`] for all
    /// later writes.
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError>;

    /// Adds any number of entries with ascending keys to history, at less cost than batches. This is not atomic. The
    /// entries are durable once [`Engine::flush`] returns, but some may survive a crash that earlier buffered writes
    /// don't.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::write`].
    fn load_history(
        &self,
        entries: &mut dyn Iterator<Item = EngineEntry>,
    ) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        for (key, value) in entries {
            batch.put(Family::History, key, value);
            if batch.bytes() >= 64 << 10 {
                self.write(std::mem::take(&mut batch), Durability::Buffered)?;
            }
        }
        self.write(batch, Durability::Buffered)
    }

    /// Makes everything written before this call durable.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::write`].
    fn sync(&self) -> Result<(), EngineError>;

    /// Like [`Engine::sync`], and also moves the data from the write-ahead log or memory to its final files.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::write`].
    fn flush(&self) -> Result<(), EngineError>;

    /// Returns the value that a key would have after a crash at this moment. An engine that can't determine it first
    /// makes the current value durable, like [`Engine::sync`].
    ///
    /// # Errors
    /// Returns the errors of [`Read::get`] and [`Engine::sync`].
    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns an immutable view of the current content. While it exists, deleted entries remain on disk.
    fn view(&self) -> Box<dyn Read + '_>;

    /// Returns the space of deleted entries below `to` to the operating system. May take long; writes continue.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::write`].
    fn reclaim(&self, family: Family, to: Option<&[u8]>) -> Result<(), EngineError>;

    /// Stores a named blob outside of the key space, replacing an earlier one. It is durable when this returns. On an
    /// error the earlier blob remains, and later writes are unaffected.
    ///
    /// # Errors
    /// [`EngineError::Full`] or [`EngineError::Io`], including errors of `write`.
    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError>;

    /// Opens the last blob stored under a name.
    ///
    /// # Errors
    /// Returns [`EngineError::Io`] if reading fails. An incomplete blob is not an error: the caller must verify the
    /// content.
    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError>;

    /// Returns the names of all blobs, in lower case. A blob that a crash left unfinished is listed with a suffix.
    ///
    /// # Errors
    /// Returns [`EngineError::Io`] if the disk fails.
    fn blob_names(&self) -> Result<Vec<String>, EngineError>;

    /// Removes an existing blob. The blob, or a part of it, may reappear after a crash.
    ///
    /// # Errors
    /// Returns [`EngineError::Io`] if the disk fails.
    fn remove_blob(&self, name: &str) -> Result<(), EngineError>;

    /// Returns the signal that is raised when a read or background work finds damage.
    fn damage(&self) -> &DamageSignal;

    /// Checks that no file is missing or cut short. Doesn't read the entries.
    ///
    /// # Errors
    /// Returns the errors of [`Read::get`].
    fn check_files(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Aborts long operations such as [`Engine::reclaim`], because the process is about to end. Nothing may be written
    /// afterwards.
    fn interrupt(&self) {}

    /// Returns the space used.
    ///
    /// # Errors
    /// Returns [`EngineError::Io`] if the sizes can't be determined.
    fn sizes(&self) -> Result<Sizes, EngineError>;

    /// Returns the size of history's values before compression, including deleted ones that still take space. May read
    /// a little of every file, while writes wait.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::sizes`].
    fn uncompressed_history_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.sizes()?.total)
    }
}
