//! Finds out in an election whether the winner is sure to have every committed entry. Free of I/O.
//!
//! Raft ensures that by itself only if no voter has forgotten an entry. A voter that *vouches* knows that it hasn't. Each
//! committed entry was on a majority, so the winner has them all if every majority contains a voter that has vouched
//! with its vote. That may take more votes than winning does. So a candidate holds its votes back for a moment, rather
//! than win with the first ones and skip revisions for nothing.

use std::collections::BTreeSet;

/// Number of ticks for which votes are held back. The second tick comes at least one heartbeat interval after the first
/// vote. An election timeout has at least five.
const HOLD_TICKS: u32 = 2;

/// The votes of one election, which are of type `V`.
pub(super) struct Ballot<V> {
    term: u64,
    /// The voters that have responded, including the candidate.
    responded: BTreeSet<u64>,
    vouching: BTreeSet<u64>,
    held: Vec<V>,
    held_ticks: u32,
}

impl<V> Ballot<V> {
    /// Begins the election of a `candidate`, which may vouch for itself.
    pub(super) fn new(term: u64, candidate: u64, vouches: bool) -> Ballot<V> {
        Ballot {
            term,
            responded: BTreeSet::from([candidate]),
            vouching: vouches.then_some(candidate).into_iter().collect(),
            held: Vec::new(),
            held_ticks: 0,
        }
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Holds the response of a voter, unless it has responded before.
    pub(super) fn add(&mut self, voter: u64, vouches: bool, vote: V) {
        if self.responded.insert(voter) {
            self.vouching.extend(vouches.then_some(voter));
            self.held.push(vote);
        }
    }

    pub(super) fn tick(&mut self) {
        self.held_ticks += u32::from(!self.held.is_empty());
    }

    /// Returns the held votes once it is no use to wait for others.
    pub(super) fn release(&mut self, voters: &BTreeSet<u64>) -> Vec<V> {
        let may_still_vouch =
            |voter: &u64| self.vouching.contains(voter) || !self.responded.contains(voter);
        let is_open = !self.is_vouched_for(voters) && meets_every_majority(voters, may_still_vouch);

        if is_open && self.held_ticks < HOLD_TICKS {
            return Vec::new();
        }
        std::mem::take(&mut self.held)
    }

    /// Returns whether the candidate is sure to have every committed entry.
    pub(super) fn is_vouched_for(&self, voters: &BTreeSet<u64>) -> bool {
        meets_every_majority(voters, |voter| self.vouching.contains(voter))
    }
}

/// Returns whether every majority contains a voter that `counts`.
fn meets_every_majority(voters: &BTreeSet<u64>, counts: impl Fn(&u64) -> bool) -> bool {
    let others = voters.iter().filter(|voter| !counts(voter));
    others.count() <= voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(count: u64) -> BTreeSet<u64> {
        (1..=count).collect()
    }

    #[test]
    fn half_of_the_voters_must_vouch() {
        for (count, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)] {
            let mut ballot = Ballot::new(2, 0, true);
            for voter in 1..=needed {
                assert!(!ballot.is_vouched_for(&voters(count)), "{voter} of {count}");
                ballot.add(voter, true, ());
            }
            assert!(ballot.is_vouched_for(&voters(count)), "{count}");
        }
    }

    #[test]
    fn no_vote_is_held_if_enough_voters_vouch_or_too_few_can() {
        for vouch in [true, false] {
            let mut ballot = Ballot::new(2, 1, vouch);
            ballot.add(2, vouch, "second");
            assert_eq!(ballot.release(&voters(3)), ["second"]);
            assert_eq!(ballot.is_vouched_for(&voters(3)), vouch);
        }
    }

    #[test]
    fn a_vote_is_held_until_the_voter_that_could_vouch_responds() {
        let mut ballot = Ballot::new(2, 1, true);
        ballot.add(2, false, "rebooted");
        ballot.tick();
        assert!(ballot.release(&voters(3)).is_empty());

        ballot.add(3, true, "running");
        assert_eq!(ballot.release(&voters(3)), ["rebooted", "running"]);
        assert!(ballot.is_vouched_for(&voters(3)));
    }

    #[test]
    fn a_silent_voter_delays_an_election_by_two_ticks() {
        let mut ballot = Ballot::new(2, 1, false);
        ballot.tick();
        ballot.add(2, true, "running");
        ballot.tick();
        assert!(ballot.release(&voters(3)).is_empty());

        ballot.tick();
        assert_eq!(ballot.release(&voters(3)), ["running"]);
        assert!(!ballot.is_vouched_for(&voters(3)));
    }
}
