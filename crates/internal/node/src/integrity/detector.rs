//! Decides from the evidence whether this member's data is healthy, disputed, outdated or damaged. It is a state
//! machine without I/O or a clock. docs/design/integrity.md has its rules as a table.
//!
//! Evidence is what this member has read from its own disk, and the responses to calls that it has made itself. Anybody
//! can call this member, so a claim in an incoming request only prompts it to check.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use stentor_mvcc::LogPosition;

use super::{Damage, Tally, ids};

/// Number of election timeouts for which a starting member votes only for the newest log. That gives the member with
/// that log time for two campaigns.
const HEAD_START_TIMEOUTS: usize = 5;

/// An observation that may change the [`IntegrityDecision`].
#[derive(Debug)]
pub(crate) enum Evidence {
    /// A check or a read has failed on the content of a file.
    Damage(Damage),
    /// The voters were asked for their running checksums after the entry at this index.
    Checksums(u64, Tally),
    /// The members were asked for the hashes of their histories up to this revision.
    Hashes(i64, Tally),
    /// The current state of this member's replica.
    Local(ReplicaState),
    /// The report of another member. An up-to-date [`Evidence::Local`] must precede it.
    Report(u64, PeerReport),
    /// Another member has reported that it has neither a store nor a log.
    Empty(u64),
    /// Another member can't be reached.
    Unreachable(u64),
    /// This member has stored a minimum vote position, so the votes and acknowledgements that it has forgotten no
    /// longer matter.
    MinVotePositionStored,
    /// A heartbeat interval has passed.
    Tick,
}

/// The state of a member's replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaState {
    pub(crate) term: u64,
    pub(crate) last: LogPosition,
    pub(crate) committed: LogPosition,
    /// Index of its [minimum vote position](crate::Joined::min_vote_position). Entries that it lost up to
    /// this index are already accounted for.
    pub(crate) min_vote_index: u64,
    /// Empty until it has a store.
    pub(crate) voters: Vec<u64>,
    /// Id of the lineage of its store, or 0.
    pub(crate) lineage: u64,
    /// Id of the leader. A follower names one only after committing a new entry in this run.
    pub(crate) leader: Option<u64>,
}

impl ReplicaState {
    /// Returns whether the member has lost data, given that it once had the committed entry at `index`.
    pub(crate) fn lacks(&self, index: u64) -> bool {
        index > self.last.index.max(self.min_vote_index)
    }

    /// Returns whether the log has yet to reach the member's own minimum vote position.
    fn is_catching_up(&self) -> bool {
        self.last.index < self.min_vote_index
    }
}

/// What another member reports after comparing its log with this member's.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerReport {
    pub(crate) replica: ReplicaState,
    /// Index of a committed entry that the peer knows this member to have had on disk, or 0.
    pub(crate) durable_index: u64,
    /// True if the two logs have diverged.
    pub(crate) conflicts: bool,
    /// True if the peer itself lacks an entry that it once had.
    pub(crate) is_outdated: bool,
    /// See [`FaultDetector::has_all_reports`].
    pub(crate) has_all_reports: bool,
}

impl PeerReport {
    /// Returns whether the peer has lost data, and hasn't received it again yet.
    fn is_missing_data(&self) -> bool {
        self.is_outdated || self.replica.is_catching_up()
    }
}

/// What this member may do with its data.
#[derive(Clone, Debug)]
pub(crate) enum IntegrityDecision {
    /// There is no evidence of a fault.
    Healthy,
    /// These voters have other data, and no majority shows which is right. The member serves no keys.
    Disputed(Vec<u64>),
    /// The data is an older copy. The member exchanges no Raft messages until it has a minimum vote position.
    Outdated(Loss),
    /// The member stops. This lasts until its next start.
    Damaged(Damage),
}

/// A committed entry that this member no longer has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loss {
    /// The member that has reported the loss.
    pub(crate) peer: u64,
    pub(crate) index: u64,
}

/// Upper bounds for a member's *promises*: the votes and acknowledgements that it sent before it lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promises {
    /// The last entry that the member may have helped to commit.
    pub(crate) min_vote_position: LogPosition,
    /// The last term in which a forgotten vote may count.
    pub(crate) term: u64,
}

/// Collects the evidence of one run of a member.
#[derive(Debug, Default)]
pub(crate) struct FaultDetector {
    id: u64,
    own_state: ReplicaState,
    /// The last report of each member that can be reached.
    reports: BTreeMap<u64, PeerReport>,
    /// The members whose last report is [`Evidence::Empty`] instead.
    empty_members: BTreeSet<u64>,
    /// The members that were missing data when this member lost its leader, and haven't reported since. That leader may
    /// have repaired them.
    maybe_repaired: BTreeSet<u64>,
    /// True once this member has taken part in a term with a leader.
    has_joined: bool,
    /// Remaining ticks in which only the newest log gets this member's vote; see [`HEAD_START_TIMEOUTS`].
    head_start_ticks: usize,
    /// Index of the highest lost entry that was already handled by storing a minimum vote position. It
    /// exceeds that position if no voter has the entry any more.
    repaired_loss: u64,
    damage: Option<Damage>,
    loss: Option<Loss>,
    dispute: Option<Vec<u64>>,
}

impl FaultDetector {
    /// Creates the detector of member `id`, whose election timeout has `election_ticks` heartbeat intervals.
    pub(crate) fn new(id: u64, election_ticks: usize) -> FaultDetector {
        FaultDetector {
            id,
            head_start_ticks: election_ticks.saturating_mul(HEAD_START_TIMEOUTS),
            ..FaultDetector::default()
        }
    }

    /// Takes a piece of evidence into account.
    pub(crate) fn observe(&mut self, evidence: Evidence) {
        match evidence {
            Evidence::Damage(damage) => self.set_damage(damage),
            Evidence::Checksums(index, Tally::Outvoted(majority)) => {
                let what = format!("running checksum after log entry {index}");
                self.set_diverged(what, &majority);
            }
            Evidence::Hashes(revision, Tally::Outvoted(majority)) => {
                let what = format!("hash of the history up to revision {revision}");
                self.set_diverged(what, &majority);
            }
            Evidence::Checksums(_, Tally::Disputed(voters)) => self.dispute = Some(voters),
            Evidence::Checksums(_, Tally::Confirmed) => self.dispute = None,
            Evidence::Checksums(_, Tally::Open) | Evidence::Hashes(..) => {}
            Evidence::Local(own_state) => self.set_own_state(own_state),
            Evidence::Report(peer, report) => self.add_report(peer, report),
            Evidence::Empty(peer) => {
                self.forget(peer);
                self.empty_members.insert(peer);
            }
            Evidence::Unreachable(peer) => self.forget(peer),
            Evidence::MinVotePositionStored => {
                if let Some(loss) = self.loss.take() {
                    self.repaired_loss = loss.index;
                }
            }
            Evidence::Tick => {
                // The head start gives the member with the newest log time to campaign, so count it down only
                // while an election is possible.
                if self.loss.is_none() && self.is_majority(|voter| self.has_reported_log(voter)) {
                    self.head_start_ticks = self.head_start_ticks.saturating_sub(1);
                }
            }
        }
    }

    /// Keeps the first damage as the cause.
    fn set_damage(&mut self, damage: Damage) {
        self.damage.get_or_insert(damage);
    }

    /// Records that a `majority` agrees on another value of `what`.
    fn set_diverged(&mut self, what: String, majority: &[u64]) {
        let majority = ids(majority);
        self.set_damage(Damage::Diverged { what, majority });
    }

    fn set_own_state(&mut self, own_state: ReplicaState) {
        if self.own_state.leader.is_some() && own_state.leader.is_none() {
            let incomplete = self
                .reports
                .iter()
                .filter(|(_, peer)| peer.is_missing_data())
                .map(|(id, _)| id);
            self.maybe_repaired = incomplete.chain(&self.empty_members).copied().collect();
        }

        self.has_joined |= own_state.leader.is_some() && own_state.committed.term == own_state.term;
        self.own_state = own_state;
    }

    /// Discards what a member has reported.
    fn forget(&mut self, peer: u64) {
        self.reports.remove(&peer);
        self.empty_members.remove(&peer);
        self.maybe_repaired.remove(&peer);
    }

    fn add_report(&mut self, peer: u64, report: PeerReport) {
        if self.reveals_new_loss(peer, &report) {
            self.loss = Some(Loss {
                peer,
                index: report.durable_index,
            });
            // If a whole virtual machine was rolled back, the reports in its memory predate the lost votes and entries.
            self.reports.clear();
            self.empty_members.clear();
        }

        self.forget(peer);
        self.reports.insert(peer, report);

        if let Some(leader) = self.leader_of_other_history() {
            self.set_damage(Damage::Conflict { leader });
        }
    }

    /// Returns whether a report shows that this member lost an entry beyond any loss known so far.
    fn reveals_new_loss(&self, peer: u64, report: &PeerReport) -> bool {
        // An entry that exists only in an abandoned history is not lost.
        if report.conflicts {
            return false;
        }

        // A member that has joined a term shares its leader's history, so it trusts only the leader.
        if self.has_joined && report.replica.leader != Some(peer) {
            return false;
        }

        let known_loss = self.loss.map_or(self.repaired_loss, |loss| loss.index);
        report.durable_index > known_loss && self.own_state.lacks(report.durable_index)
    }

    /// Returns a leader whose log conflicts with this member's, and that a majority follows in another lineage.
    ///
    /// A conflict within the same lineage doesn't count. This member must keep running until the others have
    /// begun a new lineage, because its log is their only evidence that writes were lost.
    fn leader_of_other_history(&self) -> Option<u64> {
        self.reports
            .iter()
            .filter(|(_, peer)| peer.conflicts && !self.shares_lineage(peer))
            .find(|(id, peer)| self.is_followed_by_majority(**id, &peer.replica))
            .map(|(id, _)| *id)
    }

    /// Returns whether most of the voters in a member's `state` report that member as the leader of its term.
    fn is_followed_by_majority(&self, id: u64, state: &ReplicaState) -> bool {
        is_majority(&state.voters, |voter| match self.reports.get(&voter) {
            Some(peer) => peer.replica.leader == Some(id) && peer.replica.term == state.term,
            None => false,
        })
    }

    /// Returns the most severe decision that the evidence supports.
    pub(crate) fn decision(&self) -> IntegrityDecision {
        match (&self.damage, self.loss, &self.dispute) {
            (Some(damage), _, _) => IntegrityDecision::Damaged(damage.clone()),
            (None, Some(loss), _) => IntegrityDecision::Outdated(loss),
            (None, None, Some(voters)) => IntegrityDecision::Disputed(voters.clone()),
            (None, None, None) => IntegrityDecision::Healthy,
        }
    }

    /// Returns the cause of [`IntegrityDecision::Damaged`].
    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Returns whether [`IntegrityDecision::Outdated`] applies, even if a more severe decision does too.
    pub(crate) fn is_outdated(&self) -> bool {
        self.loss.is_some()
    }

    /// Returns whether [`IntegrityDecision::Disputed`] applies, even if a more severe decision does too.
    pub(crate) fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    /// Returns whether the other members should be asked again, because new reports may change the decision.
    pub(crate) fn needs_reports(&self) -> bool {
        if !self.has_joined || self.is_outdated() {
            return true;
        }

        self.reports_of_voters()
            .any(|(_, peer)| peer.conflicts || peer.is_missing_data())
    }

    /// Returns the position that a candidate's log must reach to get this member's vote. That applies to this
    /// member as a candidate too.
    ///
    /// A starting member may be an older copy without anyone knowing. Two such members could elect one another,
    /// although a voter with later writes is up. The last of those writes may not be known as committed, so at first
    /// the whole log is required, and later only its committed part.
    pub(crate) fn required_log(&self) -> LogPosition {
        if self.is_outdated() {
            // No log reaches this position, so an outdated member doesn't vote at all.
            return LogPosition {
                term: u64::MAX,
                index: u64::MAX,
            };
        }
        if self.has_joined {
            return LogPosition::default();
        }

        let required = if self.head_start_ticks > 0 {
            self.candidates().map(|peer| peer.last).max()
        } else {
            self.candidates().map(|peer| peer.committed).max()
        };
        required.unwrap_or_default()
    }

    /// Returns whether all other voters have reported. A majority must have a log: otherwise no leader can be elected,
    /// and the empty disks may yet turn out to be unmounted ones.
    pub(crate) fn has_all_reports(&self) -> bool {
        if !self.empty_members.is_empty() && !self.is_majority(|voter| self.has_reported_log(voter))
        {
            return false;
        }

        self.voters().iter().all(|voter| {
            let has_reported = self.has_reported_log(*voter) || self.empty_members.contains(voter);
            has_reported && !self.maybe_repaired.contains(voter)
        })
    }

    /// Returns upper bounds for what this outdated member may have promised, if all voters have reported and there is
    /// no leader to provide a minimum vote position. All committed entries that still exist are then in the newest log.
    ///
    /// The others must have each other's reports too, so that the next leader knows if [writes are
    /// lost](FaultDetector::has_lost_writes).
    pub(crate) fn promises(&self) -> Option<Promises> {
        if !self.is_outdated() || !self.has_all_reports() {
            return None;
        }
        for (id, peer) in self.reports_of_voters() {
            if !peer.has_all_reports || peer.replica.leader == Some(id) {
                return None;
            }
        }

        let log_ends = self.other_voters().map(|(_, peer)| peer.last);
        let terms = self.reports.values().map(|peer| peer.replica.term);
        Some(Promises {
            min_vote_position: log_ends.fold(self.own_state.last, Ord::max),
            term: terms.fold(self.own_state.term, Ord::max),
        })
    }

    /// Returns whether the lineage may have lost acknowledged writes: it has two histories, or most voters are outdated
    /// or empty.
    ///
    /// A voter counts as outdated until it reaches its minimum vote position, so that the loss is detected again after
    /// a crash.
    pub(crate) fn has_lost_writes(&self) -> bool {
        // A member that is still fetching its store doesn't know the lineage, so only the others can end it.
        if self.own_state.lineage == 0 {
            return false;
        }

        // Only count outdated voters while there is no leader. Afterwards, reports from before the election
        // would end the new lineage as well.
        if self.own_state.leader.is_none() && self.is_majority(|voter| self.is_missing_data(voter))
        {
            return true;
        }

        self.reports
            .values()
            .any(|peer| peer.conflicts && self.shares_lineage(peer))
    }

    /// Returns whether a voter, which may be this member, is known to be outdated or empty.
    fn is_missing_data(&self, voter: u64) -> bool {
        if self.maybe_repaired.contains(&voter) {
            return false;
        }

        match self.reports.get(&voter) {
            Some(peer) => peer.is_missing_data() && !peer.conflicts,
            None if self.empty_members.contains(&voter) => self.has_all_reports(),
            None => voter == self.id && (self.is_outdated() || self.own_state.is_catching_up()),
        }
    }

    /// Returns the voters that have reported, with their reports.
    fn reports_of_voters(&self) -> impl Iterator<Item = (u64, &PeerReport)> {
        self.voters()
            .iter()
            .filter_map(|voter| Some((*voter, self.reports.get(voter)?)))
    }

    fn shares_lineage(&self, peer: &PeerReport) -> bool {
        self.own_state.lineage != 0 && self.own_state.lineage == peer.replica.lineage
    }

    /// Returns the other members whose logs don't conflict with this member's.
    fn non_conflicting_peers(&self) -> impl Iterator<Item = (u64, &ReplicaState)> {
        self.reports
            .iter()
            .filter(|(_, peer)| !peer.conflicts)
            .map(|(id, peer)| (*id, &peer.replica))
    }

    fn other_voters(&self) -> impl Iterator<Item = (u64, &ReplicaState)> {
        self.non_conflicting_peers()
            .filter(|(id, _)| self.voters().contains(id))
    }

    /// Returns the other voters that know themselves to be voters, and so may campaign.
    fn candidates(&self) -> impl Iterator<Item = &ReplicaState> {
        self.other_voters()
            .filter(|(id, peer)| peer.voters.contains(id))
            .map(|(_, peer)| peer)
    }

    /// Returns the voters according to the replica with the newest committed entry. If this member runs on an
    /// older copy of its data, its own membership is outdated too.
    fn voters(&self) -> &[u64] {
        let replicas = self
            .non_conflicting_peers()
            .map(|(_, peer)| peer)
            .chain([&self.own_state]);
        let newest = replicas
            .filter(|replica| !replica.voters.is_empty())
            .max_by_key(|replica| replica.committed);
        newest.map_or(&[], |replica| &replica.voters)
    }

    /// Returns whether a member is this one, or is reachable and has reported the state of its log.
    fn has_reported_log(&self, member: u64) -> bool {
        member == self.id || self.reports.contains_key(&member)
    }

    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        is_majority(self.voters(), counts)
    }
}

fn is_majority(voters: &[u64], counts: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2
}
