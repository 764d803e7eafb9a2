//! Receives the store of another member, and offers it to the driver. `../peers/send_store.rs` is the sending side.

use std::sync::Arc;

use futures::{TryStreamExt as _, stream};
use scopeguard::ScopeGuard;
use stentor_mvcc::LogPosition;
use stentor_mvcc::engine::Engine;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::{Lineage, RaftMessage, SnapshotRequest};
use stentor_raft::{Membership, ReplicaMessage};
use stentor_state::snapshot::RestoreOptions;
use stentor_state::version;
use stentor_transport::metrics::GaugeGuard;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Status, Streaming};
use tracing::{info, warn};

use super::PeerService;
use super::store_slot::{Claim, Initiator, Rank};
use crate::grpc_status::{internal, store_status};
use crate::log_backend::Backend as _;
use crate::replication::raft::membership_of;
use crate::replication::raft::peers::{Event, StoreOffer};
use crate::replication::snapshot;
use crate::storage::ReceivedStore;

impl PeerService {
    /// Checks the Raft message that announces a store. Only a member that has no store takes one without a message.
    pub(super) async fn check_announcement(
        &self,
        from: u64,
        wire: Option<RaftMessage>,
    ) -> Result<Option<ReplicaMessage>, Status> {
        let Some(wire) = wire else {
            // An active link shows that the two logs were compared and don't conflict.
            let is_wanted = self.node.view().applied().index == 0 && self.peers.is_active(from);
            return if is_wanted {
                Ok(None)
            } else {
                Err(missing_message_status())
            };
        };

        let message = ReplicaMessage::from_wire(wire)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if !message.is_snapshot() || !self.is_for_us(&message, from) {
            return Err(missing_message_status());
        }

        self.validate(from, &message).await?;
        Ok(Some(message))
    }

    /// Asks the replica whether it would take a message.
    async fn validate(&self, from: u64, message: &ReplicaMessage) -> Result<(), Status> {
        let valid = self
            .peers
            .context
            .ask(|reply| Event::Validate(message.clone(), reply))
            .await?;
        valid.map_err(|invalid| {
            self.count_rejection(from, invalid.name(), &invalid);
            Status::invalid_argument(format!("stentor: the message is rejected: {invalid}"))
        })
    }

    /// Writes the store in `requests` to disk, and waits until this member uses it or has rejected it.
    pub(super) async fn receive_store(
        &self,
        from: u64,
        message: Option<ReplicaMessage>,
        requests: Streaming<SnapshotRequest>,
    ) -> Result<(), Status> {
        let rank = self.rank_of(message.as_ref());
        let time_limit = self.node.local.settings.time_limit();
        let (claim, permit) = self.store_slot.claim(rank, time_limit).await?;

        let metrics = &self.node.local.metrics;
        let _receiving = GaugeGuard::increment(&metrics.server.snapshot_apply_in_progress);
        info!(
            from = format!("{from:x}"),
            "receiving the store of another member"
        );

        // If the transfer ends early, the received part is removed, since the current store may need its space. The
        // guard is dropped after the engine, and before another store may be received.
        let reject = scopeguard::guard(&self.received, |received| received.reject());
        let engine = self.create_engine()?;
        let begun = Instant::now();
        let position = self
            .write_chunks(from, requests, &claim, engine.clone())
            .await?;

        self.check_received(from, &*engine)?;
        let membership = membership_of(&stentor_state::members(&*engine).map_err(internal)?);
        if let Some(message) = &message {
            check_matches(message, position, &membership)?;
        }

        // The store must be complete on disk before the replica resets the log to it. After that, the old store no
        // longer fits the log, and a start deletes an incomplete one.
        self.complete(begun)?;

        // Reserve a slot first. If the call were cancelled between disarming the guard and sending, nobody would own
        // the store.
        let events = &self.peers.context.events;
        let slot = events.reserve().await.map_err(|_| EtcdError::Stopped)?;
        // The log may be reset to this store from now on, so the store must not be removed.
        ScopeGuard::into_inner(reject);

        let (done, is_done) = oneshot::channel();
        slot.send(Event::Received(Box::new(StoreOffer {
            message,
            position,
            membership,
            store: ReceivedStore::new(engine, self.received.clone(), permit, done),
        })));
        is_done.await.map_err(|_| EtcdError::Stopped.into())
    }

    fn rank_of(&self, announcement: Option<&ReplicaMessage>) -> Rank {
        match announcement {
            Some(message) => Rank {
                term: message.term(),
                initiator: Initiator::Leader,
            },
            None => Rank {
                term: self.node.leadership.term(),
                initiator: Initiator::Receiver,
            },
        }
    }

    /// Creates an engine for the store, which contains only this member's identity.
    fn create_engine(&self) -> Result<Arc<dyn Engine>, Status> {
        let engine = self
            .received
            .begin()
            .map_err(snapshot::restore_error_status)
            .inspect_err(|status| self.report_full_disk(status))?;

        // The stored identity may have a newer minimum vote position than the one from the start.
        let stored = self.node.store().identity().map_err(store_status)?;
        let identity = stored.unwrap_or(*self.node.identity());

        // A snapshot contains no identity, and a start uses a received store only if its identity names the log.
        stentor_state::set_identity(&*engine, &identity)
            .map_err(snapshot::restore_error_status)
            .inspect_err(|status| self.report_full_disk(status))?;
        Ok(engine)
    }

    /// Fills `engine` with the chunks in `requests`, and returns the last entry that the store has applied.
    async fn write_chunks(
        &self,
        from: u64,
        requests: Streaming<SnapshotRequest>,
        claim: &Claim,
        engine: Arc<dyn Engine>,
    ) -> Result<LogPosition, Status> {
        // The transfer gives way by failing its stream. If this future were dropped instead, the next transfer could
        // begin while a thread still writes this store.
        let requests = stream::try_unfold(requests, |mut requests| async move {
            let request = claim.unless_superseded(requests.message()).await??;
            Ok(request.map(|request| (request, requests)))
        });

        let received_bytes = self.bytes_from(from).unwrap_or_default();
        let chunks = Box::pin(requests.map_ok(move |request| {
            received_bytes.inc_by(request.chunk.len() as u64);
            request.chunk
        }));

        let workers = self.node.local.environment.workers;
        let restored = snapshot::receive(chunks, engine, workers, RestoreOptions::default())
            .await
            .inspect_err(|status| self.report_full_disk(status))?;
        Ok(restored.applied)
    }

    /// Checks that this member shares the lineage of a received store, and supports its version.
    fn check_received(&self, from: u64, engine: &dyn Engine) -> Result<(), Status> {
        let stored = stentor_state::lineage(engine).map_err(store_status)?;
        let lineage = Lineage {
            id: stored.id,
            parent: stored.parent,
            ..Lineage::default()
        };
        self.check_lineage(from, Some(lineage))?;

        let supported = self.node.local.settings.supported_version;
        let checked = version::of(engine).and_then(|needed| version::check(needed, supported));
        if let Err(error) = checked {
            self.count_rejection(from, "version", &error);
            return Err(store_status(error));
        }
        Ok(())
    }

    /// Marks the received store as complete on disk. Records the duration of that step, and of the whole
    /// transfer since `begun`.
    fn complete(&self, begun: Instant) -> Result<(), Status> {
        let received = Instant::now();
        self.received.complete().map_err(internal)?;

        let disk = &self.node.local.metrics.disk;
        disk.snap_db_fsync_duration
            .observe(received.elapsed().as_secs_f64());
        disk.snap_db_save_duration
            .observe(begun.elapsed().as_secs_f64());
        Ok(())
    }

    /// Tells the operator how to make room if a store didn't fit on the disk. The transfer is repeated until it does.
    ///
    /// The member deletes nothing itself: even if all others are intact, they may have lost writes that its old store has.
    fn report_full_disk(&self, status: &Status) {
        if !snapshot::is_disk_full(status) {
            return;
        }

        let folders = self.received.movable_folders();
        let folders: Vec<_> = folders.iter().map(|path| path.to_string_lossy()).collect();
        warn!(
            movable = folders.join(", "),
            help = "enlarge the disk, or move any folders that `movable` names to another disk, and this member continues \
                    by itself. Don't delete them: they may have writes that the cluster lacks",
            "the disk has no room for the store of another member"
        );
    }
}

/// Checks that a received store has the position and the members that `message` has announced.
fn check_matches(
    message: &ReplicaMessage,
    position: LogPosition,
    membership: &Membership,
) -> Result<(), Status> {
    if let Some((announced_position, announced_membership)) = message.snapshot()
        && (announced_position != position || announced_membership != *membership)
    {
        return Err(missing_message_status());
    }
    Ok(())
}

fn missing_message_status() -> Status {
    Status::invalid_argument("stentor: the store was sent without its Raft message")
}
