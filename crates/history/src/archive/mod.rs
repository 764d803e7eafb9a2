//! Keeps compacted history in an engine of its own.
//!
//! The archive [holds](Store::hold_history) the store's history until it has a durable copy. It contains a contiguous
//! range of changes, and for each of them the pair that it has replaced. So it knows all states of a key that has
//! changed in that range. For any other key, the store still has the right pair.
//!
//! Lock order: `Archive::writer`, then `Archive::engine`, or the locks of the store.

mod disk;
pub(crate) mod format;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use stentor_mvcc::engine::{Durability, Engine, EngineError};
use stentor_mvcc::{ChangeId, Extension, Record, Store, View};
use stentor_proto::Revision;

pub use disk::{ArchiveDisk, MemoryDisk};
use format::{State, Update};

use crate::error::unreadable;
use crate::timeline::{oldest_in_store, replaced};
use crate::{Error, Stamp, Timeline};

/// Maximum number of changes that a step copies or removes.
const STEP_CHANGES: usize = 256;

/// Size in bytes at which a step ends.
const STEP_BYTES: usize = 4 << 20;

/// Bytes of a large compaction after which they are made durable, so that the store can reclaim their space.
const FLUSH_BYTES: usize = 32 << 20;

/// Limits of an archive. The oldest changes are removed when either one is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Maximum age of a change.
    pub age: Duration,
    /// Maximum size of the archive before compression, in bytes.
    pub quota_bytes: u64,
}

/// Result of [`Archive::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Some changes were copied or removed, and there may be more.
    Worked,
    /// The archive was emptied, because the store doesn't continue it. This happens if the store was replaced.
    Restarted,
    /// There is nothing to do until the next compaction, or until a change gets too old.
    Idle {
        /// Oldest revision that can be read.
        oldest: Stamp,
        /// Size of the archive before compression, in bytes.
        bytes: u64,
    },
}

/// Reason why an archive was discarded. A later [`Archive::step`] starts an empty one.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The store needs the space.
    #[error("the disk is nearly full: free some space")]
    ShortOfSpace,
    /// The engine of the archive has failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A record of the archive or the store can't be read.
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

/// The compacted history of a store.
///
/// Call [`Archive::step`] from a background thread. Writes never wait for the archive. Reclaiming the space of a
/// compaction does, but an archive that fails is discarded and holds nothing back.
///
/// ```
/// use std::sync::Arc;
/// use std::time::Duration;
/// use stentor_history::{Archive, MemoryDisk, Retention, Step};
/// use stentor_mvcc::{Store, engine::memory};
/// use stentor_proto::Revision;
/// use stentor_proto::etcdserverpb::PutRequest;
///
/// let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
/// let retention = Retention { age: Duration::from_secs(3600), quota_bytes: 1 << 30 };
/// let archive = Archive::new(&store, 1, Arc::new(MemoryDisk::default()), retention);
/// let run = || -> Result<(), Box<dyn std::error::Error>> {
///     while !matches!(archive.step(&store, store.now())?, Step::Idle { .. }) {}
///     Ok(store.finish_compactions()?)
/// };
/// run()?;
/// for _ in 0..5 {
///     store.put(PutRequest { key: "k".into(), ..Default::default() })?;
/// }
/// store.compact(store.view().revision())?;
/// run()?;
/// let versions = archive.read(&store.view(), |timeline| timeline.versions(b"k", Revision::MAX, 100))?;
/// assert_eq!(versions.items.len(), 5);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Archive {
    disk: Arc<dyn ArchiveDisk>,
    store_id: u64,
    retention: Retention,
    /// Readers hold this lock, since the engine must be closed before it is removed.
    engine: RwLock<Option<Arc<dyn Engine>>>,
    writer: Mutex<Option<Writer>>,
}

impl Archive {
    /// Creates the archive of a store, and holds its history. Call this before space is reclaimed. The first step opens
    /// the disk, and keeps its content if it was written with the same `store_id`.
    pub fn new<E: Extension>(
        store: &Store<E>,
        store_id: u64,
        disk: Arc<dyn ArchiveDisk>,
        retention: Retention,
    ) -> Archive {
        store.hold_history(Revision::ZERO);
        Archive { disk, store_id, retention, engine: RwLock::default(), writer: Mutex::default() }
    }

    /// Copies some compacted changes, or removes some old ones. Call it until it returns [`Step::Idle`]: after each
    /// compaction, and about once a minute.
    ///
    /// # Errors
    /// Returns an [`ArchiveError`] after discarding the archive. The store's history is then no longer held.
    pub fn step<E: Extension>(&self, store: &Store<E>, now_unix_ms: u64) -> Result<Step, ArchiveError> {
        let mut writer = self.writer.lock();
        let step = self.try_step(&mut writer, store, now_unix_ms);
        if step.is_err() {
            store.hold_history(Revision::MAX);
            // The first error is the one to report. If files remain, the next step finds that they have a gap.
            let _ = self.discard(&mut writer);
        }
        step
    }

    /// Returns the first revision that is not completely in the archive, or `None` if the archive is not open. Blocks
    /// during a step.
    pub fn end(&self) -> Option<Revision> {
        self.writer.lock().as_ref().map(|writer| writer.state.end.revision)
    }

    /// Reads the history of a view. It includes the archive if its [end](Archive::end) has reached the view's
    /// compacted revision.
    ///
    /// # Errors
    /// Returns the error of `read`, or an error if the archive can't be read.
    pub fn read<T>(&self, view: &View, read: impl FnOnce(&Timeline<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let engine = self.engine.read();
        let Some(engine) = &*engine else { return read(&Timeline::new(view)) };
        let snapshot = engine.view();
        read(&Timeline::with_archive(view, &*snapshot)?)
    }

    fn try_step<E: Extension>(
        &self,
        open: &mut Option<Writer>,
        store: &Store<E>,
        now_unix_ms: u64,
    ) -> Result<Step, ArchiveError> {
        if self.disk.is_short_of_space() {
            return Err(ArchiveError::ShortOfSpace);
        }
        let Some(writer) = open else {
            *open = Some(self.open(store)?);
            return Ok(Step::Worked);
        };
        let view = store.view();
        if writer.state.store_id != self.store_id || view.compaction_finished() > writer.state.end.revision {
            self.discard(open)?;
            return Ok(Step::Restarted);
        }
        let compacted = view.compacted().unwrap_or_default();
        let age_ms = u64::try_from(self.retention.age.as_millis()).unwrap_or(u64::MAX);
        let is_over_quota = writer.state.bytes > self.retention.quota_bytes;
        // Copying comes before removing by age, since the store and its readers wait for it.
        let has_worked = (is_over_quota && writer.trim(self.retention.quota_bytes, 0)?)
            || writer.copy(&view, compacted)?
            || writer.trim(u64::MAX, now_unix_ms.saturating_sub(age_ms))?;
        let is_copied = writer.state.end.revision >= compacted;
        if writer.durable < writer.state.end.revision && (is_copied || writer.unflushed_bytes >= FLUSH_BYTES) {
            writer.flush()?;
        }
        store.hold_history(writer.durable);
        // Writers may be waiting for this CPU.
        thread::yield_now();
        Ok(if has_worked {
            Step::Worked
        } else {
            Step::Idle { oldest: writer.state.oldest, bytes: writer.state.bytes }
        })
    }

    fn open<E: Extension>(&self, store: &Store<E>) -> Result<Writer, ArchiveError> {
        // No space may be reclaimed between taking the view and holding what it has.
        store.hold_history(Revision::ZERO);
        let engine = self.disk.open()?;
        let state = match State::load(&*engine)? {
            Some(state) => state,
            None => {
                let oldest = oldest_in_store(&store.view())?;
                let start = oldest.revision.into();
                let state = State { store_id: self.store_id, start, end: start, oldest, bytes: 0 };
                engine.write(Update::new(state).into_batch(), Durability::Synced)?;
                state
            }
        };
        // The next step discards the archive of another store.
        *self.engine.write() = (state.store_id == self.store_id).then(|| engine.clone());
        Ok(Writer { engine, state, durable: state.end.revision, unflushed_bytes: 0 })
    }

    fn discard(&self, writer: &mut Option<Writer>) -> Result<(), EngineError> {
        *writer = None;
        *self.engine.write() = None;
        self.disk.remove()
    }
}

/// An open archive.
struct Writer {
    engine: Arc<dyn Engine>,
    state: State,
    /// All changes before this revision would survive a crash.
    durable: Revision,
    unflushed_bytes: usize,
}

impl Writer {
    /// Copies some of the changes before `compacted`. Returns false if there are none.
    fn copy(&mut self, view: &View, compacted: Revision) -> Result<bool, ArchiveError> {
        if self.state.end.revision >= compacted {
            return Ok(false);
        }
        let mut update = Update::new(State { end: compacted.into(), ..self.state });
        for (copied, record) in view.records_between(self.state.end, compacted.into())?.enumerate() {
            let record = record?;
            if copied == STEP_CHANGES || update.bytes() >= STEP_BYTES {
                update.state.end = record.id;
                break;
            }
            if let Some(earlier) = replaced(&record)?.filter(|earlier| *earlier < self.state.start) {
                update.add(&view.record(earlier)?);
            }
            update.add(&record);
        }
        self.write(update)?;
        Ok(true)
    }

    /// Removes some of the oldest changes, if the archive is larger than `max_bytes` or they were made before
    /// `min_unix_ms`. Returns false if there are none.
    fn trim(&mut self, max_bytes: u64, min_unix_ms: u64) -> Result<bool, ArchiveError> {
        let engine = &*self.engine;
        let mut update = Update::new(self.state);
        for record in format::records(engine, self.state.start, self.state.end)?.take(STEP_CHANGES) {
            let record = record?;
            if update.state.bytes <= max_bytes && record.time_unix_ms >= min_unix_ms {
                break;
            }
            if let Some(earlier) = replaced(&record)? {
                update.remove(&format::record(engine, earlier)?.ok_or_else(|| unreadable(earlier, "it is missing"))?);
            }
            // Otherwise the pair stays until the change that has replaced it is removed.
            if record.is_delete() || self.newest_change(&record)? == Some(record.id) {
                update.remove(&record);
            }
            update.state.start = record.id.next();
            update.state.oldest = Stamp { revision: record.id.revision, unix_ms: record.time_unix_ms };
        }
        let has_removed = update.state != self.state;
        if has_removed {
            self.write(update)?;
        }
        Ok(has_removed)
    }

    /// Returns the newest archived change of a record's key.
    fn newest_change(&self, record: &Record) -> Result<Option<ChangeId>, ArchiveError> {
        let newest = format::changes_of(&*self.engine, record.key(), Revision::MAX)?.next().transpose()?;
        Ok(newest.map(|change| change.id))
    }

    fn write(&mut self, update: Update) -> Result<(), EngineError> {
        self.state = update.state;
        self.unflushed_bytes += update.bytes();
        self.engine.write(update.into_batch(), Durability::Buffered)
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        self.engine.flush()?;
        (self.durable, self.unflushed_bytes) = (self.state.end.revision, 0);
        Ok(())
    }
}
