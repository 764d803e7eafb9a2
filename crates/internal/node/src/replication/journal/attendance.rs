//! Keeps the list of members equal to those that run. Each member adds itself, and the leader removes those that are gone.

use std::sync::Arc;

use futures::future::try_join_all;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord};
use stentor_state::Caller;
use tracing::{debug, info};

use super::Journal;
use super::error::within;
use crate::cluster;
use crate::node::{Local, Node};
use crate::proposals::ProposeError;

/// Compares the members with the presences whenever these were listed. Never returns.
pub(super) async fn run(node: Arc<Node>, journal: Arc<Journal>) {
    let mut outlook = journal.outlook.subscribe();
    loop {
        if let Err(error) = attend(&node, &journal).await {
            // The driver logs the cause.
            debug!(%error, "can't update the list of members: retrying");
        }
        // The sender lives as long as `journal`.
        let _ = outlook.changed().await;
    }
}

async fn attend(node: &Node, journal: &Journal) -> Result<(), ProposeError> {
    let Local { store, settings, environment, .. } = &*node.local;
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
    // The members are read first: the outlook knows the author of each row that is applied.
    let members = store.view().members().clone();
    let others = journal.outlook.borrow().others.clone();
    for (id, _) in others.iter().filter(|(_, other)| other.is_gone) {
        // If this fails, the presence is listed again.
        let _ = within(journal.call_time(), journal.database.forget(*id)).await;
    }
    let absent: Vec<u64> = members.voters().filter(|id| *id != own && !others.contains_key(id)).collect();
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
