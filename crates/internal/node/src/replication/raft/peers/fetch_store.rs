//! Asks the other members for a store, while this one has only its log.

use std::sync::Arc;

use stentor_proto::peerpb::SendStoreRequest;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::warn;

use super::{PeerLink, Peers};
use crate::error::Damage;
use crate::log_backend::Backend as _;

/// Election timeouts for which a member waits for a leader, whose store is the newest.
const LEADER_TIMEOUTS: u32 = 3;

impl Peers {
    /// Runs until this member has a store. Without a leader it asks all members: the only one with a store may lag, and
    /// so be unable to win an election.
    pub(crate) async fn fetch_store(self: Arc<Self>) {
        let leader_timeout = self.local.settings.election_timeout * LEADER_TIMEOUTS;
        let mut status = self.local.raft_status.clone();
        let give_up_at = Instant::now() + self.local.settings.repair_timeout();

        let mut failures = 0_u32;
        loop {
            let elected = status.wait_for(|status| status.leader.is_some());
            let _ = timeout(leader_timeout, elected).await;
            let leader = status.borrow().leader;

            let reasons = self.ask_leader_or_all(leader).await;
            // Once the driver has ended, no store can be installed, and the waits of this loop return at once.
            let has_driver_ended = status.has_changed().is_err();
            if self.has_store() || has_driver_ended {
                return;
            }

            // Keep trying while there is a leader: a good store exists then, and the cluster may need this member's
            // vote.
            if status.borrow().leader.is_none() && Instant::now() >= give_up_at {
                self.context.integrity.report(Damage::StoreNotReplaced);
                return;
            }

            let pause = self.context.backoff(failures);
            warn!(
                reason = reasons.join("; "),
                retry_in = ?pause,
                help = "start the other members, and check the disks. Only if no store can come back, see `Other \
                        failures` in docs/guides/recovery.md",
                "can't get a store from another member yet: until then, this one only votes, and no file is moved"
            );
            let leader_changed = status.wait_for(|status| status.leader != leader);
            failures = match timeout(pause, leader_changed).await {
                Ok(_) => 0,
                Err(_) => failures.saturating_add(1),
            };
        }
    }

    fn has_store(&self) -> bool {
        self.local.progress.applied() > 0
    }

    /// Asks one member after the other until this one has a store. Returns the reasons of those that have failed.
    async fn ask_leader_or_all(&self, leader: Option<u64>) -> Vec<String> {
        // A member without a store doesn't campaign, so it remembers a lost leader until another one is elected. That
        // may never happen without it, since it can have the longest log.
        let members = match leader.filter(|leader| self.is_active(*leader)) {
            Some(leader) => vec![leader],
            None => self.links.lock().keys().copied().collect(),
        };

        let mut reasons = Vec::new();
        for id in members {
            if self.has_store() {
                break;
            }
            if let Err(error) = self.ask_for_store(id).await {
                reasons.push(format!("{}: {}", self.local.name_of(id), error.message()));
            }
        }
        reasons
    }

    async fn ask_for_store(&self, id: u64) -> Result<(), Status> {
        if !self.is_active(id) {
            return Err(Status::unavailable(
                "it can't be reached, or has another history",
            ));
        }

        let request = SendStoreRequest {
            sender: Some(self.context.sender(id)),
            log_start: self.local.progress.log_start(),
            committed: self.local.progress.committed(),
        };
        let mut client = self.client(id)?;
        tokio::select! {
            biased;
            sent = client.send_store(request) => sent.map(drop),
            () = self.until_abandoned(id) => Err(Status::unavailable("it has fallen silent")),
        }
    }

    /// Waits until a member is silent, while another one can be asked. A change of the leader alone is
    /// no reason to begin a long transfer again.
    async fn until_abandoned(&self, id: u64) {
        loop {
            sleep(self.context.pause()).await;
            if !self.is_active(id) && self.links.lock().values().any(PeerLink::is_active) {
                return;
            }
        }
    }
}
