//! Counts the members that agree on a checksum or a hash, which each has computed for the same state.

use std::collections::BTreeMap;

use stentor_state::Members;

/// The checksums or hashes that the members reported for the same state, including this member's own.
#[derive(Debug)]
pub(crate) struct HashVotes {
    own_value: u64,
    voters: Vec<u64>,
    by_member: BTreeMap<u64, u64>,
}

/// What the [`HashVotes`] say about this member's data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    /// A majority of all voters has the same data.
    Confirmed,
    /// These voters are a majority, and agree on other data.
    Outvoted(Vec<u64>),
    /// These voters have other data, but no majority agrees.
    Disputed(Vec<u64>),
    /// No voter is known to differ, but too few have responded.
    Open,
}

impl HashVotes {
    /// Starts with the value of this member, which has the id `id`.
    pub(crate) fn new(members: &Members, id: u64, own_value: u64) -> HashVotes {
        HashVotes {
            own_value,
            voters: members.voters().collect(),
            by_member: [(id, own_value)].into(),
        }
    }

    pub(crate) fn add(&mut self, member: u64, value: u64) {
        self.by_member.insert(member, value);
    }

    /// Returns the number of members with a value.
    pub(crate) fn len(&self) -> usize {
        self.by_member.len()
    }

    /// Returns whether a member is known to have the value of this one.
    pub(crate) fn agrees(&self, member: u64) -> bool {
        self.by_member.get(&member) == Some(&self.own_value)
    }

    /// Returns the members that differ from this one, including learners.
    pub(crate) fn differing(&self) -> Vec<u64> {
        self.by_member
            .iter()
            .filter(|(_, value)| **value != self.own_value)
            .map(|(member, _)| *member)
            .collect()
    }

    /// Counts the voters by their values. Learners don't count, since each of them may be
    /// a copy of the same wrong leader.
    pub(crate) fn tally(&self) -> Tally {
        for &value in self.by_member.values() {
            let agreeing = self.voters_with(|other| other == value);
            if agreeing.len() > self.voters.len() / 2 {
                return if value == self.own_value {
                    Tally::Confirmed
                } else {
                    Tally::Outvoted(agreeing)
                };
            }
        }

        let differing = self.voters_with(|other| other != self.own_value);
        if differing.is_empty() {
            Tally::Open
        } else {
            Tally::Disputed(differing)
        }
    }

    /// Returns the voters that have responded with a wanted value.
    fn voters_with(&self, is_wanted: impl Fn(u64) -> bool) -> Vec<u64> {
        self.voters
            .iter()
            .copied()
            .filter(|voter| self.by_member.get(voter).copied().is_some_and(&is_wanted))
            .collect()
    }
}

/// Formats the ids of members as a list.
pub(crate) fn ids(members: &[u64]) -> String {
    members
        .iter()
        .map(|member| format!("{member:x}"))
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tally for member 1. Members are numbered in the order of their values, and the first ones vote.
    fn tally(voters: u64, values: &[u64]) -> Tally {
        HashVotes {
            own_value: values[0],
            voters: (1..=voters).collect(),
            by_member: (1..).zip(values.iter().copied()).collect(),
        }
        .tally()
    }

    #[test]
    fn only_a_majority_of_all_voters_decides() {
        assert_eq!(tally(1, &[7]), Tally::Confirmed);
        assert_eq!(tally(3, &[7, 7]), Tally::Confirmed);
        assert_eq!(tally(3, &[7, 8, 7]), Tally::Confirmed);
        assert_eq!(tally(3, &[7, 8, 8]), Tally::Outvoted(vec![2, 3]));
        assert_eq!(tally(3, &[7]), Tally::Open);
        assert_eq!(tally(2, &[7, 8]), Tally::Disputed(vec![2]));
        assert_eq!(tally(3, &[7, 8]), Tally::Disputed(vec![2]));
        assert_eq!(tally(3, &[7, 8, 9]), Tally::Disputed(vec![2, 3]));
        assert_eq!(tally(4, &[7, 7, 8, 8]), Tally::Disputed(vec![3, 4]));
        assert_eq!(tally(5, &[7, 8, 8]), Tally::Disputed(vec![2, 3]));
    }

    #[test]
    fn learners_do_not_count() {
        assert_eq!(tally(1, &[7, 8, 8]), Tally::Confirmed);
        assert_eq!(tally(2, &[7, 8, 8]), Tally::Disputed(vec![2]));
    }
}
