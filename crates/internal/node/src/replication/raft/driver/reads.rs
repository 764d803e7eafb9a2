//! Passes linearizable reads to the replica, which finds the entry that each must wait for.

use super::Driver;
use crate::read_barrier::Waiter;

impl Driver {
    /// Takes all reads that are queued.
    pub(super) fn take_queued_reads(&mut self) {
        while let Ok(read) = self.feed.reads.queue.try_recv() {
            self.add_read(read);
        }
    }

    /// Adds a read to the next round, unless its witness makes that unnecessary.
    pub(super) fn add_read(&mut self, read: Waiter) {
        let rounds = &mut self.feed.reads.rounds;
        match read.witness.and_then(|it| self.replica.read_index_with(it)) {
            Some(index) => {
                rounds.add_confirmed(self.revocations.index_for(&read.scope, index), read)
            }
            None => rounds.add(read),
        }
    }

    /// Begins the next round if one is due, and publishes whether this member can be a witness in its calls.
    pub(super) fn request_read_index(&mut self) {
        // A member with an older copy of its data may have forgotten a later term. It also ignores all responses.
        if self.integrity.detector().is_outdated() {
            self.peers.set_witness_term(None);
            return;
        }

        self.peers.set_witness_term(self.replica.witness_term());
        if let Some(round) = self.feed.reads.rounds.next() {
            self.replica.read_index(round);
        }
    }
}
