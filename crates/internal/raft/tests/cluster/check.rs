//! Invariants of a cluster. Each method reports an observation and returns the violated invariant, if any.

use std::collections::{BTreeMap, BTreeSet};

use stentor_raft::log::{HardState, LogPosition};
use stentor_raft::{CommittedEntry, Membership, Payload};

/// Description of a violation.
pub(crate) type Violation = String;

/// Hashes bytes.
pub(crate) fn digest(seed: u64, bytes: &[u8]) -> u64 {
    let mut hash = seed ^ 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash ^ (hash >> 29)
}

/// Hashes the effect of an entry.
pub(crate) fn digest_of(entry: &CommittedEntry) -> u64 {
    let hash = digest(1, &entry.context);
    match &entry.payload {
        Payload::NoOp => hash,
        Payload::Entry(data) => digest(hash ^ 2, data),
        Payload::Change(change, data) => {
            digest(digest(hash ^ 3, format!("{change:?}").as_bytes()), data)
        }
    }
}

/// Combines the hashes of all applied entries.
pub(crate) fn chained(chain: u64, position: LogPosition, digest: u64) -> u64 {
    let next = [chain, position.term, position.index, digest]
        .map(u64::to_be_bytes)
        .concat();
    self::digest(4, &next)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Applied {
    term: u64,
    digest: u64,
    chain: u64,
}

/// Collects observations of a cluster, and checks its invariants.
#[derive(Debug, Default)]
pub(crate) struct Checker {
    /// Leaders by term.
    leaders: BTreeMap<u64, u64>,
    /// Entries in any log by index and term, with their hash and the previous term if known.
    logged: BTreeMap<(u64, u64), (u64, Option<u64>)>,
    /// Applied entries by index.
    history: BTreeMap<u64, Applied>,
    /// Committed entries by index. The value is the term of the first member that applied the entry, so the entry was
    /// committed in that term or earlier.
    committed_by: BTreeMap<u64, u64>,
    /// Membership by the index of the change.
    memberships: BTreeMap<u64, Membership>,
    refused: BTreeSet<u64>,
    /// Index of each proposal.
    proposal_indexes: BTreeMap<u64, u64>,
    acknowledged: BTreeMap<u64, u64>,
    /// Minimum index for all later reads.
    min_index: u64,
}

impl Checker {
    /// Creates a checker for a cluster that starts after an agreed entry.
    pub(crate) fn new(start: LogPosition) -> Checker {
        let mut checker = Checker {
            min_index: start.index,
            ..Checker::default()
        };
        checker.history.insert(
            start.index,
            Applied {
                term: start.term,
                digest: 0,
                chain: 0,
            },
        );
        checker
    }

    /// Reports that a member is the leader.
    pub(crate) fn leads(&mut self, term: u64, id: u64) -> Result<(), Violation> {
        match *self.leaders.entry(term).or_insert(id) {
            other if other != id => Err(format!("both {other} and {id} lead in term {term}")),
            _ => Ok(()),
        }
    }

    /// Leader completeness: a new leader's log must contain all entries committed in earlier terms. `term_at` reads its
    /// log.
    pub(crate) fn is_complete(
        &self,
        term: u64,
        id: u64,
        start: u64,
        term_at: impl Fn(u64) -> Option<u64>,
    ) -> Result<(), Violation> {
        let earlier = self
            .committed_by
            .iter()
            .rev()
            .filter(|(index, by)| **by < term && **index > start);
        for (index, _) in earlier {
            let expected = self.history.get(index).map(|applied| applied.term);
            if term_at(*index) != expected {
                return Err(format!(
                    "{id} leads in term {term} without the committed entry {index}"
                ));
            }
        }
        Ok(())
    }

    /// Log matching: reports an entry in a log, and the term of the previous one if known.
    pub(crate) fn logged(
        &mut self,
        at: LogPosition,
        digest: u64,
        before: Option<u64>,
    ) -> Result<(), Violation> {
        let known = self
            .logged
            .entry((at.index, at.term))
            .or_insert((digest, before));
        let differs = known.0 != digest
            || known
                .1
                .zip(before)
                .is_some_and(|(known, before)| known != before);
        known.1 = known.1.or(before);
        if differs {
            Err(format!(
                "two logs differ at {at:?} or at the entry before it"
            ))
        } else {
            Ok(())
        }
    }

    /// Reports that a member with `applied` entries has truncated its log after this entry.
    pub(crate) fn truncated(&self, id: u64, to: u64, applied: u64) -> Result<(), Violation> {
        if to < applied {
            return Err(format!(
                "{id} has truncated its log after {to}, although it has applied {applied}"
            ));
        }
        Ok(())
    }

    /// State machine safety: reports that a member that knows `member_term` has applied the entry after index `after`.
    pub(crate) fn applied(
        &mut self,
        id: u64,
        member_term: u64,
        after: u64,
        entry: &CommittedEntry,
        chain: u64,
    ) -> Result<(), Violation> {
        let LogPosition { term, index } = entry.position;
        if index != after + 1 {
            return Err(format!("{id} applies {index} after {after}"));
        }
        let applied = Applied {
            term,
            digest: digest_of(entry),
            chain,
        };
        self.committed_by.entry(index).or_insert(member_term);
        if *self.history.entry(index).or_insert(applied) != applied {
            return Err(format!(
                "{id} applies a different entry than others at {index}"
            ));
        }
        self.min_index = self.min_index.max(index);
        match proposal_of(entry) {
            Some(proposal) => self.record_position(proposal, index),
            None => Ok(()),
        }
    }

    fn record_position(&mut self, proposal: u64, index: u64) -> Result<(), Violation> {
        if self.refused.contains(&proposal) {
            return Err(format!(
                "proposal {proposal} was refused, but is at {index}"
            ));
        }
        match *self.proposal_indexes.entry(proposal).or_insert(index) {
            other if other != index => {
                Err(format!("proposal {proposal} is at {other} and at {index}"))
            }
            _ => Ok(()),
        }
    }

    /// Reports that a member has installed a snapshot at this position.
    pub(crate) fn installed(
        &mut self,
        id: u64,
        at: LogPosition,
        chain: u64,
    ) -> Result<(), Violation> {
        match self.history.get(&at.index) {
            Some(known) if (known.term, known.chain) == (at.term, chain) => Ok(()),
            known => Err(format!(
                "{id} installs a store at {at:?} that no member had: {known:?}"
            )),
        }
    }

    /// Reports the membership after a change or a snapshot.
    pub(crate) fn check_membership(
        &mut self,
        id: u64,
        index: u64,
        membership: &Membership,
    ) -> Result<(), Violation> {
        let known = self
            .memberships
            .entry(index)
            .or_insert_with(|| membership.clone());
        if known != membership {
            return Err(format!(
                "{id} has {membership:?} at {index}, and others {known:?}"
            ));
        }
        Ok(())
    }

    /// Returns the newest membership up to an index.
    pub(crate) fn membership_at(&self, index: u64) -> Option<&Membership> {
        self.memberships
            .range(..=index)
            .next_back()
            .map(|(_, membership)| membership)
    }

    /// Reports that a proposal was refused.
    pub(crate) fn refused(&mut self, proposal: u64) -> Result<(), Violation> {
        self.refused.insert(proposal);
        match self.proposal_indexes.get(&proposal) {
            Some(index) => Err(format!(
                "proposal {proposal} was refused, although it is at {index}"
            )),
            None => Ok(()),
        }
    }

    /// Reports that a proposal was applied on its proposer.
    pub(crate) fn acknowledged(&mut self, proposal: u64, index: u64) {
        self.acknowledged.insert(proposal, index);
    }

    /// Returns the minimum index for a read that starts now.
    pub(crate) fn min_index(&self) -> u64 {
        self.min_index
    }

    /// Reports that a read with minimum index `min_index` sees the store as of `index`.
    pub(crate) fn served(&mut self, id: u64, min_index: u64, index: u64) -> Result<(), Violation> {
        if index < min_index {
            return Err(format!(
                "{id} serves a read as of {index}, but {min_index} was visible before it started"
            ));
        }
        self.min_index = self.min_index.max(index);
        Ok(())
    }

    /// Reports that a member has restarted with the hard state `now`, after persisting `kept`.
    pub(crate) fn restarted(
        &self,
        id: u64,
        kept: HardState,
        now: HardState,
    ) -> Result<(), Violation> {
        let forgot_vote = now.term == kept.term && kept.vote != 0 && now.vote != kept.vote;
        if now.term < kept.term || forgot_vote {
            return Err(format!(
                "{id} has forgotten {kept:?} and restarts with {now:?}"
            ));
        }
        Ok(())
    }

    /// Reports that a member has granted its vote to a candidate, which may be itself, while its persisted state is
    /// `kept`.
    pub(crate) fn votes(
        &self,
        id: u64,
        term: u64,
        candidate: u64,
        kept: HardState,
    ) -> Result<(), Violation> {
        let is_kept = kept.term > term || (kept.term == term && kept.vote == candidate);
        if is_kept {
            Ok(())
        } else {
            Err(format!(
                "{id} votes for {candidate} in term {term}, but has persisted {kept:?}"
            ))
        }
    }

    /// Final check: a member must have applied all acknowledged proposals, and the same entries as the others.
    pub(crate) fn check_final_state(
        &self,
        id: u64,
        at: LogPosition,
        chain: u64,
    ) -> Result<(), Violation> {
        for (proposal, index) in &self.acknowledged {
            if *index > at.index || self.proposal_indexes.get(proposal) != Some(index) {
                return Err(format!(
                    "{id} is at {at:?} without proposal {proposal}, which was acknowledged at {index}"
                ));
            }
        }
        match self.history.get(&at.index) {
            Some(known) if (known.term, known.chain) == (at.term, chain) => Ok(()),
            _ => Err(format!(
                "{id} is at {at:?} with a different history than others"
            )),
        }
    }

    /// Returns whether a proposal was applied anywhere.
    pub(crate) fn is_applied(&self, proposal: u64) -> bool {
        self.proposal_indexes.contains_key(&proposal)
    }
}

/// Returns the number of the proposal that created an entry.
pub(crate) fn proposal_of(entry: &CommittedEntry) -> Option<u64> {
    entry
        .context
        .first_chunk::<8>()
        .map(|bytes| u64::from_be_bytes(*bytes))
}
