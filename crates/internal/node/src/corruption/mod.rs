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
use tokio::time::timeout;
use tonic::Status;

pub use self::initial::InitialCheckError;
pub(crate) use self::monitor::run;
use crate::node::Node;
use crate::peers::HashReport;

/// Maximum time for a member to hash its data. Slower members are not compared.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Like `Maintenance::hash_report`, on behalf of another member that had applied the log entry `applied` when it was at
/// revision `at`. Waits until this member has applied that entry too, but not longer than a read may take.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`.
pub(crate) async fn hash_after(node: &Node, at: Revision, applied: u64) -> Result<HashReport, Error> {
    if node.view().applied().index < applied {
        // If the barrier fails, the comparison below detects it.
        let _ = node.replication.barrier.pass().await;
    }
    node.maintenance.hash_report(Some(at)).await
}

/// Asks the other members for their data at the revision of this member's hash.
async fn ask_others(node: &Node, own: &HashReport) -> Vec<(u64, Result<HashReport, Status>)> {
    let ask = |id| async move {
        let answer = timeout(HASH_TIMEOUT, node.replication.peers.hash_report(id, own.at, own.applied)).await;
        (id, answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time"))))
    };
    join_all(node.local.other_members().into_iter().map(ask)).await
}
