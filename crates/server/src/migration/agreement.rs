//! Decides when the voters of a migration may start. Free of I/O and clocks.
//!
//! **A voter becomes a copy of any newer import, and starts when all voters have the same one.**

use stentor_proto::peerpb::{ImportSummary, MembersResponse};
use stentor_proto::storagepb::EtcdState;

/// What another voter has responded.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum VoterStatus {
    /// It waits with this import.
    Waiting(ImportSummary),
    /// It is a member of a running cluster.
    Running(MembersResponse),
    /// etcd has responded in its place.
    Etcd,
    /// The call has failed, for this reason.
    Silent(String),
}

/// What a voter does next.
#[derive(Debug, PartialEq)]
pub(crate) enum NextStep {
    /// Copies the import of the voter with this summary.
    Copy(ImportSummary),
    /// Starts as a member of this cluster, which doesn't have the `lost` voters.
    Start { cluster_id: u64, lost: Vec<u64> },
    /// Asks again, because of these voters.
    Wait(Vec<(u64, Blocker)>),
}

/// The reason for waiting for a voter. The text continues a sentence about that voter.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Blocker {
    #[error("doesn't respond ({0})")]
    Silent(String),
    #[error("still runs etcd")]
    RunsEtcd,
    #[error("has not started yet")]
    NotStarted,
    #[error("is copying the newest data")]
    Behind,
    #[error("has the import of another member or cluster, or a different list of members")]
    OtherMembers,
    #[error("was given a different --without")]
    OtherLosses,
    #[error("responds, although --without has declared it lost")]
    NotLost,
    #[error(
        "already runs in cluster {0:x}, which was not made from this import. Unless you left this member out \
         with --without, that cluster lacks etcd's data: stop it at once, and check its --data-dir"
    )]
    OtherCluster(u64),
}

/// Applies the rule to this voter's import, and to the responses of all other voters by their ids.
pub(crate) fn next_step(own: &ImportSummary, others: &[(u64, VoterStatus)]) -> NextStep {
    // A cluster only exists once all have agreed. It may have begun with all voters before one was declared lost.
    for lost in [&own.lost[..], &[]] {
        let id = cluster_id(own, lost);
        let exists = others.iter().any(
            |(_, status)| matches!(status, VoterStatus::Running(cluster) if cluster.cluster_id == id),
        );
        if exists {
            return start(own, lost);
        }
    }

    let mut newest = own;
    let mut blockers = Vec::new();
    for (id, status) in others {
        match comparable(own, *id, status) {
            Ok(Some(other)) if recency(other) > recency(newest) => newest = other,
            Ok(Some(other)) if other.state != own.state => blockers.push((*id, Blocker::Behind)),
            Ok(_) => {}
            Err(blocker) => blockers.push((*id, blocker)),
        }
    }

    if newest.state != own.state {
        NextStep::Copy(newest.clone())
    } else if blockers.is_empty() {
        start(own, &own.lost)
    } else {
        NextStep::Wait(blockers)
    }
}

/// Returns the import of a voter that takes part in the same migration, or `None` for a voter that is lost.
fn comparable<'a>(
    own: &ImportSummary,
    id: u64,
    status: &'a VoterStatus,
) -> Result<Option<&'a ImportSummary>, Blocker> {
    let is_lost = own.lost.contains(&id);
    match status {
        VoterStatus::Silent(_) if is_lost => Ok(None),
        VoterStatus::Waiting(_) if is_lost => Err(Blocker::NotLost),
        VoterStatus::Waiting(other)
            if other.member_id != id
                || other.etcd_cluster_id != own.etcd_cluster_id
                || other.members != own.members =>
        {
            Err(Blocker::OtherMembers)
        }
        VoterStatus::Waiting(other) if other.lost != own.lost => Err(Blocker::OtherLosses),
        VoterStatus::Waiting(other) => Ok(Some(other)),
        status => Err(status.blocker()),
    }
}

impl VoterStatus {
    /// Returns why a voter with this status doesn't lead to the cluster that the caller waits for.
    pub(crate) fn blocker(&self) -> Blocker {
        match self {
            VoterStatus::Waiting(_) => Blocker::NotStarted,
            VoterStatus::Running(cluster) => Blocker::OtherCluster(cluster.cluster_id),
            VoterStatus::Etcd => Blocker::RunsEtcd,
            VoterStatus::Silent(reason) => Blocker::Silent(reason.clone()),
        }
    }
}

/// Orders imports from old to new. The revision matters for etcd 3.4, where the commit index stands in for the applied
/// index: a follower may have stored the leader's commit index without having applied that far.
fn recency(summary: &ImportSummary) -> Option<(u64, i64, u64)> {
    let EtcdState {
        applied_index,
        revision,
        id,
        ..
    } = summary.state?;
    Some((applied_index, revision, id))
}

fn start(own: &ImportSummary, lost: &[u64]) -> NextStep {
    NextStep::Start {
        cluster_id: cluster_id(own, lost),
        lost: lost.to_vec(),
    }
}

/// Returns the id of the cluster that begins from an import. It depends on the lost voters, so that one which returns
/// doesn't take that cluster for its own.
fn cluster_id(own: &ImportSummary, lost: &[u64]) -> u64 {
    let ids = own.state.iter().map(|state| &state.id).chain(lost);
    ids.fold(0, |all, id| all ^ id)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use stentor_proto::storagepb::MemberRecord;

    use super::*;

    fn summary(member_id: u64, applied_index: u64, id: u64) -> ImportSummary {
        ImportSummary {
            member_id,
            state: Some(EtcdState {
                applied_index,
                id,
                ..EtcdState::default()
            }),
            ..ImportSummary::default()
        }
    }

    fn running(cluster_id: u64) -> VoterStatus {
        VoterStatus::Running(MembersResponse {
            cluster_id,
            ..MembersResponse::default()
        })
    }

    fn silent() -> VoterStatus {
        VoterStatus::Silent("down".to_owned())
    }

    /// Lets a random voter take a step. Each response that it gets may be lost, or arbitrarily old.
    fn take_random_step(histories: &mut [Vec<VoterStatus>], rng: &mut StdRng) {
        let voter = rng.random_range(0..histories.len());
        let Some(VoterStatus::Waiting(own)) = histories[voter].last().cloned() else {
            return;
        };

        let mut others = Vec::new();
        for (id, history) in histories.iter().enumerate().filter(|(id, _)| *id != voter) {
            let status = match rng.random_range(0..4) {
                0 => silent(),
                1 => history[rng.random_range(0..history.len())].clone(),
                _ => history[history.len() - 1].clone(),
            };
            others.push((id as u64, status));
        }

        match next_step(&own, &others) {
            NextStep::Copy(ImportSummary { state, .. }) => {
                histories[voter].push(VoterStatus::Waiting(ImportSummary { state, ..own }));
            }
            NextStep::Start { cluster_id, .. } => {
                // After its start, a voter stops offering its import. So all waiting voters must have a copy by now.
                for history in histories.iter() {
                    if let Some(VoterStatus::Waiting(other)) = history.last() {
                        assert_eq!(other.state, own.state, "a voter is left behind");
                    }
                }
                histories[voter].push(running(cluster_id));
            }
            NextStep::Wait(_) => {}
        }
    }

    #[test]
    fn all_voters_start_from_the_newest_import_in_any_order_of_events() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let imports: Vec<_> = (0..rng.random_range(1..=5))
                .map(|voter| (rng.random_range(0..3), rng.random(), voter))
                .collect();
            let mut histories: Vec<_> = imports
                .iter()
                .map(|&(applied, id, voter)| {
                    vec![VoterStatus::Waiting(summary(voter, applied, id))]
                })
                .collect();

            for _ in 0..500 {
                take_random_step(&mut histories, &mut rng);
            }

            let (_, newest, _) = imports.into_iter().max().unwrap();
            for history in histories {
                assert_eq!(history.last(), Some(&running(newest)), "seed {seed}");
            }
        }
    }

    #[test]
    fn the_import_of_another_migration_is_never_copied() {
        let changes: [(fn(&mut ImportSummary), _); 4] = [
            (|other| other.etcd_cluster_id = 9, Blocker::OtherMembers),
            (|other| other.member_id = 9, Blocker::OtherMembers),
            (
                |other| other.members.push(MemberRecord::default()),
                Blocker::OtherMembers,
            ),
            (|other| other.lost.push(3), Blocker::OtherLosses),
        ];

        for (change, blocker) in changes {
            let mut other = summary(2, 20, 200);
            change(&mut other);
            let step = next_step(&summary(1, 10, 100), &[(2, VoterStatus::Waiting(other))]);
            assert_eq!(step, NextStep::Wait(vec![(2, blocker)]));
        }
    }

    #[test]
    fn a_lost_voter_must_be_silent_and_cannot_return() {
        let lost = summary(2, 10, 100);
        let own = ImportSummary {
            lost: vec![2],
            ..summary(1, 10, 100)
        };
        for (status, blocker) in [
            (VoterStatus::Waiting(lost.clone()), Blocker::NotLost),
            (VoterStatus::Etcd, Blocker::RunsEtcd),
            (running(7), Blocker::OtherCluster(7)),
        ] {
            let step = next_step(&own, &[(2, status)]);
            assert_eq!(step, NextStep::Wait(vec![(2, blocker)]));
        }

        let NextStep::Start { cluster_id, .. } = next_step(&own, &[(2, silent())]) else {
            panic!("the voter still waits");
        };
        assert_eq!(
            next_step(&lost, &[(1, running(cluster_id))]),
            NextStep::Wait(vec![(1, Blocker::OtherCluster(cluster_id))])
        );
    }

    #[test]
    fn the_loss_of_any_voter_changes_the_id_of_the_cluster() {
        let own = summary(1, 10, 100);
        for lost in 2..256 {
            assert_ne!(cluster_id(&own, &[lost]), cluster_id(&own, &[]), "{lost}");
        }
    }

    #[test]
    fn a_voter_that_is_lost_after_the_agreement_stays_a_member() {
        let own = ImportSummary {
            lost: vec![2],
            ..summary(1, 10, 100)
        };
        let step = next_step(&own, &[(2, silent()), (3, running(100))]);
        assert_eq!(step, start(&own, &[]));
    }
}
