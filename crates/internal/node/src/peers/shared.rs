//! State shared by all links to other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::peerpb::Sender;
use stentor_proto::storagepb::Identity;
use stentor_state::Store;
use tokio::sync::{mpsc, watch};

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
    pub(crate) environment: Environment,
    pub(crate) metrics: Metrics,
}

/// State shared by all links.
pub(super) struct Shared {
    pub(super) parts: Parts,
    pub(super) refusals: Refusals,
}

impl Shared {
    /// Returns the sender identity for messages to `to`.
    pub(super) fn sender(&self, to: u64) -> Sender {
        let identity = &self.parts.identity;
        let lineage = Some(lineage::describe(&self.parts.store.view(), to));
        Sender {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            to,
            lineage,
            held_index: self.held_by(to),
        }
    }

    /// Returns a committed entry that another member has published as being on its disk, or 0.
    pub(super) fn held_by(&self, id: u64) -> u64 {
        let view = self.parts.store.view();
        // Only a forged entry refers to a later one.
        let in_store =
            view.members().get(id).map(|member| member.held_index).filter(|held| *held < view.applied().index);
        in_store.max(self.parts.held_in_log.get(&id).copied()).unwrap_or(0)
    }

    /// Returns the name and the id of a member for log lines.
    pub(super) fn name_of(&self, id: u64) -> String {
        cluster::name_of(&self.parts.store.view(), id)
    }

    pub(super) fn pause(&self) -> Duration {
        self.parts.heartbeat.max(MIN_PAUSE)
    }
}
