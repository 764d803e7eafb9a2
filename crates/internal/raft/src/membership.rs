//! Members of a cluster and their changes.

use std::collections::BTreeSet;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};

/// The members of a cluster by id. Ids are never 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Members with a vote. A majority of them (quorum) commits entries.
    pub voters: BTreeSet<u64>,
    /// Members without a vote, which only receive the log.
    pub learners: BTreeSet<u64>,
}

impl Membership {
    /// Creates a cluster of voters.
    pub fn of_voters(voters: impl IntoIterator<Item = u64>) -> Membership {
        Membership {
            voters: voters.into_iter().collect(),
            learners: BTreeSet::new(),
        }
    }

    /// Returns whether a member belongs to the cluster.
    pub fn contains(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// Returns whether this member is the only voter.
    pub fn is_only_voter(&self, id: u64) -> bool {
        self.voters.len() == 1 && self.voters.contains(&id)
    }

    /// Returns whether a cluster can have these members: at least one voter, no member that is both voter and learner,
    /// and no id 0.
    pub(crate) fn is_valid(&self) -> bool {
        !self.voters.is_empty()
            && self.voters.is_disjoint(&self.learners)
            && !self.contains(raft::INVALID_ID)
    }

    /// Returns the membership after a change. Agrees with the Raft library.
    pub(crate) fn changed(&self, change: MembershipChange) -> Result<Membership, &'static str> {
        let mut changed = self.clone();
        changed.voters.remove(&change.id());
        changed.learners.remove(&change.id());

        match change {
            MembershipChange::AddVoter(id) => changed.voters.insert(id),
            MembershipChange::AddLearner(id) => changed.learners.insert(id),
            MembershipChange::Remove(_) => false,
        };

        if changed.voters.is_empty() {
            Err("removed all voters")
        } else {
            Ok(changed)
        }
    }

    pub(crate) fn to_raft(&self) -> ConfState {
        let mut state = ConfState::default();
        state.set_voters(self.voters.iter().copied().collect());
        state.set_learners(self.learners.iter().copied().collect());
        state
    }

    pub(crate) fn from_raft(state: &ConfState) -> Membership {
        Membership {
            voters: state.get_voters().iter().copied().collect(),
            learners: state.get_learners().iter().copied().collect(),
        }
    }
}

/// A change of a single member. Only one change can be in progress at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MembershipChange {
    /// Adds a voter, or promotes a learner.
    AddVoter(u64),
    /// Adds a learner.
    AddLearner(u64),
    /// Removes a voter or learner.
    Remove(u64),
}

impl MembershipChange {
    /// Id of the changed member.
    pub fn id(self) -> u64 {
        match self {
            MembershipChange::AddVoter(id)
            | MembershipChange::AddLearner(id)
            | MembershipChange::Remove(id) => id,
        }
    }

    /// Encodes the change as an entry's data, with the proposed application data.
    pub(crate) fn encode(self, context: Bytes) -> Result<Bytes, String> {
        let mut encoded = self.to_raft();
        encoded.context = context;
        // Encoding fails only for uninitialized messages, which this version of protobuf doesn't have.
        encoded
            .write_to_bytes()
            .map(Bytes::from)
            .map_err(|error| error.to_string())
    }

    pub(crate) fn to_raft(self) -> ConfChange {
        let change_type = match self {
            MembershipChange::AddVoter(_) => ConfChangeType::AddNode,
            MembershipChange::AddLearner(_) => ConfChangeType::AddLearnerNode,
            MembershipChange::Remove(_) => ConfChangeType::RemoveNode,
        };
        ConfChange {
            change_type,
            node_id: self.id(),
            ..Default::default()
        }
    }

    /// Returns the change and the application data in an entry's data.
    pub(crate) fn decode(data: &[u8]) -> Result<(MembershipChange, Bytes), String> {
        let decoded = ConfChange::parse_from_bytes(data).map_err(|error| error.to_string())?;
        let change = match decoded.change_type {
            ConfChangeType::AddNode => MembershipChange::AddVoter,
            ConfChangeType::AddLearnerNode => MembershipChange::AddLearner,
            ConfChangeType::RemoveNode => MembershipChange::Remove,
        };
        Ok((change(decoded.node_id), decoded.context))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memberships_and_changes_survive_conversion() {
        for change in [
            MembershipChange::AddVoter(3),
            MembershipChange::AddLearner(4),
            MembershipChange::Remove(5),
        ] {
            assert_eq!(
                MembershipChange::decode(&change.encode(Bytes::new()).unwrap())
                    .unwrap()
                    .0,
                change
            );
        }
        let membership = Membership {
            voters: [1, 2].into(),
            learners: [3].into(),
        };
        assert_eq!(Membership::from_raft(&membership.to_raft()), membership);
        assert!(membership.contains(3) && !membership.contains(4) && !membership.is_only_voter(1));
        assert!(Membership::of_voters([7]).is_only_voter(7));
    }
}
