//! The running checksum of the store after each of the last applied entries.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use tokio::sync::Notify;

/// Number of entries whose checksums are kept: more than are applied while a message is under way.
const KEPT: u64 = 1 << 15;

/// The checksum of a store that has applied the entry at an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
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
    pub(super) fn new(first: Mark) -> Checksums {
        let slots = (0..KEPT).map(|_| AtomicU64::new(0)).collect();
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
        &self.slots[(index % KEPT) as usize]
    }

    fn set(&self, Mark { index, checksum }: Mark, oldest: u64) {
        self.oldest.store(oldest, Release);
        self.slot(index).store(checksum, Release);
        self.newest.store(index, Release);
    }

    /// Forgets all earlier entries, because the store was replaced.
    pub(crate) fn restart_at(&self, mark: Mark) {
        self.set(mark, mark.index);
    }

    /// Adds the entries up to that of `mark`. Those before it keep the previous checksum, since they changed nothing.
    pub(crate) fn add(&self, mark: Mark) {
        let newest = self.newest.load(Acquire);
        let before = self.slot(newest).load(Acquire);
        for index in newest + 1..=mark.index {
            let checksum = if index == mark.index {
                mark.checksum
            } else {
                before
            };
            self.set(
                Mark { index, checksum },
                self.oldest
                    .load(Acquire)
                    .max(index.saturating_sub(KEPT - 1)),
            );
        }
    }

    /// Returns the checksum after an entry, unless that is too old or not applied yet.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        let checksum = (index <= self.applied()).then(|| self.slot(index).load(Acquire))?;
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
    pub(crate) fn newest(&self) -> Option<Mark> {
        let index = Some(self.applied()).filter(|index| *index > 0)?;
        Some(Mark {
            index,
            checksum: self.at(index)?,
        })
    }

    /// Compares the checksum that another member has sent. If that member is ahead, `waiting` keeps one of its marks
    /// until this member has applied that entry, so the two are compared however large the lag is.
    pub(crate) fn compare(&self, mark: Mark, waiting: &mut Option<Mark>) {
        let applied = self.applied();
        let reached = waiting.take_if(|waiting| waiting.index <= applied);
        if mark.index > applied {
            waiting.get_or_insert(mark);
            self.applied_elsewhere.fetch_max(mark.index, Release);
        }
        let differs = |mark: Mark| {
            mark.index > 0 && self.at(mark.index).is_some_and(|own| own != mark.checksum)
        };
        if differs(mark) || reached.is_some_and(differs) {
            self.mismatch.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn mark(index: u64, checksum: u64) -> Mark {
        Mark { index, checksum }
    }

    #[test]
    fn only_recent_entries_have_a_checksum() {
        let checksums = Checksums::new(mark(5, 50));
        checksums.add(mark(7, 70));
        assert_eq!(
            [4, 5, 6, 7, 8].map(|index| checksums.at(index)),
            [None, Some(50), Some(50), Some(70), None]
        );
        checksums.add(mark(KEPT + 6, 1));
        assert_eq!(
            [6, 7, KEPT + 6].map(|index| checksums.at(index)),
            [None, Some(70), Some(1)]
        );
        checksums.restart_at(mark(KEPT + 8, 2));
        assert_eq!(
            (checksums.at(KEPT + 7), checksums.newest()),
            (None, Some(mark(KEPT + 8, 2)))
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
