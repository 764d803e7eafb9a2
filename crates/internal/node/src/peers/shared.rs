//! State shared by all links to other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::peerpb::Sender;
use stentor_proto::storagepb::Identity;
use stentor_state::Store;
use tokio::sync::{mpsc, oneshot, watch};

use super::event::Event;
use super::lineage::{self, Refusals};
use crate::cluster;
use crate::environment::Environment;
use crate::integrity::Integrity;
use crate::metrics::Metrics;
use crate::replication::Checksums;

/// Message that tells a member of its removal.
pub(crate) const REMOVED: &str = "stentor: this member was removed from the cluster";

/// Minimum pause before a broken link is restored.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Maximum pause before the transfer of a store is repeated.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Dependencies of the links.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    pub(crate) store: Arc<Store>,
    pub(crate) checksums: Arc<Checksums>,
    pub(crate) integrity: Arc<Integrity>,
    /// Queue of the driver.
    pub(crate) events: mpsc::Sender<Event>,
    /// Set when the store or another member reports that this one was removed.
    pub(crate) removed: watch::Sender<bool>,
    /// Result of [`held_in_log`](super::held_in_log) at the start.
    pub(crate) held_in_log: BTreeMap<u64, u64>,
    pub(crate) heartbeat: Duration,
    /// Maximum time for the leader to commit an entry.
    pub(crate) time_limit: Duration,
    pub(crate) environment: Environment,
    pub(crate) metrics: Metrics,
}

/// State shared by all links.
pub(super) struct Shared {
    pub(super) parts: Parts,
    pub(super) refusals: Refusals,
    /// Number of snapshots in a row that each member has not received.
    pub(super) failed_transfers: parking_lot::Mutex<BTreeMap<u64, u32>>,
    /// Tells the open links to ask their members again.
    pub(super) doubts: watch::Sender<()>,
}

impl Shared {
    /// Returns the sender identity for messages to `to`.
    pub(super) fn sender(&self, to: u64) -> Sender {
        let identity = &self.parts.identity;
        let lineage = Some(lineage::describe(&self.parts.store.view(), to));
        Sender { cluster_id: identity.cluster_id, member_id: identity.member_id, to, lineage }
    }

    /// Sends an event to the driver, and waits for its answer.
    pub(super) async fn ask<T>(&self, event: impl FnOnce(oneshot::Sender<T>) -> Event) -> Result<T, EtcdError> {
        let (answer, answered) = oneshot::channel();
        self.parts.events.send(event(answer)).await.map_err(|_| EtcdError::Stopped)?;
        answered.await.map_err(|_| EtcdError::Stopped)
    }

    /// Returns the name and the id of a member for log lines.
    pub(super) fn name_of(&self, id: u64) -> String {
        cluster::name_of(&self.parts.store.view(), id)
    }

    /// Returns the pause after a failed transfer of a store, given the number of failures before it.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        self.pause().saturating_mul(2_u32.saturating_pow(failures)).min(MAX_BACKOFF)
    }

    pub(super) fn pause(&self) -> Duration {
        self.parts.heartbeat.max(MIN_PAUSE)
    }
}
