//! Handles the outputs of the replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use stentor_conventions::bug;
use stentor_mvcc::LogPosition;
use stentor_raft::{
    CommittedEntry, Membership, Outputs, RaftStatus, Replica, ReplicaError, ReplicaMessage, Role,
};

use super::Driver;
use super::purge::CatchingUp;
use super::revocations::Revocations;
use super::unsynced::Unsynced;
use crate::apply::ApplierCommand;
use crate::error::Halt;
use crate::replication::Feed;
use crate::replication::raft::peers::Peers;
use crate::storage::ReceivedStore;

/// The parts of the driver that outputs affect, borrowed while the replica advances.
pub(super) struct OutputSink<'a> {
    feed: &'a mut Feed,
    /// Set if an output can't be processed.
    halt: Option<Halt>,
    peers: &'a Peers,
    vouches: bool,
    catching_up: &'a mut CatchingUp,
    revocations: &'a mut Revocations,
    unsynced: &'a mut Unsynced,
    received: &'a mut Option<ReceivedStore>,
    installed: &'a mut u64,
}

impl Driver {
    /// Calls a method of the replica with a sink for its outputs. Fails if the method or the sink fails.
    pub(super) fn with_outputs(
        &mut self,
        call: impl FnOnce(&mut Replica, &mut OutputSink<'_>) -> Result<(), ReplicaError>,
    ) -> Result<(), Halt> {
        let mut sink = OutputSink {
            halt: None,
            feed: &mut self.feed,
            peers: &self.peers,
            vouches: self.local.vouching.vouches(),
            catching_up: &mut self.catching_up,
            revocations: &mut self.revocations,
            unsynced: &mut self.unsynced,
            received: &mut self.received,
            installed: &mut self.installed,
        };

        call(&mut self.replica, &mut sink).map_err(Arc::new)?;
        sink.halt.map_or(Ok(()), Err)
    }
}

impl Outputs for OutputSink<'_> {
    fn send(&mut self, mut messages: Vec<ReplicaMessage>) {
        // After a failed installation, they would acknowledge a store that this member doesn't have.
        if self.halt.is_some() {
            return;
        }

        if self.vouches {
            messages.iter_mut().for_each(ReplicaMessage::set_vouches);
        }
        self.catching_up.track_snapshots(&messages);
        self.peers.send(messages);
    }

    fn appended(&mut self, index: u64, data: &Bytes) {
        self.revocations.record(index, data);
    }

    fn will_write(&mut self, data: &Bytes) {
        if !self.feed.reads.alone.load(Ordering::Relaxed) {
            self.unsynced.append(data, &self.feed.pending);
        }
    }

    fn commit(&mut self, entries: Vec<CommittedEntry>) {
        self.feed.send(ApplierCommand::Apply(entries));
    }

    fn may_read(&mut self, round: u64, index: u64) {
        let rounds = &mut self.feed.reads.rounds;
        rounds.confirm_each(round, |read| self.revocations.index_for(&read.scope, index));
    }

    fn status_changed(&mut self, status: RaftStatus) {
        if status.role != Role::Leader {
            // Clear this before a vote of this member is sent, or reads could miss the writes of the new leader.
            self.feed.reads.alone.store(false, Ordering::SeqCst);
            // The new leader sends missing data itself.
            self.peers.stop_snapshots();
        }

        // A new leader doesn't know the read index requests that the old one received.
        self.feed.reads.rounds.give_up();
        self.feed.pending.strand_sent();
        if status.role == Role::Leader {
            // Expiries and renewals of leases would wait for what this member has proposed when it last led.
            self.feed.pending.fail_before_term(status.term);
        }
        self.feed.raft_status.send_replace(status);
    }

    fn install(&mut self, position: LogPosition, _: &Membership) {
        let Some(received) = self.received.take() else {
            // The log no longer has the entries that the current store lacks.
            let index = position.index;
            self.halt = Some(bug!("the log was reset to entry {index} without a store").into());
            return;
        };

        *self.installed = position.index;
        self.feed.send(ApplierCommand::Install(received, position));
    }
}
