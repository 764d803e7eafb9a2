//! Compares the hash of this member's history with those of the other members.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, join_all, maybe_done, select};
use stentor_mvcc::Error;
use stentor_proto::peerpb::HashKvResponse;
use stentor_proto::{EtcdError, Revision};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::info;

use super::{Checker, Evidence, HashVotes, ids};

/// Time that another member gets for its hash, on top of [`MAX_SLOWDOWN`] times what this member takes. Slower members
/// are not compared.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Factor by which another member may take longer for its hash than this one.
const MAX_SLOWDOWN: u32 = 10;

/// Asks the other members for their hashes at the given or latest revision, and reports damage if a majority
/// agrees on a different hash. Returns the revision and the collected hashes. Members that are behind or have
/// another compacted revision are left out.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`, and `Compacted` if the revision was compacted meanwhile.
pub(super) async fn compare_hashes(
    checker: &Checker,
    at: Option<Revision>,
) -> Result<(Revision, HashVotes), Error> {
    let view = checker.local.view();
    let at = at.unwrap_or(view.revision());
    let applied = view.applied().index;
    drop(view);

    // All members hash at the same time: if the others were asked afterwards, they might have compacted more.
    let revision = at.get();
    let backend = &checker.replication.backend;
    let own_report = checker.maintenance.hash_report(revision).boxed();
    let peer_calls = checker
        .local
        .other_members()
        .into_iter()
        .map(|id| (id, backend.hash_report(id, revision, applied).boxed()))
        .collect();
    let (own_report, responses) = await_hashes(own_report, peer_calls).await?;

    let hash = own_report.hash.ok_or(EtcdError::Compacted)?;
    let mut votes = HashVotes::new(
        checker.local.view().members(),
        checker.local.id(),
        hash.into(),
    );
    for (id, response) in responses {
        match comparable_hash(response.as_ref(), &own_report) {
            Ok(hash) => votes.add(id, hash.into()),
            Err(why) => info!(
                member = ids(&[id]),
                revision, why, "can't compare the hash of a member"
            ),
        }
    }

    checker
        .integrity
        .observe(Evidence::Hashes(revision, votes.tally()));
    Ok((at, votes))
}

/// The response of another member.
type PeerHash = Result<HashKvResponse, Status>;

/// Returns the hash in a response, or the reason why it can't be compared with this member's `own_report`.
fn comparable_hash<'a>(
    response: Option<&'a PeerHash>,
    own_report: &HashKvResponse,
) -> Result<u32, &'a str> {
    match response {
        Some(Ok(theirs)) => match theirs.hash {
            Some(hash) if theirs.compact_revision == own_report.compact_revision => Ok(hash),
            _ => Err("it is behind, or has compacted more history"),
        },
        Some(Err(status)) => Err(status.message()),
        None => Err("no response in time"),
    }
}

/// Waits for the hash of this member, and for those of the others unless they take much longer.
async fn await_hashes(
    own_report: BoxFuture<'_, Result<HashKvResponse, Error>>,
    peer_calls: Vec<(u64, BoxFuture<'_, PeerHash>)>,
) -> Result<(HashKvResponse, Vec<(u64, Option<PeerHash>)>), Error> {
    let begun = Instant::now();
    let give_up = &CancellationToken::new();
    let (ids, calls): (Vec<_>, Vec<_>) = peer_calls
        .into_iter()
        .map(|(id, call)| (id, give_up.run_until_cancelled(call)))
        .unzip();
    let mut responses = pin!(maybe_done(join_all(calls)));

    // The calls must be polled while this member hashes, or they wouldn't start.
    let own_report = match select(own_report, &mut responses).await {
        Either::Left((own_report, _)) => own_report?,
        Either::Right(((), own_report)) => own_report.await?,
    };

    let remaining = HASH_TIMEOUT + begun.elapsed() * (MAX_SLOWDOWN - 1);
    if timeout(remaining, &mut responses).await.is_err() {
        // This ends the remaining calls, and keeps the responses that have arrived.
        give_up.cancel();
        (&mut responses).await;
    }

    let responses = responses.take_output().unwrap_or_default();
    Ok((own_report, ids.into_iter().zip(responses).collect()))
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
        let (_, responses) =
            await_hashes(minutes(5).map(move |()| Ok(report)).boxed(), others.into())
                .await
                .unwrap();
        let responded: Vec<_> = responses
            .iter()
            .map(|(id, response)| (*id, response.is_some()))
            .collect();
        assert_eq!(responded, [(1, true), (30, true), (60, false)]);
    }
}
