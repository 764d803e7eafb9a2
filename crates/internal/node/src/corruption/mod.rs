//! Detects corrupt data by comparing members: all that have applied the same entries must have the same history.
//!
//! - `compare.rs`: evaluates the data that members report.
//! - `monitor.rs`: compares all members periodically, on the leader.
//! - `initial.rs`: compares a starting member with the others.

mod compare;
mod initial;
mod monitor;

use std::time::Duration;

use futures::future::join_all;
use stentor_mvcc::Error;
use stentor_proto::Revision;
use tokio::time::{Instant, timeout};
use tonic::Status;

pub use self::initial::InitialCheckError;
pub(crate) use self::monitor::run;
use crate::node::Node;
use crate::peers::HashReport;

/// Maximum time for a member to hash its data. Slower members are not compared.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Hashes this member's data up to `at` (above zero), or up to its latest revision.
///
/// # Errors
/// Returns an error if the store can't be read, and `Timeout` or `RequestTooManyRequests` if too many hashes are
/// running.
pub(crate) async fn hash_report(node: &Node, at: Option<Revision>) -> Result<HashReport, Error> {
    let (store, histogram) = (node.store.clone(), node.metrics.mvcc.hash_rev_duration.clone());
    let hash = move || {
        // The view is taken only when it is this call's turn, so that waiting calls don't hold one.
        let (view, begun) = (store.view(), Instant::now());
        let at = at.unwrap_or(view.revision());
        let hash = match view.hash_history(at.get()) {
            Ok(hash) => Some(hash.hash),
            Err(Error::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        histogram.observe(begun.elapsed().as_secs_f64());
        let (compacted, revision, applied) = (view.compacted(), view.revision(), view.applied().index);
        Ok(HashReport { at, hash, compacted, revision, applied })
    };
    node.hashes.run(node.environment.workers, hash).await?
}

/// Like [`hash_report`], on behalf of another member that had applied the log entry `applied` when it was at revision
/// `at`. Waits until this member has applied that entry too, but not longer than a read may take.
///
/// # Errors
/// Returns the errors of [`hash_report`].
pub(crate) async fn hash_after(node: &Node, at: Revision, applied: u64) -> Result<HashReport, Error> {
    if node.store.view().applied().index < applied {
        // If the barrier fails, the comparison below detects it.
        let _ = node.barrier().await;
    }
    hash_report(node, Some(at)).await
}

/// Asks the other members for their data at the revision of this member's hash.
async fn ask_others(node: &Node, own: &HashReport) -> Vec<(u64, Result<HashReport, Status>)> {
    let ask = |id| async move {
        let answer = timeout(HASH_TIMEOUT, node.peers().hash_report(id, own.at, own.applied)).await;
        (id, answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time"))))
    };
    join_all(others(node).into_iter().map(ask)).await
}

/// Returns the ids of all other members.
fn others(node: &Node) -> Vec<u64> {
    let own = node.identity().member_id;
    node.store.view().members().iter().map(|member| member.id).filter(|id| *id != own).collect()
}
