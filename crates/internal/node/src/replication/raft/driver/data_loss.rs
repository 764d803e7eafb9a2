//! Connects the replica to the fault detector, which notices when a member has lost data, for example because an older
//! copy of its disk was restored. The driver reports to the detector and to peers, and carries out the detector's
//! decisions. See docs/design/integrity.md.

use std::cmp::Ordering;

use stentor_mvcc::LogPosition;
use stentor_proto::peerpb::{CompareLogsResponse, LogMark, LogSummary};
use stentor_proto::storagepb::{BeginLineage, Identity, Repair, log_entry::Op};
use stentor_raft::Role;
use stentor_state::StateView;
use tracing::{error, warn};

use super::Driver;
use crate::bootstrap;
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

        // A follower names its leader only after it has committed a new entry in this run. Heartbeats alone
        // prove nothing, since they also reach a member that has lost entries.
        let takes_part = committed > self.last_at_start && committed.term == status.term;
        let leader = if takes_part || status.role == Role::Leader {
            status.leader
        } else {
            None
        };

        ReplicaState {
            term: status.term,
            last: self.replica.log().last(),
            committed,
            min_vote_index: self.replica.min_vote_position().index,
            voters: self.replica.membership().voters.iter().copied().collect(),
            lineage: self.local.view().lineage().id,
            leader,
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
        their_log: &LogSummary,
    ) -> Result<CompareLogsResponse, Halt> {
        self.run_detector(None)?;
        let own_state = self.replica_state();

        let log = Some(self.replica.summary());
        let conflicts = self.replica.contradicts(their_log);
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
            min_vote_index: own_state.min_vote_index,
            voters: own_state.voters,
            leader: own_state.leader,
            is_outdated: detector.is_outdated(),
            has_all_reports: detector.has_all_reports(),
            lineage_id: view.lineage().id,
            applied: view.applied().index,
            members: view.members().iter().cloned().collect(),
            rivals: self.peers.rivals(),
        })
    }

    /// Writes the known rivals to the store, so that this member doesn't serve after a restart either.
    pub(super) fn store_rivals(&self) {
        let store = &self.local.store;
        let stored = store.identity().and_then(|identity| {
            store.set_identity(&Identity {
                rivals: self.peers.rivals(),
                ..identity.unwrap_or(self.local.identity)
            })
        });
        if let Err(error) = stored {
            error!(%error, "can't store that another cluster serves in place of this one: don't restart this member");
        }
    }

    /// Passes the report of member `id` to the detector, and returns whether the two logs conflict.
    /// `durable_index` is an entry that the member was known to have before it was asked: if it lacks that
    /// entry, it has lost data.
    pub(super) fn receive_report(
        &mut self,
        id: u64,
        durable_index: u64,
        response: CompareLogsResponse,
    ) -> Result<bool, Halt> {
        let log = response.log.unwrap_or_default();
        // Either member may detect the conflict, but usually only the one with the longer log can.
        let conflicts = response.conflicts
            || self.replica.contradicts(&log)
            || stores_conflict(&self.local.view(), &response);

        let replica = ReplicaState {
            term: log.term,
            last: position_of(log.last.unwrap_or_default()),
            committed: position_of(log.committed.unwrap_or_default()),
            min_vote_index: response.min_vote_index,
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
        if let Some(evidence) = evidence {
            self.integrity.observe(evidence);
        }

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

    /// Lets an outdated member take part again, by storing a term and a minimum vote position that cover the votes and
    /// acknowledgements that it has forgotten. If the disk is full, it stays outdated.
    pub(super) fn restore_promises(&mut self, promises: Promises) -> Result<(), Halt> {
        if self.retry.is_some() || !self.integrity.detector().is_outdated() {
            return Ok(());
        }
        if self.replica.lacks_store() {
            // The minimum vote position is kept in the store, so without a store it wouldn't survive a crash.
            let cause: Box<dyn std::error::Error + Send + Sync> =
                "the store is damaged, and the log is an older copy".into();
            return Err(Halt::Damaged(Damage::Log(cause.into())));
        }

        // Store the term first. After a crash, a member that has the minimum vote position no longer counts as
        // outdated, and could vote twice in that term.
        self.replica.forfeit_vote(promises.term);
        self.promises = Some(promises);
        self.advance()
    }

    /// Completes [`Driver::restore_promises`], once the replica has advanced and the term is on disk.
    pub(super) fn store_min_vote_position(&mut self) -> Result<(), Halt> {
        if self.replica.is_saving() {
            return Ok(());
        }
        let Some(Promises {
            min_vote_position, ..
        }) = self.promises.take()
        else {
            return Ok(());
        };

        let time_unix_ms = self.local.clock.unix_ms();
        let repair = Some(Repair {
            min_vote_term: min_vote_position.term,
            min_vote_index: min_vote_position.index,
            time_unix_ms,
        });
        let identity = Identity {
            repair,
            rivals: self.peers.rivals(),
            ..self.local.identity
        };
        let stored = self.local.store.set_identity(&identity);
        match stored.map_err(Halt::Store) {
            Err(halt) if halt.is_transient() => return Ok(()),
            stored => stored?,
        }

        // Take part again only once the minimum vote position is on disk. The member may soon receive the entry that
        // revealed its loss, and after a crash nothing else would restrict its votes.
        self.replica.set_min_vote_position(min_vote_position);
        self.local
            .metrics
            .corruption
            .last_repair
            .set((time_unix_ms / 1000) as i64);
        self.integrity.observe(Evidence::MinVotePositionStored);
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
            return;
        }
        if proposed_in >= self.replica.term() {
            return;
        }

        let successor = BeginLineage {
            id: bootstrap::new_lineage_id(&self.local.environment),
            bump_unix_ms: Some(self.local.clock.unix_ms()),
            is_fork: false,
            parent: lineage,
        };
        if self.propose_own(Op::BeginLineage(successor)) {
            self.broken_lineage = Some(BrokenLineage {
                lineage,
                proposed_in: self.replica.term(),
            });
        }
    }
}

fn position_of(mark: LogMark) -> LogPosition {
    LogPosition {
        term: mark.term,
        index: mark.index,
    }
}

/// Returns whether two stores have diverged, even if their logs no longer overlap.
///
/// Every member publishes a growing `durable_index` at each start. Within one history, the store that has
/// applied more entries can't have a lower `durable_index` for any member.
fn stores_conflict(own_store: &StateView, their_report: &CompareLogsResponse) -> bool {
    // An empty store has only a copy of the list of members.
    if own_store.applied().index == 0 || their_report.applied == 0 {
        return false;
    }

    let order_of_stores = own_store.applied().index.cmp(&their_report.applied);
    their_report.members.iter().any(|their_record| {
        let Some(own_record) = own_store.members().get(their_record.id) else {
            return false;
        };
        let order = own_record.durable_index.cmp(&their_record.durable_index);
        order != Ordering::Equal && order != order_of_stores
    })
}
