//! Compares a starting member with the others before it serves clients.

use futures::future::BoxFuture;
use stentor_proto::Revision;
use tracing::{info, warn};

use super::ask_others;
use super::compare::{Kind, kind_of};
use crate::node::Node;

/// Reason why a member must not serve its data.
#[derive(Debug, thiserror::Error)]
pub enum InitialCheckError {
    /// The data of this member differs from the data of others.
    #[error(
        "found data inconsistency with peers: up to revision {}, the history of this member differs from that of {}; \
         if this member is the corrupt one, remove it from the cluster and add it again with an empty data directory",
        .at.get(), .members.join(", ")
    )]
    Differs {
        /// Revision up to which the members were compared.
        at: Revision,
        /// Ids of the differing members, in hexadecimal.
        members: Vec<String>,
    },
    /// The store can't be read.
    #[error("can't compare the history of this member with the others: {0}")]
    Store(#[from] stentor_mvcc::Error),
}

impl Node {
    /// Compares this member's data with that of the others, if enabled. Call it before serving clients. Members that
    /// don't answer, are behind or have compacted more are skipped.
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
    let own = node.maintenance.hash_report(None).await?;
    let mut differ = Vec::new();
    let mut compared = 0;
    for (id, answer) in ask_others(node, &own).await {
        let member = format!("{id:x}");
        match kind_of(&own, &answer) {
            Ok(kind) if Some(kind) == own.hash.map(Kind::Hash) => compared += 1,
            Ok(_) => differ.push(member),
            Err(why) => warn!(member, %why, "can't compare the hash of a member"),
        }
    }
    if !differ.is_empty() {
        return Err(InitialCheckError::Differs { at: own.at, members: differ });
    }
    info!(compared, revision = own.at.get(), "initial corruption checking passed; no corruption");
    Ok(())
}
