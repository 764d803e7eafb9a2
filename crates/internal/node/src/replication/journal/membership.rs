//! Keeps the list of members equal to those that are running. Each member adds itself, and the leader removes those
//! whose heartbeats have stopped.

use std::sync::Arc;

use futures::future::try_join_all;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord};
use stentor_state::Caller;
use tracing::{debug, info};

use super::Journal;
use super::outage::with_timeout;
use crate::cluster;
use crate::error::ProposeError;
use crate::local::LocalState;
use crate::node::Node;

/// Updates the list of members whenever the driver has read the heartbeats. Never returns.
pub(super) async fn run(node: Arc<Node>, journal: Arc<Journal>) {
    let mut state = journal.state.subscribe();
    loop {
        if let Err(error) = reconcile(&node, &journal).await {
            // The driver logs the cause.
            debug!(%error, "can't update the list of members: retrying");
        }
        // The sender lives as long as `journal`.
        let _ = state.changed().await;
    }
}

async fn reconcile(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    let LocalState { store, settings, environment, .. } = &*node.local;
    let own = node.local.id();
    if store.view().members().get(own).is_none() {
        node.replication.barrier.pass().await?;
        node.membership.begin_awaited_lineage().await?;
        let record = MemberRecord { peer_urls: Vec::new(), ..cluster::own(settings, own) };
        change(node, Change::Arrive(record), cluster::new_lineage_id(environment)).await?;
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
    let absent: Vec<u64> = members.voters().filter(|id| *id != own && !peers.contains_key(id)).collect();
    let mut departures = Vec::new();
    for id in absent {
        info!("{} no longer runs: removing it from the members", node.local.name_of(id));
        departures.push(change(node, Change::Depart(id), 0));
    }
    try_join_all(departures).await.map(drop)
}

async fn change(node: &Node, change: Change, lineage_id: u64) -> Result<(), ProposeError> {
    let change = MemberChange { change: Some(change), lineage_id, ..MemberChange::default() };
    node.membership.change_members(&Caller::Member, change).await.map(drop)
}
