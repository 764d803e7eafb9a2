//! Proposals that can be neither appended nor forwarded at the moment: those forwarded by other members while no leader
//! is known or leadership is being transferred, and membership changes while another one is in progress.
//!
//! Each proposal arrives here once and leaves for a single destination, so none is ever proposed twice.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// Maximum number of deferred proposals. It exceeds what other members can have outstanding.
const MAX_ENTRIES: usize = 1 << 15;

/// Maximum total size in bytes. Further proposals are dropped, as if the connection had failed.
const MAX_BYTES: usize = 64 << 20;

/// Deferred proposals in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct DeferredProposals {
    entries: VecDeque<DeferredProposal>,
    bytes: usize,
    ticks: u64,
}

/// A deferred proposal, and the first tick at which it may be retried.
#[derive(Debug)]
pub(super) struct DeferredProposal {
    due_at: u64,
    pub(super) entry: Entry,
}

impl DeferredProposals {
    /// Adds a proposal. Returns false if the queue is full.
    #[must_use]
    pub(super) fn add(&mut self, entry: Entry) -> bool {
        self.add_due_at(self.ticks, entry)
    }

    /// Like [`DeferredProposals::add`], but keeps the proposal at least until the next tick.
    #[must_use]
    pub(super) fn add_for_later(&mut self, entry: Entry) -> bool {
        self.add_due_at(self.ticks + 1, entry)
    }

    fn add_due_at(&mut self, due_at: u64, entry: Entry) -> bool {
        let has_room =
            self.entries.len() < MAX_ENTRIES && self.bytes + entry.data.len() <= MAX_BYTES;
        if has_room {
            self.put_back(DeferredProposal { due_at, entry });
        }
        has_room
    }

    /// Returns whether a proposal may be retried now.
    pub(super) fn is_due(&self, proposal: &DeferredProposal) -> bool {
        proposal.due_at <= self.ticks
    }

    /// Queues a proposal again after a failed retry.
    pub(super) fn put_back(&mut self, proposal: DeferredProposal) {
        self.bytes += proposal.entry.data.len();
        self.entries.push_back(proposal);
    }

    /// Removes and returns all proposals.
    pub(super) fn take(&mut self) -> VecDeque<DeferredProposal> {
        self.bytes = 0;
        std::mem::take(&mut self.entries)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Advances by one tick, and drops proposals older than `max_age` ticks. Their proposers have given up, and must
    /// not see them applied much later.
    pub(super) fn tick(&mut self, max_age: u64) {
        self.ticks += 1;

        while let Some(oldest) = self.entries.front()
            && oldest.due_at + max_age < self.ticks
        {
            self.bytes -= oldest.entry.data.len();
            self.entries.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(bytes: usize) -> Entry {
        Entry {
            data: vec![0; bytes].into(),
            ..Entry::default()
        }
    }

    #[test]
    fn deferred_proposals_are_bounded_in_number_and_bytes() {
        let mut deferred = DeferredProposals::default();
        assert!(deferred.add(entry(MAX_BYTES - 1)) && deferred.add(entry(1)));
        assert!(!deferred.add(entry(1)));
        assert_eq!(deferred.take().len(), 2);
        assert!((0..MAX_ENTRIES).all(|_| deferred.add(entry(1))));
        assert!(!deferred.add(entry(1)));
    }

    #[test]
    fn delayed_proposals_wait_for_a_tick() {
        let mut deferred = DeferredProposals::default();
        assert!(deferred.add(entry(1)) && deferred.add_for_later(entry(1)));
        let taken = deferred.take();
        assert_eq!(
            taken
                .iter()
                .map(|proposal| deferred.is_due(proposal))
                .collect::<Vec<_>>(),
            [true, false]
        );
        deferred.tick(2);
        assert!(taken.iter().all(|proposal| deferred.is_due(proposal)));
    }

    #[test]
    fn deferred_proposals_expire() {
        let mut deferred = DeferredProposals::default();
        assert!(deferred.add(entry(MAX_BYTES)));
        deferred.tick(2);
        for proposal in deferred.take() {
            deferred.put_back(proposal);
        }
        deferred.tick(2);
        assert!(!deferred.is_empty());
        deferred.tick(2);
        assert!(
            deferred.is_empty() && deferred.add(entry(MAX_BYTES)),
            "there is room again"
        );
    }
}
