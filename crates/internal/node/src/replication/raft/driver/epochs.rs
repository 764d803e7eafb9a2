//! Begins an epoch with each term of this member as the leader, before any other entry. Unless the voters have vouched
//! for its log, the epoch skips the revisions that a lost future may have used. See docs/design/rollbacks.md.

use stentor_proto::storagepb::{BeginEpoch, log_entry::Op};
use stentor_raft::{ReplicaMessage, Role};
use stentor_state::EPOCHS_VERSION;
use tracing::info;

use super::Driver;
use super::ballot::Ballot;
use crate::bootstrap;

/// What a driver knows about its last election.
pub(super) struct Election {
    ballot: Ballot<ReplicaMessage>,
    /// False once the epoch of this term is in the log.
    needs_epoch: bool,
    /// True once this member has led the term without an epoch, because the cluster version has none. Members of that
    /// version can't vouch, so a skip would follow most upgrades, and come too late anyway.
    is_late: bool,
}

impl Election {
    pub(super) fn new(term: u64, candidate: u64, vouches: bool) -> Election {
        Election {
            ballot: Ballot::new(term, candidate, vouches),
            needs_epoch: true,
            is_late: false,
        }
    }
}

impl Driver {
    /// Returns the election of the current term.
    fn current_election(&mut self) -> &mut Election {
        let term = self.replica.term();
        if self.election.ballot.term() != term {
            self.election = Election::new(term, self.local.id(), self.local.vouching.vouches());
        }
        &mut self.election
    }

    /// Returns whether a message is a vote in an election that this member stands in.
    pub(super) fn is_awaited_vote(&self, message: &ReplicaMessage) -> bool {
        message.is_vote()
            && message.term() == self.replica.term()
            && self.replica.status().role == Role::Candidate
            && self.replica.membership().voters.contains(&message.from())
            && self.local.store.version() >= EPOCHS_VERSION
            && self
                .replica
                .validate(message, self.local.clock.unix_ms())
                .is_ok()
    }

    pub(super) fn add_vote(&mut self, vote: ReplicaMessage) {
        let ballot = &mut self.current_election().ballot;
        ballot.add(vote.from(), vote.vouches(), vote);
        self.count_votes();
    }

    pub(super) fn tick_election(&mut self) {
        self.current_election().ballot.tick();
        self.count_votes();
    }

    /// Passes the votes to the replica, unless it is better to wait for others.
    fn count_votes(&mut self) {
        let voters = &self.replica.membership().voters;
        for vote in self.election.ballot.release(voters) {
            self.step_replica(vote);
        }
    }

    /// Proposes the epoch of the current term if this member leads, unless it has done so. Call it before anything that
    /// may propose another entry.
    pub(super) fn begin_epoch(&mut self) {
        if !self.replica.is_leader()
            || !self.current_election().needs_epoch
            || self.local.settings.is_relay
        {
            return;
        }
        if self.local.store.version() < EPOCHS_VERSION {
            // A single member raises the version before it serves.
            self.election.is_late |= self.has_others();
            return;
        }

        let voters = &self.replica.membership().voters;
        let skips = !self.election.is_late && !self.election.ballot.is_vouched_for(voters);
        let begin = BeginEpoch {
            id: bootstrap::new_lineage_id(&self.local.environment),
            skips,
            database: 0,
        };
        if !self.propose_own(Op::BeginEpoch(begin)) {
            return;
        }

        self.election.needs_epoch = false;
        if skips {
            info!(
                "skipping revisions, since a reboot or a copy of the files could hide a rollback: this discards no history"
            );
        }
    }
}
