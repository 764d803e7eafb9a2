//! Compares a starting member with the others before it serves clients.

use futures::future::BoxFuture;
use stentor_proto::{EtcdError, Revision};
use tracing::info;

use super::compare_hashes;
use crate::integrity::{Tally, ids};
use crate::node::Node;

/// Reason why a member must not serve its data.
#[derive(Debug, thiserror::Error)]
pub enum InitialCheckError {
    /// The data of this member differs from the data of others, and no majority shows which is right.
    #[error(
        "found data inconsistency with peers: up to revision {}, the history of this member differs from that of \
         {members}, and no majority shows which is right. Start the members that are down, and then this one again",
        .at.get()
    )]
    Differs {
        /// Revision up to which the members were compared.
        at: Revision,
        /// Ids of the differing members, in hexadecimal.
        members: String,
    },
    /// The store can't be read.
    #[error("can't compare the history of this member with the others: {0}")]
    Store(#[from] stentor_mvcc::Error),
}

impl Node {
    /// Compares this member's data with that of the others, if enabled. Call it before serving clients. Members that
    /// don't answer, are behind or have compacted more are skipped. If a majority has other data, this reports
    /// [`Damage`](crate::Damage).
    ///
    /// # Errors
    /// Returns an [`InitialCheckError`] if the member must not serve clients.
    pub fn check_against_others(&self) -> BoxFuture<'_, Result<(), InitialCheckError>> {
        Box::pin(async move { if self.local.settings.corruption_checks.initial { check(self).await } else { Ok(()) } })
    }
}

async fn check(node: &Node) -> Result<(), InitialCheckError> {
    // A member that has joined without receiving data has nothing to compare.
    if node.local.other_members().is_empty() || node.view().applied().index == 0 {
        return Ok(());
    }
    info!("starting initial corruption check");
    let (at, poll) = match compare_hashes(node, None).await {
        Err(stentor_mvcc::Error::Refused(EtcdError::Compacted)) => {
            info!("skipped the initial corruption check, because this member has compacted the revision meanwhile");
            return Ok(());
        }
        compared => compared?,
    };
    match poll.tally() {
        Tally::Disputed(members) => return Err(InitialCheckError::Differs { at, members: ids(&members) }),
        Tally::Outvoted(_) => {}
        Tally::Confirmed | Tally::Open => {
            info!(
                compared = poll.answers() - 1,
                revision = at.get(),
                "initial corruption checking passed; no corruption"
            );
        }
    }
    Ok(())
}
