//! The records that a compaction has found to be obsolete, and has yet to delete.
//!
//! A scan finds them in the order in which they were *replaced*, so they lie all over history. If they were deleted in
//! that order, every few deletions would touch all of the engine's files, which would be rewritten again and again. So
//! they are collected first, and then deleted in a *sweep* from the oldest to the newest, which visits each file once.
//!
//! That order also makes a crash harmless. A record is deleted only after the older one that it has replaced, so a
//! repeated scan still finds every record that is left.

use std::collections::VecDeque;

use crate::ChangeId;

/// Number of records that are collected for a sweep, however small the store is. They take 1 MiB. A guess.
const MIN_SWEEP: usize = 1 << 16;

/// Records that wait to be deleted.
#[derive(Default)]
pub(super) struct ObsoleteRecords {
    /// The records for the next sweep, in the order in which the scan has found them.
    collected: Vec<ChangeId>,
    /// Number of collected records at which a sweep begins.
    limit: usize,
    /// The rest of the current sweep, in ascending order.
    sweep: VecDeque<ChangeId>,
}

impl ObsoleteRecords {
    /// Adds records, and begins a sweep once there are as many as the store has `keys`. The number of sweeps then
    /// doesn't grow with the size of the store, and they need only a fraction of the memory of its key index.
    pub(super) fn collect(&mut self, ids: Vec<ChangeId>, keys: u64) {
        if self.collected.is_empty() {
            // The index shrinks while the scan goes on, so the limit is set only once.
            self.limit = usize::try_from(keys).unwrap_or(usize::MAX).max(MIN_SWEEP);
        }

        self.collected.extend(ids);
        if self.collected.len() >= self.limit {
            self.begin_sweep();
        }
    }

    /// Begins a sweep over the collected records. The previous one must have ended.
    pub(super) fn begin_sweep(&mut self) {
        assert!(self.sweep.is_empty(), "two sweeps overlap");

        let mut ids = std::mem::take(&mut self.collected);
        ids.sort_unstable();
        // A tombstone is found twice if its key was put again.
        ids.dedup();
        self.sweep = ids.into();
    }

    pub(super) fn is_sweeping(&self) -> bool {
        !self.sweep.is_empty()
    }

    /// Returns up to `count` of the next records of the sweep.
    pub(super) fn next(&self, count: usize) -> Vec<ChangeId> {
        self.sweep.iter().copied().take(count).collect()
    }

    /// Notes that the next `count` records of the sweep are deleted.
    pub(super) fn advance(&mut self, count: usize) {
        self.sweep.drain(..count);
        if self.sweep.is_empty() {
            self.sweep.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;

    use super::*;

    fn ids(revisions: impl IntoIterator<Item = usize>) -> Vec<ChangeId> {
        revisions
            .into_iter()
            .map(|number| Revision::new(number as i64).unwrap().into())
            .collect()
    }

    #[test]
    fn a_sweep_visits_each_record_once_in_ascending_order() {
        let mut obsolete = ObsoleteRecords::default();
        obsolete.collect(ids([7, 2, 9]), 3);
        obsolete.collect(ids([9, 4]), 3);
        assert!(!obsolete.is_sweeping());

        obsolete.begin_sweep();
        assert_eq!(obsolete.next(3), ids([2, 4, 7]));
        obsolete.advance(2);
        assert_eq!(obsolete.next(3), ids([7, 9]));
        obsolete.advance(2);
        assert!(!obsolete.is_sweeping());
    }

    #[test]
    fn a_sweep_begins_at_as_many_records_as_the_store_had_keys() {
        let keys = 3 * MIN_SWEEP;
        let mut obsolete = ObsoleteRecords::default();
        obsolete.collect(ids([1]), keys as u64);
        obsolete.collect(ids(2..keys), 0);
        assert!(!obsolete.is_sweeping());

        obsolete.collect(ids([keys]), 0);
        assert_eq!(obsolete.next(usize::MAX).len(), keys);
    }
}
