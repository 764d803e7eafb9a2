//! The running checksum of the store after each of the last applied entries.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use tokio::sync::Notify;

/// Number of entries whose checksums are kept: more than are applied while a message is under way.
const RING_SIZE: u64 = 1 << 15;

/// The checksum of a store that has applied the entry at an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChecksumMark {
    pub(crate) index: u64,
    pub(crate) checksum: u64,
}

/// A ring of recent checksums. It is lock-free, and only the applier writes to it.
pub(crate) struct Checksums {
    slots: Box<[AtomicU64]>,
    /// Raised before a slot is overwritten.
    oldest: AtomicU64,
    /// Raised after a slot is written.
    newest: AtomicU64,
    /// The last entry that any other member claims to have applied.
    applied_elsewhere: AtomicU64,
    /// Notified when another member claims to have a different checksum.
    pub(crate) mismatch: Notify,
}

impl Checksums {
    pub(super) fn new(first: ChecksumMark) -> Checksums {
        let slots = (0..RING_SIZE).map(|_| AtomicU64::new(0)).collect();
        let checksums = Checksums {
            slots,
            oldest: 0.into(),
            newest: 0.into(),
            applied_elsewhere: 0.into(),
            mismatch: Notify::new(),
        };
        checksums.restart_at(first);
        checksums
    }

    fn slot(&self, index: u64) -> &AtomicU64 {
        &self.slots[(index % RING_SIZE) as usize]
    }

    fn set(&self, ChecksumMark { index, checksum }: ChecksumMark, oldest: u64) {
        self.oldest.store(oldest, Release);
        self.slot(index).store(checksum, Release);
        self.newest.store(index, Release);
    }

    /// Forgets all earlier entries, because the store was replaced.
    pub(crate) fn restart_at(&self, mark: ChecksumMark) {
        self.set(mark, mark.index);
    }

    /// Records the checksum after the entry of `mark`. Entries skipped since the last call changed nothing,
    /// so they get the previous checksum.
    pub(crate) fn add(&self, mark: ChecksumMark) {
        let newest = self.newest.load(Acquire);
        let previous_checksum = self.slot(newest).load(Acquire);

        for index in newest + 1..=mark.index {
            let checksum = if index == mark.index {
                mark.checksum
            } else {
                previous_checksum
            };
            let oldest = self.oldest.load(Acquire);
            let oldest_that_fits = index.saturating_sub(RING_SIZE - 1);
            self.set(
                ChecksumMark { index, checksum },
                oldest.max(oldest_that_fits),
            );
        }
    }

    /// Returns the checksum after an entry, unless that is too old or not applied yet.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        if index > self.applied() {
            return None;
        }

        // Read the slot before `oldest`, which shows whether the applier had overwritten it by then.
        let checksum = self.slot(index).load(Acquire);
        (index >= self.oldest.load(Acquire)).then_some(checksum)
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.newest.load(Acquire)
    }

    /// Returns the last entry that another member has claimed to have applied before this one did.
    pub(crate) fn applied_elsewhere(&self) -> u64 {
        self.applied_elsewhere.load(Acquire)
    }

    /// Returns the newest checksum, or `None` if the member has no data yet.
    pub(crate) fn newest(&self) -> Option<ChecksumMark> {
        let index = self.applied();
        if index == 0 {
            return None;
        }

        let checksum = self.at(index)?;
        Some(ChecksumMark { index, checksum })
    }

    /// Compares another member's checksum with this member's at the same index, and notifies `mismatch` if
    /// they differ.
    ///
    /// If the other member is ahead, its checksum is kept in `waiting` until this member has applied that
    /// entry. So the two are compared however large the lag is.
    pub(crate) fn compare(&self, mark: ChecksumMark, waiting: &mut Option<ChecksumMark>) {
        let applied = self.applied();
        let reached = waiting.take_if(|waiting| waiting.index <= applied);
        if mark.index > applied {
            waiting.get_or_insert(mark);
            self.applied_elsewhere.fetch_max(mark.index, Release);
        }

        if self.differs_from(mark) || reached.is_some_and(|reached| self.differs_from(reached)) {
            self.mismatch.notify_one();
        }
    }

    /// Returns whether this member is known to have another checksum after the entry of `mark`.
    fn differs_from(&self, mark: ChecksumMark) -> bool {
        mark.index > 0 && self.at(mark.index).is_some_and(|own| own != mark.checksum)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn mark(index: u64, checksum: u64) -> ChecksumMark {
        ChecksumMark { index, checksum }
    }

    #[test]
    fn only_recent_entries_have_a_checksum() {
        let checksums = Checksums::new(mark(5, 50));
        checksums.add(mark(7, 70));
        assert_eq!(
            [4, 5, 6, 7, 8].map(|index| checksums.at(index)),
            [None, Some(50), Some(50), Some(70), None]
        );
        checksums.add(mark(RING_SIZE + 6, 1));
        assert_eq!(
            [6, 7, RING_SIZE + 6].map(|index| checksums.at(index)),
            [None, Some(70), Some(1)]
        );
        checksums.restart_at(mark(RING_SIZE + 8, 2));
        assert_eq!(
            (checksums.at(RING_SIZE + 7), checksums.newest()),
            (None, Some(mark(RING_SIZE + 8, 2)))
        );
    }

    #[test]
    fn a_member_that_always_lags_is_compared() {
        for (theirs, is_mismatch) in [(10, false), (11, true)] {
            let checksums = Checksums::new(mark(1, 10));
            let mut waiting = None;
            for index in 2..6 {
                checksums.add(mark(index, 10));
                checksums.compare(mark(index + 3, theirs), &mut waiting);
            }
            assert_eq!(
                checksums.mismatch.notified().now_or_never().is_some(),
                is_mismatch
            );
        }
    }
}
