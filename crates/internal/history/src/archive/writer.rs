//! Adds changes to an open archive, and removes the oldest ones.

use std::ops::RangeInclusive;
use std::sync::Arc;

use stentor_mvcc::engine::{Durability, Engine, EngineError, Family};
use stentor_mvcc::{ChangeId, Record, View};
use stentor_proto::Revision;

use super::format::{self, State, Update};
use super::{ArchiveError, Retention, Space};
use crate::Stamp;
use crate::error::unreadable;
use crate::timeline::replaced;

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

/// Maximum time for which removed changes remain in the files, in milliseconds. They may contain secrets.
const RECLAIM_DELAY_MS: u64 = 3_600_000;

/// Time in milliseconds by which a change may be in the future. A later one was made with a wrong clock, and must not
/// keep all changes after it from expiring.
const MAX_SKEW_MS: u64 = 24 * 3_600_000;

/// An open archive.
pub(super) struct Writer {
    engine: Arc<dyn Engine>,
    state: State,
    /// All changes before this revision would survive a crash.
    durable: Revision,
    unflushed_bytes: usize,
    /// The size at which the archive has stopped growing, while space is low.
    reduced_quota: Option<u64>,
    /// Size of the removed changes that may still be in the files, and since when there are any.
    unreclaimed_bytes: u64,
    unreclaimed_since_ms: Option<u64>,
}

impl Writer {
    pub(super) fn new(engine: Arc<dyn Engine>, state: State, now_unix_ms: u64) -> Writer {
        Writer {
            engine,
            state,
            durable: state.end.revision,
            unflushed_bytes: 0,
            reduced_quota: None,
            unreclaimed_bytes: 0,
            // An earlier process may have left some.
            unreclaimed_since_ms: Some(now_unix_ms),
        }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Returns the revision before which all changes would survive a crash.
    pub(super) fn durable(&self) -> Revision {
        self.durable
    }

    /// Copies or removes some changes. Returns false if there was nothing to do.
    pub(super) fn step(
        &mut self,
        view: &View,
        retention: Retention,
        space: Space,
        now_unix_ms: u64,
    ) -> Result<bool, ArchiveError> {
        let current = self.state.bytes.max(MIN_QUOTA_BYTES);
        self.reduced_quota = (space != Space::Enough).then(|| self.reduced_quota.unwrap_or(current));
        let quota = retention.quota_bytes.min(self.reduced_quota.unwrap_or(u64::MAX));
        let age_ms = u64::try_from(retention.age.as_millis()).unwrap_or(u64::MAX);
        let times = now_unix_ms.saturating_sub(age_ms)..=now_unix_ms.saturating_add(MAX_SKEW_MS);
        let compacted = view.compacted().unwrap_or_default();
        // Copying comes before removing by age, since the store and its readers wait for it.
        let has_worked = (self.state.bytes > quota && self.trim(quota, &times)?)
            || self.copy(view, compacted)?
            || self.trim(quota, &times)?;
        let is_copied = self.state.end.revision >= compacted;
        if self.durable < self.state.end.revision && (is_copied || self.unflushed_bytes >= FLUSH_BYTES) {
            self.flush()?;
        }
        Ok(has_worked)
    }

    /// Rewrites the files without the removed changes, if these are many or were removed long ago. May take seconds.
    pub(super) fn reclaim_if_due(&mut self, now_unix_ms: u64) -> Result<(), EngineError> {
        if self.unreclaimed_bytes > 0 {
            self.unreclaimed_since_ms.get_or_insert(now_unix_ms);
        }
        let is_old = self.unreclaimed_since_ms.is_some_and(|since| now_unix_ms.abs_diff(since) >= RECLAIM_DELAY_MS);
        if is_old || self.unreclaimed_bytes >= RECLAIM_BYTES.max(self.state.bytes / 4) {
            self.engine.reclaim(Family::History, Some(&self.state.start.to_bytes()))?;
            self.engine.reclaim(Family::Meta, None)?;
            (self.unreclaimed_bytes, self.unreclaimed_since_ms) = (0, None);
        }
        Ok(())
    }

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

    /// Removes some of the oldest changes, if the archive is larger than `max_bytes` or they were not made at the
    /// kept `times`. Returns false if there are none.
    fn trim(&mut self, max_bytes: u64, times: &RangeInclusive<u64>) -> Result<bool, ArchiveError> {
        let engine = &*self.engine;
        let mut update = Update::new(self.state);
        for record in format::records(engine, self.state.start, self.state.end)?.take(STEP_CHANGES) {
            let record = record?;
            if update.state.bytes <= max_bytes && times.contains(&record.time_unix_ms) {
                break;
            }
            if let Some(earlier) = replaced(&record)? {
                update.remove(&format::record(engine, earlier)?.ok_or_else(|| unreadable(earlier, "it is missing"))?);
            }
            // A put that a later change in the archive has replaced is removed with that change.
            if record.is_delete() || self.newest_change(&record)? == Some(record.id) {
                update.remove(&record);
            }
            update.state.start = record.id.next();
            let is_plausible = record.time_unix_ms <= *times.end();
            let unix_ms = if is_plausible { record.time_unix_ms } else { update.state.oldest.unix_ms };
            update.state.oldest = Stamp { revision: record.id.revision, unix_ms };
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
