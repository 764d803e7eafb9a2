//! Keeps compacted history in an engine of its own.
//!
//! The archive [holds](Store::hold_history) the store's history until it has a durable copy. It contains a contiguous
//! range of changes, and for each of them the pair that it has replaced. So it knows all states of a key that has
//! changed in that range. For any other key, the store still has the right pair.
//!
//! The quota, hashes and snapshots of the store don't include the archive. A second compacted revision in the store would
//! save the copy, but every kept version would then stay in the index in memory, and travel in every snapshot.
//!
//! An archive that can't be used is set aside. Only age, the quota and a nearly full disk remove anything.
//!
//! Lock order: `Archive::work`, then `Archive::engine`, or the locks of the store. No lock is taken under
//! `Archive::archived`.

mod ages;
mod disk;
pub(crate) mod format;
mod view;
mod writer;

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use stentor_proto::Revision;

use crate::engine::{Durability, Engine, EngineError, Family};
use crate::{Extension, Store, View};

pub use disk::{ArchiveDisk, MemoryDisk, Space};
use format::{Extent, Update};
pub use view::ArchiveView;
use writer::Writer;

use super::timeline::oldest_from;
use super::{Error, Stamp, Timeline};

/// Time for which an archive that fails still holds the store's history, so that a short failure leaves no gap.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Limits of an archive. The oldest changes are removed when either one is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Maximum age of a change. Only the time in which the archive is open counts.
    pub age: Duration,
    /// Maximum size of the archive before compression, in bytes.
    pub quota_bytes: u64,
}

/// Result of [`Archive::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Some changes were copied or removed, and there may be more.
    Worked,
    /// The archive can't be used, and was set aside. The next step starts an empty one.
    SetAside(Unusable),
    /// The archive has seen later revisions than the store has. It isn't used until the store gets there, or
    /// [`Archive::store_has_caught_up`] is called.
    Ahead,
    /// The disk was nearly full, so the archive was removed.
    Removed,
    /// There is nothing to do until the next compaction, or until a change gets too old.
    Idle {
        /// Oldest revision that can be read.
        oldest: Stamp,
        /// Size of the archive before compression, in bytes.
        bytes: u64,
    },
}

/// The revisions that an archive has; see [`Archive::revisions`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Archived {
    /// The archive is being opened, or waits for its store to catch up.
    Unknown,
    /// The archive can't be used at the moment.
    Nothing,
    /// It has all changes of these revisions. Later ones follow once they are compacted.
    Revisions(Range<Revision>),
}

/// Reason why an archive was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// Some of its data can't be read.
    #[error("it is damaged")]
    Damaged,
    /// The archive has the id of another store.
    #[error("it belongs to another store")]
    Foreign,
    /// The store was replaced by an older copy of itself.
    #[error("the store has gone back to an earlier state")]
    Abandoned,
    /// The store no longer has the changes that follow it.
    #[error("the store was compacted beyond its end")]
    Gap,
}

/// Reason why an archive is closed for now. It keeps its content, and a later [`Archive::step`] opens it again.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The store needs the space.
    #[error("the disk is nearly full: free some space")]
    ShortOfSpace,
    /// The archive can't be read or written.
    #[error(transparent)]
    Archive(#[from] crate::Error),
    /// The store can't be read.
    #[error(transparent)]
    Store(crate::Error),
}

impl From<EngineError> for ArchiveError {
    fn from(error: EngineError) -> ArchiveError {
        ArchiveError::Archive(error.into())
    }
}

/// The compacted history of a store.
///
/// Call [`Archive::step`] from a background thread. Writes never wait for the archive. Reclaiming the space of a
/// compaction does, but not for long if the archive fails.
pub struct Archive {
    disk: Arc<dyn ArchiveDisk>,
    retention: Retention,
    /// The compacted revision when the hold began. A store that was imported may never have had earlier changes.
    first_held: Revision,
    /// Readers hold this lock, since the engine must be closed before it is moved.
    engine: RwLock<Option<Arc<dyn Engine>>>,
    /// True if a reader has found damage.
    is_damaged: AtomicBool,
    work: Mutex<Work>,
    /// What the last step has left. Readers of this never wait for the disk.
    archived: Mutex<Archived>,
    observers: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

/// State that is kept between steps.
#[derive(Default)]
struct Work {
    writer: Option<Writer>,
    has_caught_up: bool,
    failing_since: Option<Duration>,
    /// When an archive was last set aside, unless all of them were removed since.
    set_aside_at: Option<Duration>,
}

impl Archive {
    /// Creates the archive of a store, and holds its history. Call this before space is reclaimed.
    ///
    /// # Errors
    /// Returns [`EngineError::TooNew`] if a later version has written the disk. Running without that archive would
    /// leave a gap after it. All other errors are left to the first step.
    pub fn new<E: Extension>(
        store: &Store<E>,
        disk: Arc<dyn ArchiveDisk>,
        retention: Retention,
    ) -> Result<Archive, EngineError> {
        if disk.exists()
            && let Err(error @ EngineError::TooNew { .. }) = disk.open()
        {
            return Err(error);
        }
        store.hold_history(Revision::ZERO);
        // An earlier process may have set some aside.
        let work = Mutex::new(Work {
            set_aside_at: Some(Duration::ZERO),
            ..Work::default()
        });
        let first_held = store.view().compacted().unwrap_or_default();
        Ok(Archive {
            disk,
            retention,
            first_held,
            engine: RwLock::default(),
            is_damaged: AtomicBool::new(false),
            work,
            archived: Mutex::new(Archived::Unknown),
            observers: Mutex::default(),
        })
    }

    /// Copies some compacted changes, or removes some old ones. Call it until it returns [`Step::Idle`]: after each
    /// compaction, and every few seconds. An archive is only continued with the `store_id` that it was begun with.
    /// `now` is the time since the archive was created, by a monotonic clock.
    ///
    /// # Errors
    /// Returns an [`ArchiveError`] after closing the archive. If space is short, or steps have failed for a minute, the
    /// store's history is no longer held.
    pub fn step<E: Extension>(
        &self,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<Step, ArchiveError> {
        let work = &mut *self.work.lock();
        let step = match self.try_step(work, store, store_id, now) {
            Err(ArchiveError::Archive(error)) if error.is_damage() => {
                self.set_aside(work, Unusable::Damaged, now)
            }
            step => step,
        };
        let Err(error) = &step else {
            work.failing_since = None;
            self.publish(self.archived_after(work));
            return step;
        };
        self.publish(Archived::Nothing);
        self.close(work);
        let needs_space = matches!(
            error,
            ArchiveError::ShortOfSpace
                | ArchiveError::Archive(crate::Error::Engine(EngineError::Full(_)))
        );
        if needs_space || now.saturating_sub(*work.failing_since.get_or_insert(now)) >= GRACE_PERIOD
        {
            store.hold_history(Revision::MAX);
        }
        step
    }

    fn archived_after(&self, work: &Work) -> Archived {
        match &work.writer {
            Some(writer) if self.engine.read().is_some() => {
                Archived::Revisions(writer.state.revisions())
            }
            _ => Archived::Unknown,
        }
    }

    fn publish(&self, archived: Archived) {
        let before = mem::replace(&mut *self.archived.lock(), archived.clone());
        if before != archived {
            for observer in self.observers.lock().iter() {
                observer();
            }
        }
    }

    /// Returns the revisions that the archive had after its last step. Doesn't block.
    pub fn revisions(&self) -> Archived {
        if self.is_damaged.load(Ordering::Relaxed) {
            return Archived::Nothing;
        }
        self.archived.lock().clone()
    }

    /// Calls `changed` within each step that changes the archive's [revisions](Archive::revisions). It must not block.
    pub fn observe(&self, changed: impl Fn() + Send + 'static) {
        self.observers.lock().push(Box::new(changed));
    }

    /// Reads the archive alone, without its store. Returns `None` if it is closed or can't be read.
    pub fn with_view<T>(&self, read: impl FnOnce(&ArchiveView<'_>) -> T) -> Option<T> {
        let engine = self.engine.read();
        let snapshot = engine.as_ref()?.view();
        let view = ArchiveView::new(&*snapshot, &self.is_damaged)?;
        Some(read(&view))
    }

    /// Declares that the store has all writes that were acknowledged before the archive was created. An archive that is
    /// still [ahead](Step::Ahead) has another history.
    pub fn store_has_caught_up(&self) {
        self.work.lock().has_caught_up = true;
    }

    /// Returns the first revision that is not completely in the archive, or `None` if the archive is not open. Blocks
    /// during a step.
    pub fn end(&self) -> Option<Revision> {
        self.work
            .lock()
            .writer
            .as_ref()
            .map(|writer| writer.state.end.revision)
    }

    /// Reads the history of a view. It includes the archive if its [end](Archive::end) has reached the view's
    /// compacted revision. If the archive turns out to be damaged, `read` is called again without it.
    ///
    /// # Errors
    /// Returns the error of `read`, or an error if the archive can't be read.
    pub fn read<T>(
        &self,
        view: &View,
        mut read: impl FnMut(&Timeline<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let engine = self.engine.read();
        let Some(engine) = &*engine else {
            return read(&Timeline::new(view));
        };
        let snapshot = engine.view();
        let is_damage = |result: &Result<T, Error>| matches!(result, Err(Error::Store(error)) if error.is_damage());
        let result = Timeline::with_archive(view, &*snapshot).and_then(|timeline| read(&timeline));
        if !is_damage(&result) {
            return result;
        }
        let result = read(&Timeline::new(view));
        self.is_damaged
            .fetch_or(!is_damage(&result), Ordering::Relaxed);
        result
    }

    fn try_step<E: Extension>(
        &self,
        work: &mut Work,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<Step, ArchiveError> {
        let space = self.disk.space();
        // Archives that were set aside are removed when their changes have expired, or when space runs out.
        let is_due =
            |since| space == Space::Exhausted || now.saturating_sub(since) > self.retention.age;
        if work.set_aside_at.take_if(|since| is_due(*since)).is_some() {
            self.disk.remove_set_aside()?;
            return Ok(Step::Worked);
        }
        if space == Space::Exhausted {
            if !self.disk.exists() {
                return Err(ArchiveError::ShortOfSpace);
            }
            self.close(work);
            self.disk.remove()?;
            return Ok(Step::Removed);
        }
        let is_in_use = self.engine.read().is_some();
        let writer = match &mut work.writer {
            Some(writer) => writer,
            closed => closed.insert(self.open(store, store_id, now)?),
        };
        let view = store.view();
        let state = writer.state;
        let unusable = match state.seal.filter(|_| !is_in_use) {
            _ if self.is_damaged.load(Ordering::Relaxed) => Some(Unusable::Damaged),
            _ if state.store_id != store_id => Some(Unusable::Foreign),
            _ if view.complete_from() > state.end.revision => Some(Unusable::Gap),
            None => None,
            Some(seal) if seal.revision > view.revision() && !work.has_caught_up => {
                return Ok(Step::Ahead);
            }
            Some(seal) => {
                let sum = view
                    .history_sum(seal.revision)
                    .map_err(ArchiveError::Store)?;
                (seal.revision > view.revision() || sum != seal.sum).then_some(Unusable::Abandoned)
            }
        };
        if let Some(why) = unusable {
            if state.bytes > 0 {
                return self.set_aside(work, why, now);
            }
            // An empty archive isn't worth setting aside.
            self.close(work);
            self.disk.remove()?;
            return Ok(Step::Worked);
        }
        if !is_in_use {
            *self.engine.write() = Some(writer.engine.clone());
        }
        let has_worked = writer.step(&view, self.retention, space, now)?;
        drop(view);
        // Release only what the archive has flushed. If the store reclaimed more, a crash would leave a gap.
        store.hold_history(writer.durable);
        if !has_worked {
            writer.reclaim_if_due(now)?;
        }
        // Writers may be waiting for this CPU.
        thread::yield_now();
        Ok(if has_worked {
            Step::Worked
        } else {
            Step::Idle {
                oldest: writer.state.oldest,
                bytes: writer.state.bytes,
            }
        })
    }

    fn open<E: Extension>(
        &self,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<Writer, ArchiveError> {
        // No space may be reclaimed between taking the view and holding what it has.
        store.hold_history(Revision::ZERO);
        let engine = self.disk.open()?;
        let state = match Extent::load(&*engine)? {
            Some(state) => state,
            None if engine.scan(Family::History, &[], None)?.next().is_some() => {
                return Err(
                    crate::Error::inconsistent("the state of the archive is missing").into(),
                );
            }
            None => {
                // The member already serves, so it may have compacted changes that are still held.
                let view = store.view();
                let held = view.complete_from().max(self.first_held);
                let oldest = oldest_from(&view, held).map_err(ArchiveError::Store)?;
                let start = oldest.revision.into();
                let state = Extent {
                    store_id,
                    start,
                    end: start,
                    oldest,
                    bytes: 0,
                    seal: None,
                };
                engine.write(Update::new(state).into_batch(), Durability::Synced)?;
                state
            }
        };
        Writer::new(engine, state, now)
    }

    fn close(&self, work: &mut Work) {
        work.writer = None;
        *self.engine.write() = None;
        self.is_damaged.store(false, Ordering::Relaxed);
    }

    fn set_aside(
        &self,
        work: &mut Work,
        why: Unusable,
        now: Duration,
    ) -> Result<Step, ArchiveError> {
        self.close(work);
        self.disk.set_aside()?;
        work.set_aside_at = Some(now);
        Ok(Step::SetAside(why))
    }
}
