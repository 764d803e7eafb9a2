//! Safety checks for membership changes: etcd's rules against losing the majority by mistake.
//!
//! A member counts as *started* once it has announced its name.

use stentor_proto::EtcdError;
use stentor_proto::peerpb::FollowerProgress;
use stentor_state::Members;

/// Share of the committed entries that a learner must have to become a voter, in tenths.
const READY_TENTHS: u64 = 9;

/// Checks whether a voter may be added, by the rule of etcd 3.7.
///
/// # Errors
/// `MemberNotEnoughStarted` if the started members would not be a majority after the addition; `Unhealthy` if the
/// reachable ones would not.
pub(super) fn may_add(members: &Members, is_active: impl Fn(u64) -> bool) -> Result<(), EtcdError> {
    let voters = members.voters().count();
    let started = count_started_voters(members, None);
    // A single member may always get a second one.
    let is_single_member = voters == 1 && started == 1;
    if !is_single_member && started < majority(voters + 1) {
        return Err(EtcdError::MemberNotEnoughStarted);
    }

    let active = members.voters().filter(|id| is_active(*id)).count();
    if voters == 1 || active >= majority(voters + 1) {
        Ok(())
    } else {
        Err(EtcdError::Unhealthy)
    }
}

/// Checks whether a member may be removed.
///
/// # Errors
/// `MemberNotEnoughStarted` and `Unhealthy` if the remaining members would have no majority.
pub(super) fn may_remove(
    members: &Members,
    id: u64,
    is_active: impl Fn(u64) -> bool,
) -> Result<(), EtcdError> {
    if members.get(id).is_none_or(|member| member.is_learner) {
        return Ok(());
    }

    let voters = members.voters().count();
    if count_started_voters(members, Some(id)) < majority(voters - 1) {
        return Err(EtcdError::MemberNotEnoughStarted);
    }

    // A member that is down doesn't count towards the majority anyway.
    let active = members.voters().filter(|voter| is_active(*voter)).count();
    if is_active(id) && active.saturating_sub(1) < majority(voters - 1) {
        return Err(EtcdError::Unhealthy);
    }
    Ok(())
}

/// Checks that a member is a learner that has caught up. `followers` is the leader's view of their progress, and
/// `committed` its commit index.
///
/// # Errors
/// `MemberNotFound`, `MemberNotLearner`, `LearnerNotReady`.
pub(super) fn check_learner(
    members: &Members,
    id: u64,
    committed: u64,
    followers: &[FollowerProgress],
) -> Result<(), EtcdError> {
    let member = members.get(id).ok_or(EtcdError::MemberNotFound)?;
    if !member.is_learner {
        return Err(EtcdError::MemberNotLearner);
    }

    let matched = followers
        .iter()
        .find(|follower| follower.id == id && follower.recent)
        .map_or(0, |follower| follower.matched);
    if matched.saturating_mul(10) < committed.saturating_mul(READY_TENTHS) {
        return Err(EtcdError::LearnerNotReady);
    }
    Ok(())
}

/// Checks whether a learner that has [caught up](check_learner) may become a voter.
///
/// # Errors
/// `MemberNotEnoughStarted` if the started members would not be a majority after the promotion.
pub(super) fn may_promote(members: &Members) -> Result<(), EtcdError> {
    let voters = members.voters().count();
    // The learner counts as started, since it has caught up.
    if count_started_voters(members, None) + 1 < majority(voters + 1) {
        return Err(EtcdError::MemberNotEnoughStarted);
    }
    Ok(())
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Counts the voters that have started, apart from the member `without`.
fn count_started_voters(members: &Members, without: Option<u64>) -> usize {
    members
        .iter()
        .filter(|member| {
            !member.is_learner && !member.name.is_empty() && Some(member.id) != without
        })
        .count()
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::storagepb::MemberRecord;
    use stentor_state::StateStore;

    use super::*;

    /// Creates one voter per item, which is true if the voter has started, and a learner with id 9.
    fn members(started: &[bool]) -> Members {
        let store = StateStore::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Default::default(),
        )
        .unwrap();

        let voters = (1..).zip(started).map(|(id, has_started)| MemberRecord {
            id,
            name: if *has_started { "m" } else { "" }.to_owned(),
            ..Default::default()
        });
        let learner = MemberRecord {
            id: 9,
            is_learner: true,
            ..MemberRecord::default()
        };
        let records: Vec<_> = voters.chain([learner]).collect();

        store.set_members(&records).unwrap();
        store.view().members().clone()
    }

    #[test]
    fn adding_a_voter_requires_a_majority() {
        let unfit = Err(EtcdError::MemberNotEnoughStarted);
        assert_eq!(may_add(&members(&[true]), |_| true), Ok(()));
        assert_eq!(may_add(&members(&[true, false]), |_| true), unfit);
        assert_eq!(may_add(&members(&[true, true]), |_| true), Ok(()));
        assert_eq!(may_add(&members(&[true, true, false]), |_| true), unfit);
        let with_one_down = |voters| may_add(&members(&vec![true; voters]), |id| id != 2);
        assert_eq!(
            [2, 3].map(with_one_down),
            [Err(EtcdError::Unhealthy); 2],
            "the healthy voters would be no majority"
        );
        assert_eq!([4, 5].map(with_one_down), [Ok(()); 2]);
    }

    #[test]
    fn removing_members_keeps_a_majority() {
        assert_eq!(
            may_remove(&members(&[true, true, true]), 1, |_| true),
            Ok(())
        );
        assert_eq!(
            may_remove(&members(&[true, true, true]), 1, |id| id != 2),
            Err(EtcdError::Unhealthy)
        );
        assert_eq!(
            may_remove(&members(&[true, true, true]), 2, |id| id != 2),
            Ok(()),
            "removing a failed member is safe"
        );
        assert_eq!(
            may_remove(&members(&[true, true]), 1, |id| id != 2),
            Err(EtcdError::Unhealthy)
        );

        let unfit = Err(EtcdError::MemberNotEnoughStarted);
        assert_eq!(may_remove(&members(&[true, false]), 1, |_| true), unfit);
        assert_eq!(may_remove(&members(&[true, false]), 2, |_| true), Ok(()));
        assert_eq!(may_remove(&members(&[true]), 1, |_| true), unfit);
        assert_eq!(
            may_remove(&members(&[true]), 9, |_| false),
            Ok(()),
            "removing a learner doesn't affect the quorum"
        );
    }

    #[test]
    fn only_learners_that_have_caught_up_are_promoted() {
        let members = members(&[true]);
        let follower = |matched, recent| {
            [FollowerProgress {
                id: 9,
                matched,
                recent,
            }]
        };
        let promote = |id, matched, recent| {
            check_learner(&members, id, 100, &follower(matched, recent))?;
            may_promote(&members)
        };

        assert_eq!(promote(9, 90, true), Ok(()));
        assert_eq!(promote(9, 89, true), Err(EtcdError::LearnerNotReady));
        assert_eq!(promote(9, 100, false), Err(EtcdError::LearnerNotReady));
        assert_eq!(promote(1, 100, true), Err(EtcdError::MemberNotLearner));
        assert_eq!(promote(7, 100, true), Err(EtcdError::MemberNotFound));
    }
}
