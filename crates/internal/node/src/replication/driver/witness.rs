//! Tells the judge and other members about the replica, and makes the replica obey the judge.

use std::cmp::Ordering;

use stentor_mvcc::LogPosition;
use stentor_proto::peerpb::{LogMark, LogSummary, WitnessResponse};
use stentor_proto::storagepb::{BeginLineage, Identity, Repair, log_entry::Op};
use stentor_raft::Role;
use stentor_state::View;
use tracing::warn;

use super::Driver;
use crate::cluster;
use crate::integrity::{Account, Damage, Evidence, Promises, Testimony};
use crate::proposals::Halt;

/// A lineage that has lost writes, and must be followed by another one.
pub(super) struct Broken {
    lineage: u64,
    /// The last term in which this member has proposed the next one.
    proposed_in: u64,
}

impl Driver {
    fn account(&self) -> Account {
        let status = self.replica.status();
        let committed = self.replica.committed_position();
        // A heartbeat alone names a leader, even to a member that has lost entries.
        let takes_part = committed > self.last_at_start && committed.term == status.term;
        Account {
            term: status.term,
            last: self.replica.log().last(),
            committed,
            floor: self.replica.floor().index,
            voters: self.replica.membership().voters.iter().copied().collect(),
            lineage: self.local.view().lineage().id,
            leader: status.leader.filter(|_| takes_part || status.role == Role::Leader),
        }
    }

    /// Returns a committed entry that another member is known to have had, or 0.
    pub(super) fn held_by(&self, id: u64) -> u64 {
        self.replica.held_by(id).max(self.peers.held_by(id))
    }

    /// Answers member `id`, which has described its log.
    pub(super) fn testify(&mut self, id: u64, theirs: &LogSummary) -> Result<WitnessResponse, Halt> {
        self.weigh(None)?;
        let Account { floor, voters, leader, .. } = self.account();
        let log = Some(self.replica.summary());
        let conflicts = self.replica.contradicts(theirs);
        if conflicts {
            self.peers.ask_witnesses();
        }
        let held_index = self.held_by(id);
        let view = self.local.view();
        let judge = self.local.integrity.judge();
        Ok(WitnessResponse {
            held_index,
            conflicts,
            log,
            floor_index: floor,
            voters,
            leader,
            is_outdated: judge.is_outdated(),
            hears_all: judge.hears_all(),
            lineage_id: view.lineage().id,
            applied: view.applied().index,
            members: view.members().iter().cloned().collect(),
        })
    }

    /// Passes on the answer of a member that had the entry `held` before it was asked. Returns whether the logs conflict.
    pub(super) fn hear(&mut self, id: u64, held: u64, answer: WitnessResponse) -> Result<bool, Halt> {
        let log = answer.log.unwrap_or_default();
        // Only the member with the longer log can compare the logs.
        let conflicts =
            answer.conflicts || self.replica.contradicts(&log) || stores_conflict(&self.local.view(), &answer);
        let position = |LogMark { term, index, .. }| LogPosition { term, index };
        let account = Account {
            term: log.term,
            last: position(log.last.unwrap_or_default()),
            committed: position(log.committed.unwrap_or_default()),
            floor: answer.floor_index,
            voters: answer.voters,
            lineage: answer.lineage_id,
            leader: answer.leader,
        };
        let is_outdated = answer.is_outdated || (answer.log.is_some() && account.lacks(held));
        let testimony =
            Testimony { account, held: answer.held_index, conflicts, is_outdated, hears_all: answer.hears_all };
        self.weigh(Some(Evidence::Testimony(id, testimony)))?;
        Ok(conflicts)
    }

    /// Gives the state of the replica and any further evidence to the judge, and acts on its conclusions.
    pub(super) fn weigh(&mut self, evidence: Option<Evidence>) -> Result<(), Halt> {
        // The own state goes first. Against an earlier one, the judge would take entries that have arrived since for
        // lost.
        self.local.integrity.weigh(Evidence::Own(self.account()));
        evidence.into_iter().for_each(|evidence| self.local.integrity.weigh(evidence));
        if self.broken.is_none() && self.local.integrity.judge().has_lost_writes() {
            warn!(
                "members went back to older copies of their data, so writes may be lost: a new lineage will begin, and \
                 clients must then list their keys again"
            );
            self.broken = Some(Broken { lineage: self.local.view().lineage().id, proposed_in: 0 });
        }
        let promises = self.local.integrity.judge().promises();
        if let Some(promises) = promises {
            self.keep(promises)?;
        }
        self.replica.require(self.local.integrity.judge().required_log());
        Ok(())
    }

    /// Makes an outdated member keep the promises that it has forgotten, so that it can take part again. If the disk is
    /// full, it stays outdated.
    pub(super) fn keep(&mut self, Promises { floor, term }: Promises) -> Result<(), Halt> {
        if self.retry.is_some() || !self.local.integrity.judge().is_outdated() {
            return Ok(());
        }
        if self.replica.lacks_store() {
            // Only a store could keep the floor across a crash.
            let cause: Box<dyn std::error::Error + Send + Sync> =
                "the store is damaged, and the log is an older copy".into();
            return Err(Halt::Damaged(Damage::Log(cause.into())));
        }
        // The term goes to disk first, since a member with the floor is no longer found to be outdated after a crash.
        self.replica.forfeit_vote(term);
        self.advance()?;
        if self.retry.is_some() {
            return Ok(());
        }
        let time_unix_ms = self.local.clock.unix_ms();
        let repair = Some(Repair { floor_term: floor.term, floor_index: floor.index, time_unix_ms });
        match self.local.store.set_identity(&Identity { repair, ..self.local.identity }).map_err(Halt::Store) {
            Err(halt) if halt.is_transient() => return Ok(()),
            stored => stored?,
        }
        // The member takes part again only now that the floor is on disk. It may soon have the entry whose loss has
        // revealed it, and after a crash nothing else would restrict its votes.
        self.replica.set_floor(floor);
        self.local.metrics.corruption.last_repair.set((time_unix_ms / 1000) as i64);
        self.local.integrity.weigh(Evidence::Floor);
        Ok(())
    }

    /// Proposes the lineage that follows a broken one, once in each term. A new leader does so before any other write.
    pub(super) fn end_broken_lineage(&mut self) {
        let Some(Broken { lineage, proposed_in }) = self.broken else { return };
        if lineage != self.local.view().lineage().id {
            self.broken = None;
        } else if proposed_in < self.replica.term() {
            let id = cluster::new_lineage_id(&self.local.environment);
            let bump_unix_ms = Some(self.local.clock.unix_ms());
            if self.propose_own(Op::BeginLineage(BeginLineage { id, bump_unix_ms, is_fork: false, parent: lineage })) {
                self.broken = Some(Broken { lineage, proposed_in: self.replica.term() });
            }
        }
    }
}

/// Returns whether the newer of two stores lacks something that a member has published in the older one. Members publish
/// at each start, so this reveals another history even if the logs no longer overlap.
fn stores_conflict(own: &View, theirs: &WitnessResponse) -> bool {
    // An empty store has only a copy of the list of members.
    if own.applied().index == 0 || theirs.applied == 0 {
        return false;
    }
    let expected = own.applied().index.cmp(&theirs.applied);
    let mut orders =
        theirs.members.iter().filter_map(|its| Some(own.members().get(its.id)?.held_index.cmp(&its.held_index)));
    orders.any(|order| order != Ordering::Equal && order != expected)
}
