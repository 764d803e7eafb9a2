//! Begins an epoch with each start of a member, and with each change of the database. See docs/design/rollbacks.md.
//!
//! A member that keeps running notices lost rows, so it vouches for a new database. If a starting member finds a
//! database for which nobody has vouched, that may be an older copy. A local store is no proof to the contrary, since
//! other members may have gone on without it.

use stentor_proto::storagepb::{BeginEpoch, log_entry::Op};
use stentor_state::{Caller, EPOCHS_VERSION};
use tracing::info;

use super::Journal;
use crate::bootstrap;
use crate::error::ProposeError;
use crate::node::Node;

/// Begins the epoch of a member that has just started, and has caught up.
pub(super) async fn begin_at_start(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    let database = journal.state.borrow().tables;
    let vouched_for = node.view().database_of_epoch();

    let skips = vouched_for.is_some_and(|vouched_for| vouched_for != database);
    if skips {
        info!(
            "skipping revisions, since the database was restarted or restored while no member was running, and could \
             be an older copy: this discards no history"
        );
    }
    begin(node, database, skips).await
}

/// Vouches for the database, unless the last epoch has begun on it.
pub(super) async fn vouch(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    let database = journal.state.borrow().tables;
    if node.view().database_of_epoch() == Some(database) {
        return Ok(());
    }
    begin(node, database, false).await
}

async fn begin(node: &Node, database: u64, skips: bool) -> Result<(), ProposeError> {
    if node.store().version() < EPOCHS_VERSION {
        return Ok(());
    }

    let begin = BeginEpoch {
        id: bootstrap::new_lineage_id(&node.local.environment),
        skips,
        database,
    };
    let written = node.writes.write(&Caller::Member, Op::BeginEpoch(begin));
    written.await.map(drop)
}
