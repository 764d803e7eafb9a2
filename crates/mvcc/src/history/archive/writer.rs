//! Adds changes to an open archive, and removes the oldest ones.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_proto::storagepb::ArchiveAges;

use super::ages;
use crate::engine::{Durability, Engine, EngineError, Family};
use crate::history::archive_format::{self, ArchiveUpdate, Extent, Seal};
use crate::history::timeline::replaced;
use crate::history::{ArchiveError, Retention, Space, Stamp};
use crate::{ChangeId, Record, View};

/// Maximum number of changes that a step copies or removes.
const STEP_CHANGES: usize = 256;

/// Size in bytes at which a step ends.
const STEP_BYTES: usize = 4 << 20;

/// Number of copied bytes after which the archive is flushed during a large compaction, so that the store can reclaim
/// their space.
const FLUSH_BYTES: usize = 32 << 20;

/// Size in bytes that an archive may have even if space is low.
const MIN_QUOTA_BYTES: u64 = 8 << 20;

/// Minimum number of removed bytes for which the files are rewritten early.
const RECLAIM_BYTES: u64 = 32 << 20;

/// Maximum time for which removed changes remain in the files. They may contain secrets.
const RECLAIM_DELAY: Duration = Duration::from_secs(3_600);

/// Interval at which the ages are made durable. After a crash, changes are kept longer by up to this time.
const AGE_FLUSH_PERIOD: Duration = Duration::from_secs(600);

/// An open archive. All times are on the clock that is passed to [`Archive::step`](super::Archive::step).
pub(super) struct ArchiveWriter {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) extent: Extent,
    ages: ArchiveAges,
    aged_at: Duration,
    flushed_at: Duration,
    /// All changes before this revision would survive a crash.
    pub(super) durable: Revision,
    unflushed_bytes: usize,
    /// While space is low: the size in bytes at which the archive stopped growing.
    reduced_quota: Option<u64>,
    /// Size of the removed changes that may still be in the files, and since when there are any.
    unreclaimed_bytes: u64,
    unreclaimed_since: Option<Duration>,
}

impl ArchiveWriter {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        extent: Extent,
        now: Duration,
    ) -> Result<ArchiveWriter, ArchiveError> {
        Ok(ArchiveWriter {
            ages: archive_format::ages(&*engine)?,
            aged_at: now,
            flushed_at: now,
            engine,
            extent,
            durable: extent.end.revision,
            unflushed_bytes: 0,
            reduced_quota: None,
            unreclaimed_bytes: 0,
            // An earlier process may have left removed changes in the files.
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
        let quota = self.adjust_quota(retention, space);
        self.age(view.revision(), retention.age, now)?;
        let expired = ages::expired(&self.ages, retention.age);
        let compacted = view.compacted().unwrap_or_default();

        // Do one piece of work, by priority: get below the quota, copy, remove expired changes. Copying comes before
        // expiry because the store and its readers wait for it.
        let has_worked = (self.extent.bytes > quota && self.trim(quota, expired)?)
            || self.copy(view, compacted)?
            || self.trim(quota, expired)?;

        let is_copied = self.extent.end.revision >= compacted;
        if self.durable < self.extent.end.revision
            && (is_copied || self.unflushed_bytes >= FLUSH_BYTES)
        {
            self.flush(now)?;
        }
        Ok(has_worked)
    }

    /// Returns the quota in bytes. While space is low, the archive keeps the size that it had when the shortage began.
    fn adjust_quota(&mut self, retention: Retention, space: Space) -> u64 {
        if space == Space::Enough {
            self.reduced_quota = None;
            return retention.quota_bytes;
        }

        let current = self.extent.bytes.max(MIN_QUOTA_BYTES);
        let reduced = *self.reduced_quota.get_or_insert(current);
        retention.quota_bytes.min(reduced)
    }

    /// Rewrites the files without the removed changes, if those take much space or were removed long ago. May take
    /// seconds.
    pub(super) fn reclaim_if_due(&mut self, now: Duration) -> Result<(), EngineError> {
        if self.unreclaimed_bytes > 0 {
            self.unreclaimed_since.get_or_insert(now);
        }

        let is_old = self
            .unreclaimed_since
            .is_some_and(|since| now.saturating_sub(since) >= RECLAIM_DELAY);
        if is_old || self.unreclaimed_bytes >= RECLAIM_BYTES.max(self.extent.bytes / 4) {
            self.engine
                .reclaim(Family::History, Some(&self.extent.start.to_bytes()))?;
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
            let mut update = ArchiveUpdate::new(self.extent);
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
        if self.extent.end.revision >= compacted {
            return Ok(false);
        }

        let update = self
            .next_changes(view, compacted)
            .map_err(ArchiveError::Store)?;
        self.write(update)?;
        Ok(true)
    }

    /// Reads the next changes after the archive's end from the store, and returns the update that appends them.
    fn next_changes(
        &self,
        view: &View,
        compacted: Revision,
    ) -> Result<ArchiveUpdate, crate::Error> {
        let seal = Some(Seal {
            revision: view.revision(),
            sum: view.history_sum(view.revision())?,
        });
        let mut update = ArchiveUpdate::new(Extent {
            end: compacted.into(),
            seal,
            ..self.extent
        });

        let records = view.records_between(self.extent.end, compacted.into())?;
        for (copied, record) in records.enumerate() {
            let record = record?;
            if copied == STEP_CHANGES || update.bytes() >= STEP_BYTES {
                update.extent.end = record.id;
                break;
            }

            // The archive also needs the put that this change replaced. A put at or after `start` was copied already.
            if let Some(replaced_id) = replaced(&record)?
                && replaced_id < self.extent.start
            {
                update.add(&view.record(replaced_id)?);
            }
            update.add(&record);
        }
        Ok(update)
    }

    /// Removes a batch of the oldest changes: those up to revision `expired`, and more while the archive exceeds
    /// `max_bytes`. Returns whether anything was removed.
    fn trim(&mut self, max_bytes: u64, expired: Revision) -> Result<bool, ArchiveError> {
        let engine = &*self.engine;
        let mut update = ArchiveUpdate::new(self.extent);
        let oldest_first = archive_format::records(engine, self.extent.start, self.extent.end)?;
        for record in oldest_first.take(STEP_CHANGES) {
            let record = record?;
            if update.extent.bytes <= max_bytes && record.id.revision > expired {
                break;
            }

            if let Some(replaced_id) = replaced(&record)? {
                let put = archive_format::record(engine, replaced_id)?
                    .ok_or_else(|| crate::Error::missing(replaced_id))?;
                update.remove(&put);
            }
            // Keep a put that a later archived change replaced. It is removed together with that change, as above.
            if record.is_delete() || self.newest_change(&record)? == Some(record.id) {
                update.remove(&record);
            }

            update.extent.start = record.id.next();
            update.extent.oldest = Stamp {
                revision: record.id.revision,
                unix_ms: record.time_unix_ms,
            };
        }

        let has_removed = update.extent != self.extent;
        if has_removed {
            self.unreclaimed_bytes += self.extent.bytes.saturating_sub(update.extent.bytes);
            self.write(update)?;
        }
        Ok(has_removed)
    }

    /// Returns the newest archived change of a record's key.
    fn newest_change(&self, record: &Record) -> Result<Option<ChangeId>, ArchiveError> {
        let newest = archive_format::changes_of(&*self.engine, record.key(), Revision::MAX)?
            .next()
            .transpose()?;
        Ok(newest.map(|change| change.id))
    }

    fn write(&mut self, update: ArchiveUpdate) -> Result<(), EngineError> {
        self.extent = update.extent;
        self.unflushed_bytes += update.bytes();
        self.engine.write(update.into_batch(), Durability::Buffered)
    }

    fn flush(&mut self, now: Duration) -> Result<(), EngineError> {
        self.engine.flush()?;
        self.durable = self.extent.end.revision;
        self.unflushed_bytes = 0;
        self.flushed_at = now;
        Ok(())
    }
}
