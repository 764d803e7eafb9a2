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

use super::Journal;
use super::outage::with_timeout;
use crate::cluster;
use crate::error::ProposeError;
use crate::local::LocalState;
use crate::node::Node;

/// Time after the departure of the last older member until the cluster version rises, unless a member arrives earlier.
/// It is enough for a reboot, after which that member would otherwise be locked out.
const RAISE_DELAY: Duration = Duration::from_secs(5 * 60);

/// Updates the list of members whenever the driver has read the heartbeats. Never returns.
pub(super) async fn run(node: Arc<Node>, journal: Arc<Journal>) {
    let mut state = journal.state.subscribe();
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

/// `raise_at` is the time at which to raise the cluster version, if all members support a higher one.
async fn reconcile(
    node: &Node,
    journal: &Journal,
    raise_at: &mut Option<Instant>,
) -> Result<(), ProposeError> {
    let LocalState {
        store,
        settings,
        environment,
        ..
    } = &*node.local;
    let own = node.local.id();
    let may_raise = store.view().members().common_version() > store.version();
    *raise_at = may_raise.then_some(raise_at.unwrap_or_else(|| Instant::now() + RAISE_DELAY));
    // If this member is listed already, its arrival only raises the version.
    if store.view().members().get(own).is_none() || raise_at.is_some_and(|at| at <= Instant::now())
    {
        node.replication.barrier.pass().await?;
        node.membership.begin_awaited_lineage().await?;
        let record = MemberRecord {
            peer_urls: Vec::new(),
            ..cluster::own(settings, own)
        };
        change(
            node,
            Change::Arrive(record),
            cluster::new_lineage_id(environment),
        )
        .await?;
    }
    if !node.local.is_leader() {
        return Ok(());
    }
    // Read the members before the peers. The driver publishes a new peer before its arrival is applied, so in this
    // order a new member can't look absent.
    let members = store.view().members().clone();
    let peers = journal.state.borrow().peers.clone();
    for (id, _) in peers.iter().filter(|(_, peer)| peer.is_gone) {
        // If this fails, the next round tries again.
        let _ = with_timeout(journal.call_timeout(), journal.database.forget(*id)).await;
    }
    let absent: Vec<u64> = members
        .voters()
        .filter(|id| *id != own && !peers.contains_key(id))
        .collect();
    let mut departures = Vec::new();
    for id in absent {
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
