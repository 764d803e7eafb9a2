//! Keeps compacted history in an engine of its own.
//!
//! The archive pins the store's history with [`Store::hold_history`] until it has a durable copy. It contains a
//! contiguous range of changes, and the pair that each of them replaced. So it knows all states of a key that changed
//! in that range. For any other key, the store still has the right pair.
//!
//! The quota, hashes and snapshots of the store don't include the archive. A second compacted revision in the store would
//! save the copy, but every kept version would then stay in the index in memory, and travel in every snapshot.
//!
//! An archive that can't be used is *set aside*: moved away, and replaced by an empty one. Data is deleted only because
//! of its age, the quota, or a nearly full disk.
//!
//! Lock order: `Archive::work`, then `Archive::engine`, or the locks of the store. No lock is taken under
//! `Archive::archived`.

mod ages;
mod disk;
mod view;
mod writer;

use std::mem;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{FairMutex, Mutex, RwLock};
use stentor_conventions::cpu;
use stentor_proto::Revision;

use crate::engine::{Durability, Engine, EngineError, Family};
use crate::{Extension, Store, View};

pub use disk::{ArchiveDisk, MemoryDisk, Space};
pub use view::ArchiveView;
use writer::ArchiveWriter;

use super::archive_format::{ArchiveUpdate, Extent};
use super::timeline::oldest_from;
use super::{Error, Stamp, Timeline};

/// Time for which a failing archive keeps the store's history pinned, so that a short failure leaves no gap.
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
pub enum ArchiveStep {
    /// Some changes were copied or removed, and there may be more.
    Worked,
    /// The archive can't be used, and was set aside. The next step starts an empty one.
    SetAside(SetAsideReason),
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
    /// The archive has all changes of these revisions. Later revisions are added once they are compacted.
    Revisions(Range<Revision>),
}

/// Reason why an archive was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetAsideReason {
    /// Some of its data can't be read.
    #[error("it is damaged")]
    Damaged,
    /// The archive has the id of another store.
    #[error("it belongs to another store")]
    Foreign,
    /// The store was replaced by an older copy of itself.
    #[error("the store has gone back to an earlier state")]
    Abandoned,
    /// The store no longer has the changes that follow the archive's end.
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

impl ArchiveError {
    fn is_lack_of_space(&self) -> bool {
        matches!(
            self,
            ArchiveError::ShortOfSpace
                | ArchiveError::Archive(crate::Error::Engine(EngineError::Full(_)))
        )
    }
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
    /// The compacted revision when history was first pinned. An imported store may never have had earlier changes.
    first_held: Revision,
    /// Readers hold this lock, since the engine must be closed before it is moved.
    engine: RwLock<Option<Arc<dyn Engine>>>,
    /// True if a reader has found damage.
    is_damaged: AtomicBool,
    /// Fair, because steps can follow each other closely and would starve other threads.
    work: FairMutex<ArchiveWork>,
    /// The revisions after the last step. They have a lock of their own, so that reading them never waits for the disk.
    archived: Mutex<Archived>,
    observers: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

/// State that is kept between steps.
#[derive(Default)]
struct ArchiveWork {
    writer: Option<ArchiveWriter>,
    /// The engine of the store whose history the open archive is known to share. A received store has another.
    matched_engine: Option<Weak<dyn Engine>>,
    has_caught_up: bool,
    failing_since: Option<Duration>,
    /// When an archive was last set aside, unless all of them were removed since.
    set_aside_at: Option<Duration>,
}

/// How an open archive relates to the history of its store.
enum Continuity {
    /// The store continues the archive.
    Continued,
    /// The archive has later revisions than the store, so the two can't be compared yet.
    Ahead,
    Broken(SetAsideReason),
}

impl Archive {
    /// Creates the archive of a store, and pins the store's history with [`Store::hold_history`], so that no change is
    /// reclaimed before it is archived. Call this before the store starts to reclaim space.
    ///
    /// # Errors
    /// Returns [`EngineError::TooNew`] if the archive was written by a newer version. Running without that archive
    /// would leave a gap in it. Other errors are reported by the first call of [`Archive::step`].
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

        // An earlier process may have set archives aside. Treat them as set aside at time zero, so that they are
        // eventually removed.
        let work = FairMutex::new(ArchiveWork {
            set_aside_at: Some(Duration::ZERO),
            ..ArchiveWork::default()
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

    /// Copies some compacted changes, or removes some old ones. Call it until it returns [`ArchiveStep::Idle`]: after each
    /// compaction, and every few seconds. An archive is only continued with the `store_id` that it was begun with.
    /// `now` is the time since the archive was created, by a monotonic clock.
    ///
    /// # Errors
    /// Returns an [`ArchiveError`] after closing the archive. If space is short, or steps have failed for a minute, the
    /// store's history is no longer pinned.
    pub fn step<E: Extension>(
        &self,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<ArchiveStep, ArchiveError> {
        let work = &mut *self.work.lock();
        let step = match self.try_step(work, store, store_id, now) {
            Err(ArchiveError::Archive(error)) if error.is_damage() => {
                self.set_aside(work, SetAsideReason::Damaged, now)
            }
            step => step,
        };

        match &step {
            Ok(_) => {
                work.failing_since = None;
                self.publish(self.archived_after(work));
            }
            Err(error) => self.close_after_failure(work, store, error, now),
        }
        step
    }

    /// Closes the archive after a failed step. Lets the store reclaim its history if space is short, or once the
    /// failure has lasted for [`GRACE_PERIOD`].
    fn close_after_failure<E: Extension>(
        &self,
        work: &mut ArchiveWork,
        store: &Store<E>,
        error: &ArchiveError,
        now: Duration,
    ) {
        self.publish(Archived::Nothing);
        self.close(work);

        if !error.is_lack_of_space() {
            let failing_since = *work.failing_since.get_or_insert(now);
            if now.saturating_sub(failing_since) < GRACE_PERIOD {
                return;
            }
        }
        store.hold_history(Revision::MAX);
    }

    fn archived_after(&self, work: &ArchiveWork) -> Archived {
        match &work.writer {
            Some(writer) if self.is_open_to_readers() => {
                Archived::Revisions(writer.extent.revisions())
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

    /// Declares that the store has applied all writes that were acknowledged before the archive was created. If the
    /// archive is still [ahead](ArchiveStep::Ahead), its history has diverged, and the next step sets it aside.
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
            .map(|writer| writer.extent.end.revision)
    }

    /// Calls `read` with the history of a view. That history includes the archive if the archive's [end](Archive::end)
    /// has reached the view's compacted revision. If the archive turns out to be damaged, `read` is called again
    /// without it.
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
        let result = Timeline::with_archive(view, &*snapshot).and_then(|timeline| read(&timeline));
        if !is_damage(&result) {
            return result;
        }

        // If the store alone shows no damage, the damage must be in the archive.
        let result = read(&Timeline::new(view));
        if !is_damage(&result) {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Does the work of [`Archive::step`], which handles the errors.
    fn try_step<E: Extension>(
        &self,
        work: &mut ArchiveWork,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<ArchiveStep, ArchiveError> {
        let space = self.disk.space();
        if let Some(step) = self.free_space(work, space, now)? {
            return Ok(step);
        }

        let writer = match &mut work.writer {
            Some(writer) => writer,
            closed => closed.insert(self.open(store, store_id, now)?),
        };
        let view = store.view();
        let extent = writer.extent;
        let engine = Arc::downgrade(&view.state().engine);
        let is_matched = work
            .matched_engine
            .as_ref()
            .is_some_and(|matched| matched.ptr_eq(&engine));
        // Checking the seal reads history, so do it once for each engine.
        let seal = extent.seal.filter(|_| !is_matched);
        match self.continuity(Extent { seal, ..extent }, &view, store_id)? {
            Continuity::Continued => work.matched_engine = Some(engine),
            Continuity::Ahead if !work.has_caught_up => return Ok(ArchiveStep::Ahead),
            Continuity::Ahead => return self.discard(work, extent, SetAsideReason::Abandoned, now),
            Continuity::Broken(reason) => return self.discard(work, extent, reason, now),
        }
        if !self.is_open_to_readers() {
            *self.engine.write() = Some(writer.engine.clone());
        }

        let has_worked = writer.step(&view, self.retention, space, now)?;
        drop(view);
        // Release only what the archive has flushed. If the store reclaimed more, a crash would leave a gap.
        store.hold_history(writer.durable);
        if !has_worked {
            writer.reclaim_if_due(now)?;
        }

        cpu::give_way();
        Ok(if has_worked {
            ArchiveStep::Worked
        } else {
            ArchiveStep::Idle {
                oldest: writer.extent.oldest,
                bytes: writer.extent.bytes,
            }
        })
    }

    /// Deletes the archives that were set aside once they have expired or the disk is full. If the disk stays full, the
    /// next call deletes the current archive. Returns `None` if nothing had to be deleted.
    fn free_space(
        &self,
        work: &mut ArchiveWork,
        space: Space,
        now: Duration,
    ) -> Result<Option<ArchiveStep>, ArchiveError> {
        let is_exhausted = space == Space::Exhausted;
        if let Some(since) = work.set_aside_at
            && (is_exhausted || now.saturating_sub(since) > self.retention.age)
        {
            work.set_aside_at = None;
            self.disk.remove_set_aside()?;
            return Ok(Some(ArchiveStep::Worked));
        }

        if !is_exhausted {
            return Ok(None);
        }
        if !self.disk.exists() {
            return Err(ArchiveError::ShortOfSpace);
        }

        self.close(work);
        self.disk.remove()?;
        Ok(Some(ArchiveStep::Removed))
    }

    /// Returns whether readers have access to the engine.
    fn is_open_to_readers(&self) -> bool {
        self.engine.read().is_some()
    }

    /// Decides whether an archive with this extent belongs to the history of `view`.
    fn continuity(
        &self,
        extent: Extent,
        view: &View,
        store_id: u64,
    ) -> Result<Continuity, ArchiveError> {
        if self.is_damaged.load(Ordering::Relaxed) {
            return Ok(Continuity::Broken(SetAsideReason::Damaged));
        }
        if extent.store_id != store_id {
            return Ok(Continuity::Broken(SetAsideReason::Foreign));
        }
        if view.complete_from() > extent.end.revision {
            return Ok(Continuity::Broken(SetAsideReason::Gap));
        }

        // The seal is the store's revision and history checksum at the last copy. If the store's checksum at that
        // revision is different now, its history has diverged.
        if let Some(seal) = extent.seal {
            if seal.revision > view.revision() {
                return Ok(Continuity::Ahead);
            }
            let sum = view
                .history_sum(seal.revision)
                .map_err(ArchiveError::Store)?;
            if sum != seal.sum {
                return Ok(Continuity::Broken(SetAsideReason::Abandoned));
            }
        }
        Ok(Continuity::Continued)
    }

    /// Sets an unusable archive aside, or removes it if it is empty.
    fn discard(
        &self,
        work: &mut ArchiveWork,
        extent: Extent,
        reason: SetAsideReason,
        now: Duration,
    ) -> Result<ArchiveStep, ArchiveError> {
        if extent.bytes > 0 {
            return self.set_aside(work, reason, now);
        }

        self.close(work);
        self.disk.remove()?;
        Ok(ArchiveStep::Worked)
    }

    fn open<E: Extension>(
        &self,
        store: &Store<E>,
        store_id: u64,
        now: Duration,
    ) -> Result<ArchiveWriter, ArchiveError> {
        // Pin all history first, so that the store can't reclaim the changes at which a new archive starts.
        store.hold_history(Revision::ZERO);
        let engine = self.disk.open()?;
        if let Some(extent) = Extent::load(&*engine)? {
            return ArchiveWriter::new(engine, extent, now);
        }

        if engine.scan(Family::History, &[], None)?.next().is_some() {
            return Err(crate::Error::inconsistent("the state of the archive is missing").into());
        }

        let extent = self.initialize(&*engine, &store.view(), store_id)?;
        ArchiveWriter::new(engine, extent, now)
    }

    /// Turns an empty engine into an archive that starts at the oldest pinned change of the store.
    fn initialize(
        &self,
        engine: &dyn Engine,
        view: &View,
        store_id: u64,
    ) -> Result<Extent, ArchiveError> {
        // The store may have been compacted since `Archive::new`. Those changes are pinned, so include them.
        let oldest_pinned = view.complete_from().max(self.first_held);
        let oldest = oldest_from(view, oldest_pinned).map_err(ArchiveError::Store)?;
        let start = oldest.revision.into();

        let extent = Extent {
            store_id,
            start,
            end: start,
            oldest,
            bytes: 0,
            seal: None,
        };
        engine.write(ArchiveUpdate::new(extent).into_batch(), Durability::Synced)?;
        Ok(extent)
    }

    fn close(&self, work: &mut ArchiveWork) {
        work.writer = None;
        work.matched_engine = None;
        *self.engine.write() = None;
        self.is_damaged.store(false, Ordering::Relaxed);
    }

    fn set_aside(
        &self,
        work: &mut ArchiveWork,
        reason: SetAsideReason,
        now: Duration,
    ) -> Result<ArchiveStep, ArchiveError> {
        self.close(work);
        self.disk.set_aside()?;
        work.set_aside_at = Some(now);
        Ok(ArchiveStep::SetAside(reason))
    }
}

fn is_damage<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Store(error)) if error.is_damage())
}
