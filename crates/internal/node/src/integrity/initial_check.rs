//! Compares a starting member with the others before it serves clients.

use stentor_proto::{EtcdError, Revision};
use tracing::info;

use super::hashes::{AwaitedHashes, compare_hashes};
use super::{Checker, Tally, ids};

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

impl Checker {
    /// See [`Node::check_against_others`](crate::Node::check_against_others).
    pub(crate) async fn initial_check(&self) -> Result<(), InitialCheckError> {
        if !self.local.settings.corruption_checks.initial {
            return Ok(());
        }
        // Without history there is nothing to compare, and the members of a new cluster would wait for each other.
        let has_history = self.local.view().revision() > Revision::FIRST;
        if !has_history || self.local.other_members().is_empty() {
            return Ok(());
        }

        info!("starting initial corruption check");
        let (at, votes) = match compare_hashes(self, None, AwaitedHashes::Majority).await {
            Err(stentor_mvcc::Error::Refused(EtcdError::Compacted)) => {
                info!(
                    "skipped the initial corruption check, because this member has compacted the revision meanwhile"
                );
                return Ok(());
            }
            compared => compared?,
        };

        match votes.tally() {
            Tally::Disputed(members) => {
                return Err(InitialCheckError::Differs {
                    at,
                    members: ids(&members),
                });
            }
            // `compare_hashes` has reported this as damage.
            Tally::Outvoted(_) => {}
            Tally::Confirmed | Tally::Open => {
                info!(
                    compared = votes.len() - 1,
                    revision = at.get(),
                    "initial corruption checking passed; no corruption"
                );
            }
        }
        Ok(())
    }
}
