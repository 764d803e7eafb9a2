//! State shared by all links to other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::peerpb::Sender;
use stentor_proto::storagepb::Rivals;
use stentor_raft::{Lane, ReplicaMessage};
use stentor_transport::GroupSpawner;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::event::Event;
use super::incoming::IncomingStreams;
use super::lineage::Refusals;
use crate::integrity::Integrity;
use crate::local_state::LocalState;
use crate::replication::calls::describe_lineage;

/// Message that tells a member of its removal.
pub(crate) const REMOVED: &str = "stentor: this member was removed from the cluster";

/// Minimum pause before a broken link is restored.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Maximum pause before the transfer of a store is repeated.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// State shared by all links.
pub(crate) struct LinkContext {
    pub(super) local: Arc<LocalState>,
    pub(super) integrity: Arc<Integrity>,
    /// Runs the links and their connections in the driver's task.
    pub(super) group: GroupSpawner,
    /// Queue of the driver.
    pub(crate) events: mpsc::Sender<Event>,
    /// The driver's queue for messages of [`Lane::Entries`], which it reads only while it has room for them.
    pub(super) entries: mpsc::Sender<Vec<ReplicaMessage>>,
    pub(super) refusals: Refusals,
    pub(crate) incoming: IncomingStreams,
    /// Number of consecutive failed snapshot transfers, by receiver.
    pub(super) failed_transfers: watch::Sender<BTreeMap<u64, u32>>,
    /// Tells the open links to compare the logs again.
    pub(super) compare_again: watch::Sender<()>,
}

impl LinkContext {
    /// Returns the sender identity for messages to `to`.
    pub(super) fn sender(&self, to: u64) -> Sender {
        let identity = &self.local.identity;
        let lineage = Some(describe_lineage(&self.local.view(), to));
        Sender {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            to,
            lineage,
        }
    }

    /// Returns a channel to the member at `url`.
    pub(super) fn channel(&self, url: &str) -> Result<Channel, Status> {
        let dialer = &self.local.environment.dialer;
        dialer.channel_in(&self.group, url, &self.local.settings)
    }

    /// Waits for the response to a call that opens a link, with a timeout.
    pub(super) async fn first_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        match timeout(self.local.settings.first_response_timeout(), call).await {
            Ok(response) => Ok(response?.into_inner()),
            Err(_) => Err(Status::deadline_exceeded("no response in time")),
        }
    }

    /// Sends an event to the driver.
    pub(crate) async fn send(&self, event: Event) -> Result<(), EtcdError> {
        self.events
            .send(event)
            .await
            .map_err(|_| EtcdError::Stopped)
    }

    /// Passes received messages to the driver. While entries wait here, flow control holds up their connection.
    pub(crate) async fn deliver(&self, mut messages: Vec<ReplicaMessage>) -> Result<(), EtcdError> {
        for message in messages.extract_if(.., |message| message.lane() == Lane::Control) {
            self.send(Event::Message(message)).await?;
        }

        if messages.is_empty() {
            return Ok(());
        }
        self.entries
            .send(messages)
            .await
            .map_err(|_| EtcdError::Stopped)
    }

    /// Sends an event to the driver, and waits for its reply.
    pub(crate) async fn ask<T>(
        &self,
        event: impl FnOnce(oneshot::Sender<T>) -> Event,
    ) -> Result<T, EtcdError> {
        let (reply, replied) = oneshot::channel();
        self.send(event(reply)).await?;
        replied.await.map_err(|_| EtcdError::Stopped)
    }

    /// Stops serving clients if these rivals are real, and returns once that is stored.
    pub(super) async fn learn_of(&self, heard: Rivals) {
        if self.refusals.add_rivals(&self.local, heard) {
            // The driver may have stopped.
            let _ = self.ask(Event::StoreRivals).await;
            self.refusals.log_rivals(&self.local);
        }
    }

    /// Forgets the failed transfers to a member, which also ends the pause after the last one.
    pub(super) fn reset_backoff(&self, to: u64) {
        self.failed_transfers
            .send_if_modified(|failed| failed.remove(&to).is_some());
    }

    /// Returns the pause after a failed transfer of a store, given the number of failures before it.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        self.pause()
            .saturating_mul(2_u32.saturating_pow(failures))
            .min(MAX_BACKOFF)
    }

    pub(super) fn pause(&self) -> Duration {
        self.local.settings.heartbeat_interval.max(MIN_PAUSE)
    }
}
