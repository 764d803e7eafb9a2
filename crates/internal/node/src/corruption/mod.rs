//! Finds members whose data differs: all that have applied the same entries must have the same state.
//!
//! The running checksum covers the changes as they were applied, and is always compared. etcd's optional checks hash
//! the history as it is stored now.
//!
//! - `running.rs`: compares running checksums.
//! - `monitor.rs`: compares the hashes of all members periodically, on the leader.
//! - `initial.rs`: compares the hash of a starting member with the others.

mod initial;
mod monitor;
mod running;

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

pub use self::initial::InitialCheckError;
pub(crate) use self::monitor::run;
pub(crate) use self::running::{compare_checksums, settle_doubts};
use crate::integrity::{Evidence, Poll, ids};
use crate::node::Node;

/// Time that another member gets for its hash, in addition to [`SLOWER`]. Slower members are not compared.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Factor by which another member may take longer for its hash than this one.
const SLOWER: u32 = 10;

/// Asks the other members for their hashes at the given or latest revision, and reports damage if this one is outvoted.
/// Returns the revision and the poll, which lacks the members that are behind or have another compacted revision.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`, and `Compacted` if the revision was compacted meanwhile.
async fn compare_hashes(node: &Node, at: Option<Revision>) -> Result<(Revision, Poll), Error> {
    let (at, applied) = {
        let view = node.view();
        (at.unwrap_or(view.revision()), view.applied().index)
    };
    // All members hash at the same time: if the others were asked afterwards, they might have compacted more.
    let (own, answers) = gather(
        node.maintenance.hash_report(at.get()).boxed(),
        node.local
            .other_members()
            .into_iter()
            .map(|id| (id, node.replication.backend.hash_report(id, at.get(), applied).boxed()))
            .collect(),
    )
    .await?;
    let hash = own.hash.ok_or(EtcdError::Compacted)?;
    let revision = at.get();
    let mut poll = Poll::new(node.view().members(), node.local.id(), hash.into());
    for (id, answer) in answers {
        let why = match &answer {
            Some(Ok(HashKvResponse { hash: Some(hash), compact_revision }))
                if *compact_revision == own.compact_revision =>
            {
                poll.add(id, (*hash).into());
                continue;
            }
            Some(Ok(_)) => "it is behind, or has compacted more history",
            Some(Err(status)) => status.message(),
            None => "no response in time",
        };
        info!(member = ids(&[id]), revision, why, "can't compare the hash of a member");
    }
    node.local.integrity.weigh(Evidence::Hashes(revision, poll.tally()));
    Ok((at, poll))
}

/// The answer of another member.
type Answer = Result<HashKvResponse, Status>;

/// Waits for the hash of this member, and for those of the others unless they take much longer.
async fn gather(
    own: BoxFuture<'_, Result<HashKvResponse, Error>>,
    others: Vec<(u64, BoxFuture<'_, Answer>)>,
) -> Result<(HashKvResponse, Vec<(u64, Option<Answer>)>), Error> {
    let begun = Instant::now();
    let too_late = &CancellationToken::new();
    let (ids, answers): (Vec<_>, Vec<_>) = others.into_iter().unzip();
    let answers = join_all(answers.into_iter().map(|answer| too_late.run_until_cancelled(answer)).collect::<Vec<_>>());
    let mut answers = pin!(maybe_done(answers));
    let own = match select(own, &mut answers).await {
        Either::Left((own, _)) => own?,
        Either::Right(((), own)) => own.await?,
    };
    if timeout(HASH_TIMEOUT + begun.elapsed() * (SLOWER - 1), &mut answers).await.is_err() {
        too_late.cancel();
        (&mut answers).await;
    }
    Ok((own, ids.into_iter().zip(answers.take_output().unwrap_or_default()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_for_the_others_grows_with_that_of_the_own_hash() {
        let report = HashKvResponse { hash: Some(1), compact_revision: -1 };
        let minutes = |minutes: u64| tokio::time::sleep(Duration::from_secs(60 * minutes));
        let others = [1, 30, 60].map(|id| (id, minutes(id).map(move |()| Ok(report)).boxed()));
        let (_, answers) = gather(minutes(5).map(move |()| Ok(report)).boxed(), others.into()).await.unwrap();
        let answered: Vec<_> = answers.iter().map(|(id, answer)| (*id, answer.is_some())).collect();
        assert_eq!(answered, [(1, true), (30, true), (60, false)]);
    }
}
