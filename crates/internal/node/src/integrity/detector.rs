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

/// An observation that may change the [`Decision`].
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
    /// This member has stored a floor, so the votes and acknowledgements that it has forgotten no longer matter.
    FloorStored,
    /// A heartbeat interval has passed.
    Tick,
}

/// The state of a member's replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaState {
    pub(crate) term: u64,
    pub(crate) last: LogPosition,
    pub(crate) committed: LogPosition,
    /// Index of its floor. The loss of entries up to there is already dealt with.
    pub(crate) floor: u64,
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
        index > self.last.index.max(self.floor)
    }

    fn is_below_floor(&self) -> bool {
        self.last.index < self.floor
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

/// What this member may do with its data.
#[derive(Clone, Debug)]
pub(crate) enum Decision {
    /// There is no evidence of a fault.
    Healthy,
    /// These voters have other data, and no majority shows which is right. The member serves no keys.
    Disputed(Vec<u64>),
    /// The data is an older copy. The member exchanges no Raft messages until it has a floor.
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

/// Upper bounds for what a member has promised before it lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promises {
    /// The last entry that the member may have helped to commit.
    pub(crate) floor: LogPosition,
    /// The last term in which a forgotten vote may count.
    pub(crate) term: u64,
}

/// Collects the evidence of one run of a member.
#[derive(Debug, Default)]
pub(crate) struct FaultDetector {
    id: u64,
    own: ReplicaState,
    /// The last report of each member that can be reached.
    reports: BTreeMap<u64, PeerReport>,
    /// The members whose last report is [`Evidence::Empty`] instead.
    empty: BTreeSet<u64>,
    /// True once this member has taken part in a term with a leader.
    has_joined: bool,
    /// Remaining ticks in which only the newest log gets this member's vote; see [`HEAD_START_TIMEOUTS`].
    head_start: usize,
    /// The highest lost entry that a floor was stored for. It is above that floor if no voter has it any more.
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
            head_start: election_ticks.saturating_mul(HEAD_START_TIMEOUTS),
            ..FaultDetector::default()
        }
    }

    /// Takes a piece of evidence into account.
    pub(crate) fn observe(&mut self, evidence: Evidence) {
        match evidence {
            Evidence::Damage(damage) => self.set_damage(damage),
            Evidence::Checksums(index, Tally::Outvoted(majority)) => {
                let what = format!("running checksum after log entry {index}");
                self.set_damage(Damage::Diverged {
                    what,
                    majority: ids(&majority),
                });
            }
            Evidence::Hashes(revision, Tally::Outvoted(majority)) => {
                let what = format!("hash of the history up to revision {revision}");
                self.set_damage(Damage::Diverged {
                    what,
                    majority: ids(&majority),
                });
            }
            Evidence::Checksums(_, Tally::Disputed(voters)) => self.dispute = Some(voters),
            Evidence::Checksums(_, Tally::Confirmed) => self.dispute = None,
            Evidence::Checksums(_, Tally::Open) | Evidence::Hashes(..) => {}
            Evidence::Local(own) => {
                self.has_joined |= own.leader.is_some() && own.committed.term == own.term;
                self.own = own;
            }
            Evidence::Report(peer, report) => self.add_report(peer, report),
            Evidence::Empty(peer) => {
                self.reports.remove(&peer);
                self.empty.insert(peer);
            }
            Evidence::Unreachable(peer) => {
                self.reports.remove(&peer);
                self.empty.remove(&peer);
            }
            Evidence::FloorStored => {
                self.repaired_loss = self
                    .loss
                    .take()
                    .map_or(self.repaired_loss, |loss| loss.index)
            }
            Evidence::Tick => {
                let can_elect =
                    self.loss.is_none() && self.is_majority(|voter| self.is_present(voter));
                self.head_start = self.head_start.saturating_sub(can_elect.into());
            }
        }
    }

    /// Keeps the first damage as the cause.
    fn set_damage(&mut self, damage: Damage) {
        self.damage.get_or_insert(damage);
    }

    fn add_report(&mut self, peer: u64, report: PeerReport) {
        // An entry that exists only in an abandoned history is not lost. A member that has joined a term shares its
        // leader's history, so it trusts only the leader.
        let is_credible =
            !report.conflicts && (!self.has_joined || report.replica.leader == Some(peer));
        let known = self.loss.map_or(self.repaired_loss, |loss| loss.index);
        if is_credible && report.durable_index > known && self.own.lacks(report.durable_index) {
            self.loss = Some(Loss {
                peer,
                index: report.durable_index,
            });
            // If a whole virtual machine was rolled back, the reports in its memory predate the lost votes and entries.
            self.reports.clear();
            self.empty.clear();
        }
        self.empty.remove(&peer);
        self.reports.insert(peer, report);
        let has_majority = |leader: u64, state: &ReplicaState| {
            let follows = |other: &PeerReport| {
                other.replica.leader == Some(leader) && other.replica.term == state.term
            };
            is_majority(&state.voters, |voter| {
                self.reports.get(&voter).is_some_and(follows)
            })
        };
        // Keep running until the majority has begun a new lineage. This member's log is their only proof that they need
        // one.
        let mut diverged = self
            .reports
            .iter()
            .filter(|(_, peer)| peer.conflicts && !self.shares_lineage(peer));
        if let Some((&leader, _)) = diverged.find(|(id, peer)| has_majority(**id, &peer.replica)) {
            self.set_damage(Damage::Conflict { leader });
        }
    }

    /// Returns the most severe decision that the evidence supports.
    pub(crate) fn decision(&self) -> Decision {
        match (&self.damage, self.loss, &self.dispute) {
            (Some(damage), _, _) => Decision::Damaged(damage.clone()),
            (None, Some(loss), _) => Decision::Outdated(loss),
            (None, None, Some(voters)) => Decision::Disputed(voters.clone()),
            (None, None, None) => Decision::Healthy,
        }
    }

    /// Returns the cause of [`Decision::Damaged`].
    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Returns whether [`Decision::Outdated`] applies, even if a more severe decision does too.
    pub(crate) fn is_outdated(&self) -> bool {
        self.loss.is_some()
    }

    /// Returns whether [`Decision::Disputed`] applies, even if a more severe decision does too.
    pub(crate) fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    /// Returns whether the other members should be asked again, because new reports may change the decision.
    pub(crate) fn needs_reports(&self) -> bool {
        let is_suspect = |voter| {
            self.reports.get(voter).is_some_and(|peer| {
                peer.conflicts || peer.is_outdated || peer.replica.is_below_floor()
            })
        };
        !self.has_joined || self.is_outdated() || self.voters().iter().any(is_suspect)
    }

    /// Returns the position that a log must reach to get the vote of this member, which may be its own log.
    ///
    /// A starting member may be an older copy without anyone knowing. Two such members could elect one another,
    /// although a voter with later writes is up. The last of those writes may not be known as committed, so at first
    /// the whole log is required, and later only its committed part.
    pub(crate) fn required_log(&self) -> LogPosition {
        if self.is_outdated() {
            return LogPosition {
                term: u64::MAX,
                index: u64::MAX,
            };
        }
        let required = |peer: &ReplicaState| {
            if self.head_start > 0 {
                peer.last
            } else {
                peer.committed
            }
        };
        let others = self.candidates().filter(|_| !self.has_joined);
        others.map(required).max().unwrap_or_default()
    }

    /// Returns whether all other voters have reported. A majority must have a log: otherwise no leader can be elected,
    /// and the empty disks may yet turn out to be unmounted ones.
    pub(crate) fn has_all_reports(&self) -> bool {
        let can_elect = self.empty.is_empty() || self.is_majority(|voter| self.is_present(voter));
        can_elect
            && self
                .voters()
                .iter()
                .all(|voter| self.is_present(*voter) || self.empty.contains(voter))
    }

    /// Returns upper bounds for what this outdated member may have promised, if all voters have reported and there is
    /// no leader to provide a floor. All committed entries that still exist are then in the newest log.
    ///
    /// The others must have each other's reports too, so that the next leader knows if [writes are
    /// lost](FaultDetector::has_lost_writes).
    pub(crate) fn promises(&self) -> Option<Promises> {
        let is_ready = |voter: &u64| {
            let waits =
                |peer: &PeerReport| peer.has_all_reports && peer.replica.leader != Some(*voter);
            self.reports.get(voter).is_none_or(waits)
        };
        (self.is_outdated() && self.has_all_reports() && self.voters().iter().all(is_ready)).then(
            || Promises {
                floor: self
                    .other_voters()
                    .map(|(_, peer)| peer.last)
                    .fold(self.own.last, Ord::max),
                term: self
                    .reports
                    .values()
                    .map(|peer| peer.replica.term)
                    .fold(self.own.term, Ord::max),
            },
        )
    }

    /// Returns whether the lineage may have lost acknowledged writes: it has two histories, or most voters are outdated
    /// or empty.
    ///
    /// A voter counts as outdated until it reaches its floor, so that the loss is detected again after a crash.
    pub(crate) fn has_lost_writes(&self) -> bool {
        let is_outdated = |voter| match self.reports.get(&voter) {
            Some(peer) => (peer.is_outdated || peer.replica.is_below_floor()) && !peer.conflicts,
            None if self.empty.contains(&voter) => self.has_all_reports(),
            None => voter == self.id && (self.is_outdated() || self.own.is_below_floor()),
        };
        // Once there is a leader, reports from before its election must not end the new lineage as well.
        let is_mostly_outdated = self.own.leader.is_none() && self.is_majority(is_outdated);
        is_mostly_outdated
            || self
                .reports
                .values()
                .any(|peer| peer.conflicts && self.shares_lineage(peer))
    }

    fn shares_lineage(&self, with: &PeerReport) -> bool {
        self.own.lineage != 0 && self.own.lineage == with.replica.lineage
    }

    /// Returns the other members whose logs don't conflict with this member's.
    fn agreeing(&self) -> impl Iterator<Item = (u64, &ReplicaState)> {
        self.reports
            .iter()
            .filter(|(_, peer)| !peer.conflicts)
            .map(|(id, peer)| (*id, &peer.replica))
    }

    fn other_voters(&self) -> impl Iterator<Item = (u64, &ReplicaState)> {
        self.agreeing().filter(|(id, _)| self.voters().contains(id))
    }

    /// Returns the other voters that know themselves to be voters, and so may campaign.
    fn candidates(&self) -> impl Iterator<Item = &ReplicaState> {
        self.other_voters()
            .filter(|(id, peer)| peer.voters.contains(id))
            .map(|(_, peer)| peer)
    }

    /// Returns the newest known voters. An older copy has an older membership too.
    fn voters(&self) -> &[u64] {
        let replicas = self.agreeing().map(|(_, peer)| peer).chain([&self.own]);
        let newest = replicas
            .filter(|replica| !replica.voters.is_empty())
            .max_by_key(|replica| replica.committed);
        newest.map_or(&[], |replica| &replica.voters)
    }

    fn is_present(&self, member: u64) -> bool {
        member == self.id || self.reports.contains_key(&member)
    }

    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        is_majority(self.voters(), counts)
    }
}

fn is_majority(voters: &[u64], counts: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2
}
