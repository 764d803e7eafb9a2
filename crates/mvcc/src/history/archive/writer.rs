//! Adds changes to an open archive, and removes the oldest ones.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_proto::storagepb::ArchiveAges;

use super::ages;
use super::format::{self, Extent, Seal, Update};
use crate::engine::{Durability, Engine, EngineError, Family};
use crate::history::timeline::replaced;
use crate::history::{ArchiveError, Retention, Space, Stamp};
use crate::{ChangeId, Record, View};

/// Maximum number of changes that a step copies or removes.
const STEP_CHANGES: usize = 256;

/// Size in bytes at which a step ends.
const STEP_BYTES: usize = 4 << 20;

/// Bytes of a large compaction after which they are made durable, so that the store can reclaim their space.
const FLUSH_BYTES: usize = 32 << 20;

/// Size in bytes that an archive may have even if space is low.
const MIN_QUOTA_BYTES: u64 = 8 << 20;

/// Minimum number of removed bytes for which the files are rewritten early.
const RECLAIM_BYTES: u64 = 32 << 20;

/// Maximum time for which removed changes remain in the files. They may contain secrets.
const RECLAIM_DELAY: Duration = Duration::from_secs(3_600);

/// Interval at which the ages are made durable. After a crash, changes are kept longer by up to this time.
const AGE_FLUSH_PERIOD: Duration = Duration::from_secs(600);

/// An open archive. Its times are those of [`Archive::step`](super::Archive::step).
pub(super) struct Writer {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) state: Extent,
    ages: ArchiveAges,
    aged_at: Duration,
    flushed_at: Duration,
    /// All changes before this revision would survive a crash.
    pub(super) durable: Revision,
    unflushed_bytes: usize,
    /// The size at which the archive has stopped growing, while space is low.
    reduced_quota: Option<u64>,
    /// Size of the removed changes that may still be in the files, and since when there are any.
    unreclaimed_bytes: u64,
    unreclaimed_since: Option<Duration>,
}

impl Writer {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        state: Extent,
        now: Duration,
    ) -> Result<Writer, ArchiveError> {
        Ok(Writer {
            ages: format::ages(&*engine)?,
            aged_at: now,
            flushed_at: now,
            engine,
            state,
            durable: state.end.revision,
            unflushed_bytes: 0,
            reduced_quota: None,
            unreclaimed_bytes: 0,
            // An earlier process may have left some.
            unreclaimed_since: Some(now),
        })
    }

    /// Copies or removes some changes. Returns false if there was nothing to do.
    pub(super) fn step(
        &mut self,
        view: &View,
        retention: Retention,
        space: Space,
        now: Duration,
    ) -> Result<bool, ArchiveError> {
        let current = self.state.bytes.max(MIN_QUOTA_BYTES);
        self.reduced_quota =
            (space != Space::Enough).then(|| self.reduced_quota.unwrap_or(current));
        let quota = retention
            .quota_bytes
            .min(self.reduced_quota.unwrap_or(u64::MAX));
        self.age(view.revision(), retention.age, now)?;
        let expired = ages::expired(&self.ages, retention.age);
        let compacted = view.compacted().unwrap_or_default();
        // Copying comes before removing by age, since the store and its readers wait for it.
        let has_worked = (self.state.bytes > quota && self.trim(quota, expired)?)
            || self.copy(view, compacted)?
            || self.trim(quota, expired)?;
        let is_copied = self.state.end.revision >= compacted;
        if self.durable < self.state.end.revision
            && (is_copied || self.unflushed_bytes >= FLUSH_BYTES)
        {
            self.flush(now)?;
        }
        Ok(has_worked)
    }

    /// Rewrites the files without the removed changes, if these are many or were removed long ago. May take seconds.
    pub(super) fn reclaim_if_due(&mut self, now: Duration) -> Result<(), EngineError> {
        if self.unreclaimed_bytes > 0 {
            self.unreclaimed_since.get_or_insert(now);
        }
        let is_old = self
            .unreclaimed_since
            .is_some_and(|since| now.saturating_sub(since) >= RECLAIM_DELAY);
        if is_old || self.unreclaimed_bytes >= RECLAIM_BYTES.max(self.state.bytes / 4) {
            self.engine
                .reclaim(Family::History, Some(&self.state.start.to_bytes()))?;
            self.engine.reclaim(Family::Meta, None)?;
            self.unreclaimed_bytes = 0;
            self.unreclaimed_since = None;
        }
        Ok(())
    }

    /// Adds the time since the last call to the ages of the changes.
    fn age(
        &mut self,
        newest: Revision,
        retention: Duration,
        now: Duration,
    ) -> Result<(), EngineError> {
        let passed = now.saturating_sub(self.aged_at);
        self.aged_at = now;
        if ages::advance(&mut self.ages, passed, newest, retention) {
            let mut update = Update::new(self.state);
            update.set_ages(&self.ages);
            self.write(update)?;
            if now.saturating_sub(self.flushed_at) >= AGE_FLUSH_PERIOD {
                self.flush(now)?;
            }
        }
        Ok(())
    }

    /// Copies some of the changes before `compacted`. Returns false if there are none.
    fn copy(&mut self, view: &View, compacted: Revision) -> Result<bool, ArchiveError> {
        if self.state.end.revision >= compacted {
            return Ok(false);
        }
        self.write(
            self.next_changes(view, compacted)
                .map_err(ArchiveError::Store)?,
        )?;
        Ok(true)
    }

    /// Reads the changes that follow the archive from the store.
    fn next_changes(&self, view: &View, compacted: Revision) -> Result<Update, crate::Error> {
        let seal = Some(Seal {
            revision: view.revision(),
            sum: view.history_sum(view.revision())?,
        });
        let mut update = Update::new(Extent {
            end: compacted.into(),
            seal,
            ..self.state
        });
        for (copied, record) in view
            .records_between(self.state.end, compacted.into())?
            .enumerate()
        {
            let record = record?;
            if copied == STEP_CHANGES || update.bytes() >= STEP_BYTES {
                update.state.end = record.id;
                break;
            }
            if let Some(earlier) = replaced(&record)?.filter(|earlier| *earlier < self.state.start)
            {
                update.add(&view.record(earlier)?);
            }
            update.add(&record);
        }
        Ok(update)
    }

    /// Removes some of the oldest changes, if the archive is larger than `max_bytes` or they are not newer than
    /// `expired`. Returns false if there are none.
    fn trim(&mut self, max_bytes: u64, expired: Revision) -> Result<bool, ArchiveError> {
        let engine = &*self.engine;
        let mut update = Update::new(self.state);
        for record in format::records(engine, self.state.start, self.state.end)?.take(STEP_CHANGES)
        {
            let record = record?;
            if update.state.bytes <= max_bytes && record.id.revision > expired {
                break;
            }
            if let Some(earlier) = replaced(&record)? {
                update.remove(
                    &format::record(engine, earlier)?
                        .ok_or_else(|| crate::Error::missing(earlier))?,
                );
            }
            // A put that a later change in the archive has replaced is removed with that change.
            if record.is_delete() || self.newest_change(&record)? == Some(record.id) {
                update.remove(&record);
            }
            update.state.start = record.id.next();
            update.state.oldest = Stamp {
                revision: record.id.revision,
                unix_ms: record.time_unix_ms,
            };
        }
        let has_removed = update.state != self.state;
        if has_removed {
            self.unreclaimed_bytes += self.state.bytes.saturating_sub(update.state.bytes);
            self.write(update)?;
        }
        Ok(has_removed)
    }

    /// Returns the newest archived change of a record's key.
    fn newest_change(&self, record: &Record) -> Result<Option<ChangeId>, ArchiveError> {
        let newest = format::changes_of(&*self.engine, record.key(), Revision::MAX)?
            .next()
            .transpose()?;
        Ok(newest.map(|change| change.id))
    }

    fn write(&mut self, update: Update) -> Result<(), EngineError> {
        self.state = update.state;
        self.unflushed_bytes += update.bytes();
        self.engine.write(update.into_batch(), Durability::Buffered)
    }

    fn flush(&mut self, now: Duration) -> Result<(), EngineError> {
        self.engine.flush()?;
        self.durable = self.state.end.revision;
        self.unflushed_bytes = 0;
        self.flushed_at = now;
        Ok(())
    }
}
