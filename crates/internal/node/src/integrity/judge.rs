//! The state machine that turns evidence about this member's data into a verdict. It has no I/O and no clock.
//! docs/design/integrity.md has its rules as a table.
//!
//! Evidence is what this member has read from its own disk, and what other members have answered to its own calls.
//! Anybody can call this member, so what a caller says is at most a reason to ask.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use stentor_mvcc::LogPosition;

use super::{Damage, Tally, ids};

/// Election timeouts for which a starting member votes only for the newest log. That covers two attempts of its owner.
const HEAD_START_TIMEOUTS: usize = 5;

/// An observation that may change the verdict.
#[derive(Debug)]
pub(crate) enum Evidence {
    /// A check or a read has failed on the content of a file.
    Damage(Damage),
    /// The voters were asked for their running checksums after the entry at this index.
    Checksums(u64, Tally),
    /// The members were asked for the hashes of their histories up to this revision.
    Hashes(i64, Tally),
    /// The present state of this member.
    Own(Account),
    /// Another member has answered. The present [`Evidence::Own`] must precede this.
    Testimony(u64, Testimony),
    /// Another member has answered that it has neither a store nor a log.
    Empty(u64),
    /// Another member can't be reached.
    Absent(u64),
    /// This member has stored a floor, which makes its forgotten promises harmless.
    Floor,
    /// A heartbeat interval has passed.
    Tick,
}

/// The state of a member's replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Account {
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

impl Account {
    /// Returns whether the member has lost data, given that it once had the committed entry at `index`.
    pub(crate) fn lacks(&self, index: u64) -> bool {
        index > self.last.index.max(self.floor)
    }

    fn is_below_floor(&self) -> bool {
        self.last.index < self.floor
    }
}

/// The answer of another member, the witness.
#[derive(Clone, Debug, Default)]
pub(crate) struct Testimony {
    pub(crate) account: Account,
    /// A committed entry that this member once had, or 0.
    pub(crate) held: u64,
    /// The two logs can't be parts of one history.
    pub(crate) conflicts: bool,
    /// The witness lacks an entry that it once had.
    pub(crate) is_outdated: bool,
    /// See [`Judge::hears_all`].
    pub(crate) hears_all: bool,
}

/// What this member may do with its data.
#[derive(Clone, Debug)]
pub(crate) enum Verdict {
    /// There is no evidence of a fault.
    Sound,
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
    pub(crate) witness: u64,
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

/// Weighs the evidence of one run of a member.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    id: u64,
    own: Account,
    /// The last answer of each member that can be reached.
    witnesses: BTreeMap<u64, Testimony>,
    /// The members whose last answer is [`Evidence::Empty`] instead.
    empty: BTreeSet<u64>,
    /// True once this member has taken part in a term with a leader.
    has_joined: bool,
    /// Remaining ticks of the head start for the newest log.
    head_start: usize,
    /// The highest lost entry that a floor was stored for. It is above that floor if no voter has it any more.
    excused: u64,
    damage: Option<Damage>,
    loss: Option<Loss>,
    dispute: Option<Vec<u64>>,
}

impl Judge {
    /// Creates the judge of member `id`, whose election timeout has `election_ticks` heartbeat intervals.
    pub(crate) fn new(id: u64, election_ticks: usize) -> Judge {
        Judge { id, head_start: election_ticks.saturating_mul(HEAD_START_TIMEOUTS), ..Judge::default() }
    }

    /// Takes a piece of evidence into account.
    pub(crate) fn weigh(&mut self, evidence: Evidence) {
        match evidence {
            Evidence::Damage(damage) => self.condemn(damage),
            Evidence::Checksums(index, Tally::Outvoted(majority)) => {
                let what = format!("running checksum after log entry {index}");
                self.condemn(Damage::Diverged { what, majority: ids(&majority) });
            }
            Evidence::Hashes(revision, Tally::Outvoted(majority)) => {
                let what = format!("hash of the history up to revision {revision}");
                self.condemn(Damage::Diverged { what, majority: ids(&majority) });
            }
            Evidence::Checksums(_, Tally::Disputed(voters)) => self.dispute = Some(voters),
            Evidence::Checksums(_, Tally::Confirmed) => self.dispute = None,
            Evidence::Checksums(_, Tally::Open) | Evidence::Hashes(..) => {}
            Evidence::Own(own) => {
                self.has_joined |= own.leader.is_some() && own.committed.term == own.term;
                self.own = own;
            }
            Evidence::Testimony(witness, testimony) => self.hear(witness, testimony),
            Evidence::Empty(witness) => {
                self.witnesses.remove(&witness);
                self.empty.insert(witness);
            }
            Evidence::Absent(witness) => {
                self.witnesses.remove(&witness);
                self.empty.remove(&witness);
            }
            Evidence::Floor => self.excused = self.loss.take().map_or(self.excused, |loss| loss.index),
            Evidence::Tick => {
                let can_elect = self.loss.is_none() && self.is_majority(|voter| self.is_present(voter));
                self.head_start = self.head_start.saturating_sub(can_elect.into());
            }
        }
    }

    /// Keeps the first damage as the cause.
    fn condemn(&mut self, damage: Damage) {
        self.damage.get_or_insert(damage);
    }

    fn hear(&mut self, witness: u64, testimony: Testimony) {
        // An entry that only an abandoned history has is no loss, and a member that has joined is in that of its leader.
        let is_credible = !testimony.conflicts && (!self.has_joined || testimony.account.leader == Some(witness));
        let known = self.loss.map_or(self.excused, |loss| loss.index);
        if is_credible && testimony.held > known && self.own.lacks(testimony.held) {
            self.loss = Some(Loss { witness, index: testimony.held });
            // Earlier answers may predate the forgotten promises, if a whole virtual machine was set back.
            self.witnesses.clear();
            self.empty.clear();
        }
        self.empty.remove(&witness);
        self.witnesses.insert(witness, testimony);
        let prevails = |leader: u64, its: &Account| {
            let follows = |other: &Testimony| other.account.leader == Some(leader) && other.account.term == its.term;
            is_majority(&its.voters, |voter| self.witnesses.get(&voter).is_some_and(follows))
        };
        // This member stays until the winners have begun a new lineage, since its log is their proof that they need one.
        let mut rivals = self.witnesses.iter().filter(|(_, of)| of.conflicts && !self.shares_lineage(of));
        if let Some((&leader, _)) = rivals.find(|(id, of)| prevails(**id, &of.account)) {
            self.condemn(Damage::Conflict { leader });
        }
    }

    /// Returns the gravest verdict that the evidence supports.
    pub(crate) fn verdict(&self) -> Verdict {
        match (&self.damage, self.loss, &self.dispute) {
            (Some(damage), _, _) => Verdict::Damaged(damage.clone()),
            (None, Some(loss), _) => Verdict::Outdated(loss),
            (None, None, Some(voters)) => Verdict::Disputed(voters.clone()),
            (None, None, None) => Verdict::Sound,
        }
    }

    /// Returns the cause of [`Verdict::Damaged`].
    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Returns whether [`Verdict::Outdated`] applies, even if a graver verdict does too.
    pub(crate) fn is_outdated(&self) -> bool {
        self.loss.is_some()
    }

    /// Returns whether [`Verdict::Disputed`] applies, even if a graver verdict does too.
    pub(crate) fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    /// Returns whether the other members should be asked again, because their answers may change something.
    pub(crate) fn wants_testimony(&self) -> bool {
        let is_odd = |voter| {
            self.witnesses.get(voter).is_some_and(|of| of.conflicts || of.is_outdated || of.account.is_below_floor())
        };
        !self.has_joined || self.is_outdated() || self.voters().iter().any(is_odd)
    }

    /// Returns the position that a log must reach to get the vote of this member, which may be its own log.
    ///
    /// A starting member may be an older copy that nobody can reveal. Two of those could elect one another, although a
    /// voter with later writes is present. The last of these writes may not be known as committed, hence the head start.
    pub(crate) fn required_log(&self) -> LogPosition {
        if self.is_outdated() {
            return LogPosition { term: u64::MAX, index: u64::MAX };
        }
        let required = |of: &Account| if self.head_start > 0 { of.last } else { of.committed };
        let others = self.candidates().filter(|_| !self.has_joined);
        others.map(required).max().unwrap_or_default()
    }

    /// Returns whether all other voters have answered. Most must have a log: otherwise no leader can be elected, and the
    /// empty disks may yet turn out to be unmounted ones.
    pub(crate) fn hears_all(&self) -> bool {
        let can_elect = self.empty.is_empty() || self.is_majority(|voter| self.is_present(voter));
        can_elect && self.voters().iter().all(|voter| self.is_present(*voter) || self.empty.contains(voter))
    }

    /// Returns what this outdated member may have promised, if all voters have answered and no leader can say so. Whatever
    /// is left of the committed entries is then in the newest log.
    ///
    /// The others must hear each other too, so that the next leader knows if [writes are lost](Judge::has_lost_writes).
    pub(crate) fn promises(&self) -> Option<Promises> {
        let is_ready = |voter: &u64| {
            let waits = |of: &Testimony| of.hears_all && of.account.leader != Some(*voter);
            self.witnesses.get(voter).is_none_or(waits)
        };
        (self.is_outdated() && self.hears_all() && self.voters().iter().all(is_ready)).then(|| Promises {
            floor: self.other_voters().map(|(_, of)| of.last).fold(self.own.last, Ord::max),
            term: self.witnesses.values().map(|of| of.account.term).fold(self.own.term, Ord::max),
        })
    }

    /// Returns whether the lineage may have lost acknowledged writes: it has two histories, or most voters are outdated
    /// or empty.
    ///
    /// Voters count until they reach their floors, so that this is found again after a crash.
    pub(crate) fn has_lost_writes(&self) -> bool {
        let is_outdated = |voter| match self.witnesses.get(&voter) {
            Some(of) => (of.is_outdated || of.account.is_below_floor()) && !of.conflicts,
            None if self.empty.contains(&voter) => self.hears_all(),
            None => voter == self.id && (self.is_outdated() || self.own.is_below_floor()),
        };
        // Answers from before an election must not end the next lineage too.
        let is_mostly_outdated = self.own.leader.is_none() && self.is_majority(is_outdated);
        is_mostly_outdated || self.witnesses.values().any(|of| of.conflicts && self.shares_lineage(of))
    }

    fn shares_lineage(&self, with: &Testimony) -> bool {
        self.own.lineage != 0 && self.own.lineage == with.account.lineage
    }

    /// Returns the other members whose history may be that of this one.
    fn agreeing(&self) -> impl Iterator<Item = (u64, &Account)> {
        self.witnesses.iter().filter(|(_, of)| !of.conflicts).map(|(id, of)| (*id, &of.account))
    }

    fn other_voters(&self) -> impl Iterator<Item = (u64, &Account)> {
        self.agreeing().filter(|(id, _)| self.voters().contains(id))
    }

    /// Returns the other voters that would stand for election.
    fn candidates(&self) -> impl Iterator<Item = &Account> {
        self.other_voters().filter(|(id, of)| of.voters.contains(id)).map(|(_, of)| of)
    }

    /// Returns the newest known voters. An older copy has an older membership too.
    fn voters(&self) -> &[u64] {
        let accounts = self.agreeing().map(|(_, of)| of).chain([&self.own]);
        accounts.filter(|of| !of.voters.is_empty()).max_by_key(|of| of.committed).map_or(&[], |of| &of.voters)
    }

    fn is_present(&self, member: u64) -> bool {
        member == self.id || self.witnesses.contains_key(&member)
    }

    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        is_majority(self.voters(), counts)
    }
}

fn is_majority(voters: &[u64], counts: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2
}
