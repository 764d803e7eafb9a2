//! Keeps compacted history in an engine of its own.
//!
//! The archive [holds](Store::hold_history) the store's history until it has a durable copy. It contains a contiguous
//! range of changes, and for each of them the pair that it has replaced. So it knows all states of a key that has
//! changed in that range. For any other key, the store still has the right pair.
//!
//! Lock order: `Archive::writer`, then `Archive::engine`, or the locks of the store.

mod disk;
pub(crate) mod format;
mod writer;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use stentor_mvcc::engine::{Durability, Engine, EngineError};
use stentor_mvcc::{Extension, Store, View};
use stentor_proto::Revision;

pub use disk::{ArchiveDisk, MemoryDisk, Space};
use format::{State, Update};
use writer::Writer;

use crate::timeline::oldest_in_store;
use crate::{Error, Stamp, Timeline};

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
            // The first error is the one to report. If files remain, they are discarded once the store has a gap to them.
            let _ = self.discard(&mut writer);
        }
        step
    }

    /// Returns the first revision that is not completely in the archive, or `None` if the archive is not open. Blocks
    /// during a step.
    pub fn end(&self) -> Option<Revision> {
        self.writer.lock().as_ref().map(|writer| writer.state().end.revision)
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
        let space = self.disk.space();
        if space == Space::Exhausted {
            return Err(ArchiveError::ShortOfSpace);
        }
        let Some(writer) = open else {
            *open = Some(self.open(store, now_unix_ms)?);
            return Ok(Step::Worked);
        };
        let view = store.view();
        if writer.state().store_id != self.store_id || view.compaction_finished() > writer.state().end.revision {
            self.discard(open)?;
            return Ok(Step::Restarted);
        }
        let has_worked = writer.step(&view, self.retention, space, now_unix_ms)?;
        drop(view);
        store.hold_history(writer.durable());
        if !has_worked {
            writer.reclaim_if_due(now_unix_ms)?;
        }
        // Writers may be waiting for this CPU.
        thread::yield_now();
        Ok(if has_worked {
            Step::Worked
        } else {
            Step::Idle { oldest: writer.state().oldest, bytes: writer.state().bytes }
        })
    }

    fn open<E: Extension>(&self, store: &Store<E>, now_unix_ms: u64) -> Result<Writer, ArchiveError> {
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
        Ok(Writer::new(engine, state, now_unix_ms))
    }

    fn discard(&self, writer: &mut Option<Writer>) -> Result<(), EngineError> {
        *writer = None;
        *self.engine.write() = None;
        self.disk.remove()
    }
}
