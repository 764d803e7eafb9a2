//! Keeps the list of members equal to those that are running. Each member adds itself, and the leader removes those
//! whose heartbeats have stopped.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord};
use stentor_state::Caller;
use tokio::time::Instant;
use tracing::{debug, info};

use super::outage::with_timeout;
use super::{Journal, epochs};
use crate::bootstrap;
use crate::error::ProposeError;
use crate::node::Node;

/// Time after the departure of the last older member until the cluster version rises, unless a member arrives earlier.
/// It is enough for a reboot, after which that member would otherwise be locked out.
const RAISE_DELAY: Duration = Duration::from_secs(5 * 60);

/// Updates the list of members whenever the driver has read the heartbeats. Never returns.
pub(super) async fn run(node: Arc<Node>, journal: Arc<Journal>) {
    let mut state = journal.state.subscribe();
    while let Err(error) = start(&node, &journal).await {
        // The driver logs the cause.
        debug!(%error, "can't begin the epoch of this member: retrying");
        // The sender lives as long as `journal`.
        let _ = state.changed().await;
    }

    let mut raise_at = None;
    loop {
        if let Err(error) = reconcile(&node, &journal, &mut raise_at).await {
            // The driver logs the cause.
            debug!(%error, "can't update the list of members: retrying");
        }
        // The sender lives as long as `journal`.
        let _ = state.changed().await;
    }
}

/// Catches up, and begins what must precede this member's first write.
async fn start(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    node.replication.barrier.pass().await?;
    node.membership.begin_awaited_lineage().await?;
    epochs::begin_at_start(node, journal).await
}

/// Adds this member if it isn't listed. The leader also removes the members that no longer run.
///
/// `raise_at` is the time at which to raise the cluster version, if all members support a higher one.
async fn reconcile(
    node: &Node,
    journal: &Journal,
    raise_at: &mut Option<Instant>,
) -> Result<(), ProposeError> {
    let store = node.store();
    if store.view().members().common_version() > store.version() {
        raise_at.get_or_insert_with(|| Instant::now() + RAISE_DELAY);
    } else {
        *raise_at = None;
    }

    // Another arrival of a member that is already listed serves to raise the cluster version.
    let is_listed = store.view().members().get(node.local.id()).is_some();
    if !is_listed || raise_at.is_some_and(|at| at <= Instant::now()) {
        arrive(node).await?;
    }
    epochs::vouch(node, journal).await?;

    if node.local.is_leader() {
        remove_absent(node, journal).await?;
    }
    Ok(())
}

/// Adds this member to the list.
async fn arrive(node: &Node) -> Result<(), ProposeError> {
    let local = &node.local;
    let record = MemberRecord {
        peer_urls: Vec::new(),
        ..bootstrap::own_record(&local.settings, local.id())
    };
    let lineage_id = bootstrap::new_lineage_id(&local.environment);
    change(node, Change::Arrive(record), lineage_id).await
}

/// Deletes the heartbeats that have stopped, and removes the members that have no heartbeat from the list.
async fn remove_absent(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    // Read the members before the peers. The driver publishes a new peer before its arrival is applied, so in this
    // order a new member can't look absent.
    let members = node.view().members().clone();
    let peers = journal.state.borrow().peers.clone();

    for (id, _) in peers.iter().filter(|(_, peer)| peer.is_gone) {
        // If this fails, the next round tries again.
        let _ = with_timeout(journal.call_timeout(), journal.database.forget(*id)).await;
    }

    let mut departures = Vec::new();
    for id in members.voters() {
        if id == node.local.id() || peers.contains_key(&id) {
            continue;
        }
        info!(
            "{} no longer runs: removing it from the members",
            node.local.name_of(id)
        );
        departures.push(change(node, Change::Depart(id), 0));
    }
    try_join_all(departures).await.map(drop)
}

async fn change(node: &Node, change: Change, lineage_id: u64) -> Result<(), ProposeError> {
    let change = MemberChange {
        change: Some(change),
        lineage_id,
        ..MemberChange::default()
    };
    node.membership
        .change_members(&Caller::Member, change)
        .await
        .map(drop)
}
