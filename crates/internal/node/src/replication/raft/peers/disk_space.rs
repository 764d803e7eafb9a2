//! Lets a repair finish on a disk that has no room for a second store.
//!
//! The damaged store is deleted only after a transfer has failed for lack of space, and a majority of the voters have
//! hashed their own stores without an error. Until then it may be the best copy that is left.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tracing::warn;

use super::Peers;
use crate::backend::Backend;
use crate::storage::Received;

impl Peers {
    /// Reacts to each store that didn't fit on the disk. Never returns.
    pub(crate) async fn free_disk_space(self: Arc<Self>, received: Arc<dyn Received>) {
        let local = &self.local;
        let is_repair = local
            .identity
            .repair
            .is_some_and(|repair| repair.time_unix_ms > 0);
        let awaits_repair = || is_repair && local.progress.applied() == 0;
        let mut has_deleted = false;
        loop {
            self.disk_full.notified().await;
            warn!(
                help = "enlarge the disk or free some space, and this member continues by itself. Start any members that \
                        are down, and delete nothing in the data directory",
                "the disk has no room for the store of another member"
            );
            // The check takes a while, in which another transfer may succeed.
            if !has_deleted && awaits_repair() && self.is_majority_intact().await && awaits_repair()
            {
                let received = received.clone();
                match local
                    .environment
                    .workers
                    .blocking(move || received.delete_damaged())
                    .await
                {
                    Ok(Err(error)) => warn!(%error, "can't delete the damaged store"),
                    _ => has_deleted = true,
                }
            }
        }
    }

    /// Returns whether a majority without this member has all acknowledged writes, and can read them. Hashing a large
    /// store takes long, so there is no timeout.
    async fn is_majority_intact(&self) -> bool {
        let backend: &dyn Backend = self;
        let voters: Vec<_> = self.local.view().members().voters().collect();
        let majority = voters.len() / 2 + 1;
        let others = Vec::from_iter(
            voters
                .into_iter()
                .filter(|id| *id != self.local.id() && self.is_active(*id)),
        );
        if others.len() < majority {
            return false;
        }
        let reports: FuturesUnordered<_> = others
            .into_iter()
            .map(|id| backend.hash_report(id, 0, 0))
            .collect();
        let intact = reports
            .filter_map(|report| std::future::ready(report.ok().and_then(|report| report.hash)));
        intact.take(majority).count().await == majority
    }
}
