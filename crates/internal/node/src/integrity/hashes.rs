//! Compares the hash of this member's history with those of the other members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use stentor_mvcc::Error;
use stentor_proto::peerpb::HashKvResponse;
use stentor_proto::{EtcdError, Revision};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tracing::info;

use super::{Checker, Evidence, HashVotes, Tally, ids};

/// Time that another member gets for its hash, on top of [`MAX_SLOWDOWN`] times what this member takes. Slower members
/// are not compared.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Factor by which another member may take longer for its hash than this one.
const MAX_SLOWDOWN: u32 = 10;

/// The members whose hashes a comparison waits for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum AwaitedHashes {
    /// Waits for all members, to find each one that differs.
    All,
    /// Only until a majority agrees, since further hashes can't change the [`Tally`] then.
    Majority,
}

/// Asks the other members for their hashes at the given or latest revision, and reports damage if a majority
/// agrees on a different hash. Returns the revision and the collected hashes. Members that are behind or have
/// another compacted revision are left out.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`, and `Compacted` if the revision was compacted meanwhile.
pub(super) async fn compare_hashes(
    checker: &Checker,
    at: Option<Revision>,
    awaited: AwaitedHashes,
) -> Result<(Revision, HashVotes), Error> {
    let view = checker.local.view();
    let at = at.unwrap_or(view.revision());
    let applied = view.applied().index;
    drop(view);

    // All members hash at the same time: if the others were asked afterwards, they might have compacted more.
    let revision = at.get();
    let backend = &checker.replication.backend;
    let own_report = checker.maintenance.hash_report(revision).boxed();
    let others = checker.local.other_members();
    let peer_calls = others
        .iter()
        .map(|&id| (id, backend.hash_report(id, revision, applied).boxed()))
        .collect();
    let reports = await_hashes(own_report, peer_calls, |reports| {
        awaited == AwaitedHashes::Majority && reports.has_majority(checker)
    })
    .await?;

    let votes = reports.votes(checker).ok_or(EtcdError::Compacted)?;
    for id in others {
        if let Err(why) = reports.comparable_hash(id) {
            info!(
                member = ids(&[id]),
                revision, why, "can't compare the hash of a member"
            );
        }
    }

    checker
        .integrity
        .observe(Evidence::Hashes(revision, votes.tally()));
    Ok((at, votes))
}

/// The response of another member.
type PeerHash = Result<HashKvResponse, Status>;

/// The report of this member, and the responses that have arrived.
struct HashReports {
    own: HashKvResponse,
    by_member: BTreeMap<u64, PeerHash>,
}

impl HashReports {
    /// Returns the hash of another member, or the reason why it can't be compared with that of this one.
    fn comparable_hash(&self, id: u64) -> Result<u32, &str> {
        match self.by_member.get(&id) {
            Some(Ok(theirs)) => match theirs.hash {
                Some(hash) if theirs.compact_revision == self.own.compact_revision => Ok(hash),
                _ => Err("it is behind, or has compacted more history"),
            },
            Some(Err(status)) => Err(status.message()),
            None => Err("no response yet"),
        }
    }

    /// Returns the comparable hashes, or `None` if this member has compacted the revision.
    fn votes(&self, checker: &Checker) -> Option<HashVotes> {
        let local = &checker.local;
        let mut votes = HashVotes::new(local.view().members(), local.id(), self.own.hash?.into());
        for &id in self.by_member.keys() {
            if let Ok(hash) = self.comparable_hash(id) {
                votes.add(id, hash.into());
            }
        }
        Some(votes)
    }

    /// Returns whether a majority of the voters agrees on a hash.
    fn has_majority(&self, checker: &Checker) -> bool {
        let tally = self.votes(checker).map(|votes| votes.tally());
        matches!(tally, Some(Tally::Confirmed | Tally::Outvoted(_)))
    }
}

/// Waits for the hash of this member. Then waits for those of the others, until they are enough or take much longer.
async fn await_hashes(
    mut own_report: BoxFuture<'_, Result<HashKvResponse, Error>>,
    peer_calls: Vec<(u64, BoxFuture<'_, PeerHash>)>,
    are_enough: impl Fn(&HashReports) -> bool,
) -> Result<HashReports, Error> {
    let begun = Instant::now();
    let mut pending = FuturesUnordered::new();
    for (id, call) in peer_calls {
        pending.push(call.map(move |response| (id, response)));
    }

    // The calls must be polled while this member hashes, or they wouldn't start.
    let mut by_member = BTreeMap::new();
    let own = loop {
        tokio::select! {
            biased;
            own = &mut own_report => break own?,
            Some((id, response)) = pending.next() => {
                by_member.insert(id, response);
            }
        }
    };

    let deadline = begun + begun.elapsed() * MAX_SLOWDOWN + HASH_TIMEOUT;
    let mut reports = HashReports { own, by_member };
    while !are_enough(&reports)
        && let Ok(Some((id, response))) = timeout_at(deadline, pending.next()).await
    {
        reports.by_member.insert(id, response);
    }
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_for_peers_grows_with_the_duration_of_the_local_hash() {
        let report = HashKvResponse {
            hash: Some(1),
            compact_revision: -1,
        };
        let minutes = |minutes: u64| tokio::time::sleep(Duration::from_secs(60 * minutes));
        let others = [1, 30, 60].map(|id| (id, minutes(id).map(move |()| Ok(report)).boxed()));
        let own_report = minutes(5).map(move |()| Ok(report)).boxed();
        let reports = await_hashes(own_report, others.into(), |_| false)
            .await
            .unwrap();
        assert_eq!(Vec::from_iter(reports.by_member.into_keys()), [1, 30]);
    }
}
