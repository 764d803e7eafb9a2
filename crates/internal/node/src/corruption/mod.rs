//! Finds members whose data differs: all that have applied the same entries must have the same state.
//!
//! The running checksum covers the changes as they were applied, and is always compared. etcd's optional checks hash
//! the history as it is stored now.
//!
//! - `poll.rs`: decides whose data is right.
//! - `running.rs`: compares running checksums.
//! - `monitor.rs`: compares the hashes of all members periodically, on the leader.
//! - `initial.rs`: compares the hash of a starting member with the others.

mod initial;
mod monitor;
mod poll;
mod running;

use std::time::Duration;

use futures::future::join_all;
use stentor_mvcc::Error;
use stentor_proto::{EtcdError, Revision};
use tokio::time::timeout;
use tracing::info;

pub use self::initial::InitialCheckError;
pub(crate) use self::monitor::run;
use self::poll::{Poll, Verdict, ids};
pub(crate) use self::running::{checksum_after, compare_checksums, settle_doubts};
use crate::integrity::Damage;
use crate::node::Node;
use crate::replication::HashReport;

/// Maximum time for a member to hash its data. Slower members are not compared.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Like `Maintenance::hash_report`, on behalf of another member that had applied the log entry `applied` when it was at
/// revision `at`. Waits until this member has applied that entry too, but not longer than a read may take.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`.
pub(crate) async fn hash_after(node: &Node, at: Revision, applied: u64) -> Result<HashReport, Error> {
    if node.view().applied().index < applied {
        // If the barrier fails, there is no hash.
        let _ = node.replication.barrier.pass().await;
    }
    node.maintenance.hash_report(Some(at)).await
}

/// Asks the other members for their hashes at the given or latest revision, and reports damage if this one is outvoted.
/// Returns the revision and the poll, which lacks the members that are behind or have another compacted revision.
///
/// # Errors
/// Returns the errors of `Maintenance::hash_report`, and `Compacted` if the revision was compacted meanwhile.
async fn compare_hashes(node: &Node, at: Option<Revision>) -> Result<(Revision, Poll), Error> {
    let own = node.maintenance.hash_report(at).await?;
    let hash = own.hash.ok_or(EtcdError::Compacted)?;
    let (applied, revision) = (node.view().applied().index, own.at.get());
    let mut poll = Poll::new(node.view().members(), node.identity().member_id, hash.into());
    let backend = &node.replication.backend;
    let ask = |id| async move { (id, timeout(HASH_TIMEOUT, backend.hash_report(id, own.at, applied)).await) };
    for (id, answer) in join_all(node.local.other_members().into_iter().map(ask)).await {
        let why = match &answer {
            Ok(Ok(HashReport { hash: Some(hash), compacted, .. })) if *compacted == own.compacted => {
                poll.add(id, (*hash).into());
                continue;
            }
            Ok(Ok(_)) => "it is behind, or has compacted more history",
            Ok(Err(status)) => status.message(),
            Err(_) => "no response in time",
        };
        info!(member = ids(&[id]), revision, why, "can't compare the hash of a member");
    }
    if let Verdict::Outvoted(majority) = poll.verdict() {
        let what = format!("hash of the history up to revision {revision}");
        node.local.integrity.report(Damage::Diverged { what, majority: ids(&majority) });
    }
    Ok((own.at, poll))
}
