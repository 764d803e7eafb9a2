//! Connects the replica to the fault detector, which notices when a member has lost data, for example because an older
//! copy of its disk was restored. The driver reports to the detector and to peers, and carries out the detector's
//! decisions. See docs/design/integrity.md.

use std::cmp::Ordering;

use stentor_mvcc::LogPosition;
use stentor_proto::peerpb::{CompareLogsResponse, LogMark, LogSummary};
use stentor_proto::storagepb::{BeginLineage, Identity, Repair, log_entry::Op};
use stentor_raft::Role;
use stentor_state::View;
use tracing::warn;

use super::Driver;
use crate::cluster;
use crate::error::{Damage, Halt};
use crate::integrity::{Evidence, PeerReport, Promises, ReplicaState};

/// A lineage that has lost writes, and must be followed by another one.
pub(super) struct BrokenLineage {
    lineage: u64,
    /// The last term in which this member has proposed the successor.
    proposed_in: u64,
}

impl Driver {
    fn replica_state(&self) -> ReplicaState {
        let status = self.replica.status();
        let committed = self.replica.committed_position();
        // Knowing a leader isn't enough: a heartbeat names one even to a member that has lost entries.
        let takes_part = committed > self.last_at_start && committed.term == status.term;
        ReplicaState {
            term: status.term,
            last: self.replica.log().last(),
            committed,
            floor: self.replica.floor().index,
            voters: self.replica.membership().voters.iter().copied().collect(),
            lineage: self.local.view().lineage().id,
            leader: status
                .leader
                .filter(|_| takes_part || status.role == Role::Leader),
        }
    }

    /// Returns the index of a committed entry that another member is known to have had on its disk, or 0.
    pub(super) fn durable_index_of(&self, id: u64) -> u64 {
        self.replica
            .acknowledged_by(id)
            .max(self.peers.durable_index_of(id))
    }

    /// Compares the log of member `id` with this one, and returns this member's report.
    pub(super) fn report_to(
        &mut self,
        id: u64,
        theirs: &LogSummary,
    ) -> Result<CompareLogsResponse, Halt> {
        self.run_detector(None)?;
        let ReplicaState {
            floor,
            voters,
            leader,
            ..
        } = self.replica_state();
        let log = Some(self.replica.summary());
        let conflicts = self.replica.contradicts(theirs);
        if conflicts {
            self.peers.compare_logs_again();
        }
        let durable_index = self.durable_index_of(id);
        let view = self.local.view();
        let detector = self.integrity.detector();
        Ok(CompareLogsResponse {
            durable_index,
            conflicts,
            log,
            floor_index: floor,
            voters,
            leader,
            is_outdated: detector.is_outdated(),
            has_all_reports: detector.has_all_reports(),
            lineage_id: view.lineage().id,
            applied: view.applied().index,
            members: view.members().iter().cloned().collect(),
        })
    }

    /// Passes the report of member `id` to the detector. That member had the entry `durable_index` before it was asked.
    /// Returns whether the logs conflict.
    pub(super) fn receive_report(
        &mut self,
        id: u64,
        durable_index: u64,
        response: CompareLogsResponse,
    ) -> Result<bool, Halt> {
        let log = response.log.unwrap_or_default();
        // Only the member with the longer log can compare the logs.
        let conflicts = response.conflicts
            || self.replica.contradicts(&log)
            || stores_conflict(&self.local.view(), &response);
        let position = |LogMark { term, index, .. }| LogPosition { term, index };
        let replica = ReplicaState {
            term: log.term,
            last: position(log.last.unwrap_or_default()),
            committed: position(log.committed.unwrap_or_default()),
            floor: response.floor_index,
            voters: response.voters,
            lineage: response.lineage_id,
            leader: response.leader,
        };
        let is_outdated =
            response.is_outdated || (response.log.is_some() && replica.lacks(durable_index));
        let report = PeerReport {
            replica,
            durable_index: response.durable_index,
            conflicts,
            is_outdated,
            has_all_reports: response.has_all_reports,
        };
        self.run_detector(Some(Evidence::Report(id, report)))?;
        Ok(conflicts)
    }

    /// Gives the state of the replica and any further evidence to the detector, and carries out its decisions.
    pub(super) fn run_detector(&mut self, evidence: Option<Evidence>) -> Result<(), Halt> {
        // Report this member's state first. Compared with an older state, entries that arrived in the meantime would
        // look lost.
        self.integrity
            .observe(Evidence::Local(self.replica_state()));
        evidence
            .into_iter()
            .for_each(|evidence| self.integrity.observe(evidence));
        if self.broken_lineage.is_none() && self.integrity.detector().has_lost_writes() {
            warn!(
                "members went back to older copies of their data, so writes may be lost: a new lineage will begin, and \
                 clients must then list their keys again"
            );
            self.broken_lineage = Some(BrokenLineage {
                lineage: self.local.view().lineage().id,
                proposed_in: 0,
            });
        }
        let promises = self.integrity.detector().promises();
        if let Some(promises) = promises {
            self.restore_promises(promises)?;
        }
        self.replica
            .set_required_log(self.integrity.detector().required_log());
        Ok(())
    }

    /// Lets an outdated member take part again, by storing a term and a floor that cover the votes and acknowledgements
    /// that it has forgotten. If the disk is full, it stays outdated.
    pub(super) fn restore_promises(&mut self, promises: Promises) -> Result<(), Halt> {
        if self.retry.is_some() || !self.integrity.detector().is_outdated() {
            return Ok(());
        }
        if self.replica.lacks_store() {
            // The floor is kept in the store, so without one it wouldn't survive a crash.
            let cause: Box<dyn std::error::Error + Send + Sync> =
                "the store is damaged, and the log is an older copy".into();
            return Err(Halt::Damaged(Damage::Log(cause.into())));
        }
        // Store the term first. After a crash, a member that has the floor no longer counts as outdated, and could vote
        // twice in that term.
        self.replica.forfeit_vote(promises.term);
        self.promises = Some(promises);
        self.advance()
    }

    /// Completes [`Driver::restore_promises`], once the replica has advanced and the term is on disk.
    pub(super) fn store_floor(&mut self) -> Result<(), Halt> {
        if self.replica.is_saving() {
            return Ok(());
        }
        let Some(Promises { floor, .. }) = self.promises.take() else {
            return Ok(());
        };

        let time_unix_ms = self.local.clock.unix_ms();
        let repair = Some(Repair {
            floor_term: floor.term,
            floor_index: floor.index,
            time_unix_ms,
        });
        match self
            .local
            .store
            .set_identity(&Identity {
                repair,
                ..self.local.identity
            })
            .map_err(Halt::Store)
        {
            Err(halt) if halt.is_transient() => return Ok(()),
            stored => stored?,
        }
        // Take part again only once the floor is on disk. The member may soon receive the entry that revealed its loss,
        // and after a crash nothing else would restrict its votes.
        self.replica.set_floor(floor);
        self.local
            .metrics
            .corruption
            .last_repair
            .set((time_unix_ms / 1000) as i64);
        self.integrity.observe(Evidence::FloorStored);
        Ok(())
    }

    /// Proposes the lineage that follows a broken one, once in each term. A new leader does so before any other write.
    pub(super) fn end_broken_lineage(&mut self) {
        let Some(BrokenLineage {
            lineage,
            proposed_in,
        }) = self.broken_lineage
        else {
            return;
        };
        if lineage != self.local.view().lineage().id {
            self.broken_lineage = None;
        } else if proposed_in < self.replica.term() {
            let id = cluster::new_lineage_id(&self.local.environment);
            let bump_unix_ms = Some(self.local.clock.unix_ms());
            if self.propose_own(Op::BeginLineage(BeginLineage {
                id,
                bump_unix_ms,
                is_fork: false,
                parent: lineage,
            })) {
                self.broken_lineage = Some(BrokenLineage {
                    lineage,
                    proposed_in: self.replica.term(),
                });
            }
        }
    }
}

/// Returns whether the newer of two stores lacks a `durable_index` that the older one has. Members publish that index
/// at each start, so this reveals diverged histories even if the logs no longer overlap.
fn stores_conflict(own: &View, theirs: &CompareLogsResponse) -> bool {
    // An empty store has only a copy of the list of members.
    if own.applied().index == 0 || theirs.applied == 0 {
        return false;
    }
    let expected = own.applied().index.cmp(&theirs.applied);
    let mut orders = theirs.members.iter().filter_map(|member| {
        Some(
            own.members()
                .get(member.id)?
                .durable_index
                .cmp(&member.durable_index),
        )
    });
    orders.any(|order| order != Ordering::Equal && order != expected)
}
