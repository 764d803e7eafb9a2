//! Handles the outputs of the replica.

use std::sync::atomic::Ordering;

use stentor_mvcc::LogPosition;
use stentor_proto::bug;
use stentor_raft::{Committed, Membership, Message, Outputs, RaftStatus, Role};

use super::purge::CatchingUp;
use crate::apply::Work;
use crate::environment::BlockingMonitor;
use crate::error::Halt;
use crate::replication::Feed;
use crate::replication::raft::peers::Peers;
use crate::storage::ReceivedStore;

/// The parts of the driver that outputs affect, borrowed while the replica advances.
pub(super) struct Sink<'a> {
    pub(super) feed: &'a mut Feed,
    /// Set if an output can't be processed.
    pub(super) halt: Option<Halt>,
    pub(super) peers: &'a Peers,
    pub(super) blocking_monitor: &'a BlockingMonitor,
    pub(super) catching_up: &'a mut CatchingUp,
    pub(super) received: &'a mut Option<ReceivedStore>,
    pub(super) installed: &'a mut u64,
}

impl Outputs for Sink<'_> {
    fn send(&mut self, messages: Vec<Message>) {
        self.catching_up.track_snapshots(&messages);
        let is_one = messages.len() == 1;
        self.peers.send(messages);
        if is_one && self.feed.raft_status.borrow().role == Role::Leader {
            // Let the link send before this thread blocks on the sync, so that both overlap (section 10.2.1 of the
            // thesis).
            self.blocking_monitor.release_lifo_slot();
        }
    }

    fn commit(&mut self, entries: Vec<Committed>) {
        self.feed.send(Work::Apply(entries));
    }

    fn may_read(&mut self, round: u64, index: u64) {
        self.feed.reads.rounds.confirm(round, index);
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
