//! Handles the outputs of the replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use stentor_mvcc::LogPosition;
use stentor_proto::bug;
use stentor_raft::{
    Committed, Membership, Message, Outputs, RaftStatus, Replica, ReplicaError, Role,
};

use super::Driver;
use super::purge::CatchingUp;
use super::revocations::Revocations;
use super::unsynced::Unsynced;
use crate::apply::Work;
use crate::error::Halt;
use crate::read_barrier::Scope;
use crate::replication::Feed;
use crate::replication::raft::peers::Peers;
use crate::storage::ReceivedStore;

/// The parts of the driver that outputs affect, borrowed while the replica advances.
pub(super) struct Sink<'a> {
    feed: &'a mut Feed,
    /// Set if an output can't be processed.
    halt: Option<Halt>,
    peers: &'a Peers,
    catching_up: &'a mut CatchingUp,
    revocations: &'a mut Revocations,
    unsynced: &'a mut Unsynced,
    received: &'a mut Option<ReceivedStore>,
    installed: &'a mut u64,
}

impl Driver {
    /// Makes a call of the replica that has outputs.
    pub(super) fn with_outputs(
        &mut self,
        call: impl FnOnce(&mut Replica, &mut Sink<'_>) -> Result<(), ReplicaError>,
    ) -> Result<(), Halt> {
        let mut sink = Sink {
            halt: None,
            feed: &mut self.feed,
            peers: &self.peers,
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

impl Outputs for Sink<'_> {
    fn send(&mut self, messages: Vec<Message>) {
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

    fn commit(&mut self, entries: Vec<Committed>) {
        self.feed.send(Work::Apply(entries));
    }

    fn may_read(&mut self, round: u64, index: u64) {
        let rounds = &mut self.feed.reads.rounds;
        rounds.confirm_each(round, |read| match &read.scope {
            Scope::RevocationsOf(leases) if !self.revocations.contains_any(leases) => 0,
            _ => index,
        });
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
        self.feed.raft_status.send_replace(status);
    }

    fn install(&mut self, position: LogPosition, _: &Membership) {
        let Some(received) = self.received.take() else {
            // The log no longer has the entries that the current store lacks.
            bug!(
                "the log was reset to entry {} without a store",
                position.index
            );
            self.halt = Some(Halt::Internal("the log was reset without a store"));
            return;
        };
        *self.installed = position.index;
        self.feed.send(Work::Install(received, position));
    }
}
