//! Asks the other members for a store, while this one has only its log.

use std::sync::Arc;

use stentor_proto::peerpb::SendStoreRequest;
use stentor_raft::RaftStatus;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tracing::warn;

use super::Peers;
use crate::backend::Backend as _;
use crate::error::Damage;
use crate::local::Progress;

/// Election timeouts for which a member waits for a leader, whose store is the newest.
const LEADER_TIMEOUTS: u32 = 3;

impl Peers {
    /// Runs until this member has a store. Without a leader it asks all members: the only one with a store may lag, and
    /// so be unable to win an election.
    pub(crate) async fn fetch_store(self: Arc<Self>) {
        let progress = &self.local.progress;
        let leader_timeout = self.local.settings.election_timeout * LEADER_TIMEOUTS;
        let mut status = self.local.raft_status.clone();
        let check_at = Instant::now() + self.local.settings.repair_timeout();
        for failures in 0.. {
            let _ = timeout(
                leader_timeout,
                status.wait_for(|status| status.leader.is_some()),
            )
            .await;
            let RaftStatus { leader, .. } = *status.borrow();
            let members = leader.map_or_else(
                || self.links.lock().keys().copied().collect(),
                |leader| vec![leader],
            );
            let mut reasons = Vec::new();
            for id in members {
                if progress.applied() == 0
                    && let Err(error) = self.ask_for_store(id, progress).await
                {
                    reasons.push(format!("{}: {}", self.local.name_of(id), error.message()));
                }
            }
            if progress.applied() > 0 {
                return;
            }
            // Keep trying while there is a leader: a good store exists then, and the cluster may need this member's
            // vote.
            if status.borrow().leader.is_none() && Instant::now() >= check_at {
                return self.context.integrity.report(Damage::StoreNotReplaced);
            }
            let pause = self.context.backoff(failures);
            warn!(
                reason = reasons.join("; "),
                retry_in = ?pause,
                help = "start the other members, and check the disks. Only if no store can come back, see `Other \
                        failures` in docs/guides/recovery.md",
                "can't get a store from another member yet: until then, this one only votes, and no file is moved"
            );
            let _ = timeout(pause, status.wait_for(|status| status.leader != leader)).await;
        }
    }

    async fn ask_for_store(&self, id: u64, progress: &Progress) -> Result<(), Status> {
        if !self.is_active(id) {
            return Err(Status::unavailable(
                "it can't be reached, or has another history",
            ));
        }
        let sender = Some(self.context.sender(id));
        let request = SendStoreRequest {
            sender,
            log_start: progress.log_start(),
            committed: progress.committed(),
        };
        self.client(id)?.send_store(request).await.map(drop)
    }
}
