//! Pending linearizable reads.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Checker, Violation};

/// Number of ticks after which a round is considered lost.
const ROUND_TIMEOUT: u64 = 12;

#[derive(Clone, Copy, Debug)]
struct Read {
    member: u64,
    incarnation: u64,
    /// Minimum index that the read must see.
    min_index: u64,
    requested_at: u64,
    /// Index from which the read may be served.
    index: Option<u64>,
}

impl Read {
    fn is_late(&self, now: u64) -> bool {
        self.index.is_none() && self.requested_at + ROUND_TIMEOUT < now
    }
}

/// Pending reads by their last round.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    open: BTreeMap<u64, Read>,
    rounds: u64,
}

impl Reads {
    pub(crate) fn begin(&mut self, member: u64, incarnation: u64, min_index: u64, now: u64) -> u64 {
        self.rounds += 1;
        self.open.insert(
            self.rounds,
            Read {
                member,
                incarnation,
                min_index,
                requested_at: now,
                index: None,
            },
        );
        self.rounds
    }

    pub(crate) fn may_read(&mut self, member: u64, round: u64, index: u64) {
        if let Some(read) = self
            .open
            .get_mut(&round)
            .filter(|read| read.member == member)
        {
            read.index.get_or_insert(index);
        }
    }

    /// Serves all reads that a store at `applied` can. Returns their number.
    pub(crate) fn serve(
        &mut self,
        member: u64,
        incarnation: u64,
        applied: u64,
        check: &mut Checker,
    ) -> Result<u64, Violation> {
        let mut served = 0;
        for (round, read) in self.open.clone() {
            let can = read.member == member && read.incarnation == incarnation;
            if let Some(index) = read.index.filter(|index| can && *index <= applied) {
                self.open.remove(&round);
                check.served(member, read.min_index, index)?;
                served += 1;
            }
        }
        Ok(served)
    }

    /// Returns members with overdue reads, and their incarnations.
    pub(crate) fn overdue(&self, now: u64) -> BTreeSet<(u64, u64)> {
        self.open
            .values()
            .filter(|read| read.is_late(now))
            .map(|read| (read.member, read.incarnation))
            .collect()
    }

    /// Requests a new round for all pending reads of a member. The newest read determines the minimum index.
    pub(crate) fn retry(&mut self, member: u64, incarnation: u64, now: u64) -> u64 {
        self.rounds += 1;
        let is_overdue = |read: &Read| {
            (read.member, read.incarnation) == (member, incarnation) && read.is_late(now)
        };
        let newest = self
            .open
            .values()
            .copied()
            .filter(is_overdue)
            .max_by_key(|read| read.min_index);
        self.open.retain(|_, read| !is_overdue(read));
        self.open.extend(newest.map(|read| {
            (
                self.rounds,
                Read {
                    requested_at: now,
                    ..read
                },
            )
        }));
        self.rounds
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.open.is_empty()
    }

    /// Drops reads of members that have crashed.
    pub(crate) fn drop_crashed(&mut self, is_there: impl Fn(u64, u64) -> bool) {
        self.open
            .retain(|_, read| is_there(read.member, read.incarnation));
    }
}
