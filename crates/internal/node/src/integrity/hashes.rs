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

use super::{Checker, Evidence, Poll, ids};

/// Time that another member gets for its hash, on top of [`MAX_SLOWDOWN`] times what this member takes. Slower members
/// are not compared.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Factor by which another member may take longer for its hash than this one.
const MAX_SLOWDOWN: u32 = 10;

/// Asks the other members for their hashes at the given or latest revision, and reports damage if this one is outvoted.
/// Returns the revision and the poll, which lacks the members that are behind or have another compacted revision.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`, and `Compacted` if the revision was compacted meanwhile.
pub(super) async fn compare_hashes(
    checker: &Checker,
    at: Option<Revision>,
) -> Result<(Revision, Poll), Error> {
    let (at, applied) = {
        let view = checker.local.view();
        (at.unwrap_or(view.revision()), view.applied().index)
    };
    // All members hash at the same time: if the others were asked afterwards, they might have compacted more.
    let (own, responses) = gather(
        checker.maintenance.hash_report(at.get()).boxed(),
        checker
            .local
            .other_members()
            .into_iter()
            .map(|id| {
                (
                    id,
                    checker
                        .replication
                        .backend
                        .hash_report(id, at.get(), applied)
                        .boxed(),
                )
            })
            .collect(),
    )
    .await?;
    let hash = own.hash.ok_or(EtcdError::Compacted)?;
    let revision = at.get();
    let mut poll = Poll::new(
        checker.local.view().members(),
        checker.local.id(),
        hash.into(),
    );
    for (id, response) in responses {
        let why = match &response {
            Some(Ok(HashKvResponse {
                hash: Some(hash),
                compact_revision,
            })) if *compact_revision == own.compact_revision => {
                poll.add(id, (*hash).into());
                continue;
            }
            Some(Ok(_)) => "it is behind, or has compacted more history",
            Some(Err(status)) => status.message(),
            None => "no response in time",
        };
        info!(
            member = ids(&[id]),
            revision, why, "can't compare the hash of a member"
        );
    }
    checker
        .integrity
        .observe(Evidence::Hashes(revision, poll.tally()));
    Ok((at, poll))
}

/// The response of another member.
type PeerHash = Result<HashKvResponse, Status>;

/// Waits for the hash of this member, and for those of the others unless they take much longer.
async fn gather(
    own: BoxFuture<'_, Result<HashKvResponse, Error>>,
    others: Vec<(u64, BoxFuture<'_, PeerHash>)>,
) -> Result<(HashKvResponse, Vec<(u64, Option<PeerHash>)>), Error> {
    let begun = Instant::now();
    let too_late = &CancellationToken::new();
    let (ids, responses): (Vec<_>, Vec<_>) = others.into_iter().unzip();
    let responses = join_all(
        responses
            .into_iter()
            .map(|response| too_late.run_until_cancelled(response))
            .collect::<Vec<_>>(),
    );
    let mut responses = pin!(maybe_done(responses));
    let own = match select(own, &mut responses).await {
        Either::Left((own, _)) => own?,
        Either::Right(((), own)) => own.await?,
    };
    if timeout(
        HASH_TIMEOUT + begun.elapsed() * (MAX_SLOWDOWN - 1),
        &mut responses,
    )
    .await
    .is_err()
    {
        too_late.cancel();
        (&mut responses).await;
    }
    Ok((
        own,
        ids.into_iter()
            .zip(responses.take_output().unwrap_or_default())
            .collect(),
    ))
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
        let (_, responses) = gather(minutes(5).map(move |()| Ok(report)).boxed(), others.into())
            .await
            .unwrap();
        let responded: Vec<_> = responses
            .iter()
            .map(|(id, response)| (*id, response.is_some()))
            .collect();
        assert_eq!(responded, [(1, true), (30, true), (60, false)]);
    }
}
