//! The gRPC service that other members call: the receiving side of the links in `../peers/`.
//!
//! - `entries.rs`: validates received log entries.

mod entries;

use std::any::Any;
use std::fmt::Display;
use std::sync::Arc;

use futures::TryStreamExt as _;
use prometheus_client::metrics::counter::Counter;
use scopeguard::ScopeGuard;
use stentor_mvcc::engine::Engine;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_server::{Peer, PeerServer};
use stentor_proto::peerpb::{
    CompareLogsRequest, CompareLogsResponse, Lineage, MembersRequest, MembersResponse,
    MessagesRequest, MessagesResponse, PeerCall, PeerReply, RaftMessage, RejoinRequest,
    RejoinResponse, SendStoreRequest, SendStoreResponse, Sender, SnapshotRequest, SnapshotResponse,
};
use stentor_proto::storagepb::LineageRecord;
use stentor_raft::Message;
use stentor_state::version;
use stentor_transport::metrics::GaugeGuard;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use self::entries::check_entries;
use super::peers::{Event, Peers, REMOVED, lineage};
use crate::backend::Backend as _;
use crate::cluster;
use crate::environment::KEEPALIVE;
use crate::error::ProposeError;
use crate::integrity::Mark;
use crate::local::Progress;
use crate::node::Node;
use crate::replication::{calls, snapshot};
use crate::status::{internal, store_status};
use crate::storage::{Received, ReceivedStore};

/// Returns the gRPC service for the other members, which serves `node` until `stop`. The stores that they send are
/// written to `received`. A node on a journal has no such service, so its routes are empty.
pub fn peer_service(
    node: Arc<Node>,
    received: Arc<dyn Received>,
    stop: CancellationToken,
) -> Routes {
    let backend: Arc<dyn Any + Send + Sync> = node.replication.backend.clone();
    let Ok(peers) = backend.downcast::<Peers>() else {
        return Routes::default();
    };
    let limit = node.local.settings.max_message_bytes();
    let service = PeerService {
        node,
        peers,
        received,
        receiving: Arc::new(Semaphore::new(1)),
        stop,
    };
    Routes::new(
        PeerServer::new(service)
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit),
    )
}

/// gRPC service `Peer`.
#[derive(Clone)]
struct PeerService {
    node: Arc<Node>,
    peers: Arc<Peers>,
    received: Arc<dyn Received>,
    /// Allows one incoming store at a time.
    receiving: Arc<Semaphore>,
    stop: CancellationToken,
}

impl PeerService {
    /// Checks that the sender is another member of this cluster and lineage, and that the request is addressed to this
    /// member. Returns the sender's id.
    async fn check(&self, sender: Option<&Sender>) -> Result<u64, Status> {
        self.check_integrity()?;
        let sender = sender.ok_or_else(|| {
            Status::invalid_argument("stentor: the request doesn't name its sender")
        })?;
        let identity = self.node.identity();
        if sender.cluster_id != identity.cluster_id {
            let other = "it belongs to another cluster. If it should not, one of the two was restored or has lost its data";
            self.peers
                .rejections
                .add(sender.member_id, "cluster", &other);
            return Err(EtcdError::ClusterIDMismatch.into());
        }
        self.check_lineage(sender.member_id, sender.lineage)?;
        if sender.to != identity.member_id {
            return Err(Status::failed_precondition(
                "stentor: the request is for another member",
            ));
        }
        if self.node.view().members().is_removed(sender.member_id) {
            return Err(Status::failed_precondition(REMOVED));
        }
        if !self.peers.is_member(sender.member_id).await {
            let unknown = "stentor: the sender is no member of this cluster";
            self.peers
                .rejections
                .add(sender.member_id, "sender", &unknown);
            return Err(Status::permission_denied(unknown));
        }
        Ok(sender.member_id)
    }

    fn check_lineage(&self, from: u64, theirs: Option<Lineage>) -> Result<(), Status> {
        let checked = lineage::check(&self.node.view(), from, theirs);
        checked.inspect_err(|status| {
            self.peers
                .rejections
                .add(from, "lineage", &status.message())
        })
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

    /// Checks that this member may use a store that another one has sent.
    fn check_received(&self, from: u64, engine: &dyn Engine) -> Result<(), Status> {
        let LineageRecord { id, parent, .. } =
            stentor_state::lineage(engine).map_err(store_status)?;
        self.check_lineage(
            from,
            Some(Lineage {
                id,
                parent,
                ..Lineage::default()
            }),
        )?;
        let checked = version::of(engine)
            .and_then(|of| version::check(of, self.node.local.settings.supported_version));
        checked
            .inspect_err(|error| self.peers.rejections.add(from, "version", error))
            .map_err(store_status)
    }

    fn check_integrity(&self) -> Result<(), ProposeError> {
        Ok(self.node.integrity.check()?)
    }

    /// Returns the counter of bytes received from a member. Other callers aren't counted, since they could use any id
    /// and thereby create any number of metrics.
    fn bytes_from(&self, id: u64) -> Option<Counter> {
        let is_member = self.node.view().members().get(id).is_some();
        is_member.then(|| self.node.local.metrics.network.incoming(id))
    }

    fn is_for_us(&self, message: &Message, from: u64) -> bool {
        message.to() == self.node.local.id() && message.from() == from
    }

    /// Converts and checks a received message, or returns `None` if it is rejected. The replica checks it further.
    fn checked(&self, from: u64, wire: RaftMessage) -> Option<Message> {
        let reject = |reason, error: &dyn Display| self.peers.rejections.add(from, reason, error);
        match Message::from_wire(wire) {
            Err(error) => reject("unreadable", &error),
            // Snapshots arrive in a separate call, together with the store.
            Ok(message) if message.is_snapshot() || !self.is_for_us(&message, from) => {
                reject(
                    "address",
                    &"it is not from the sender of the stream to this member",
                );
            }
            Ok(message) => match check_entries(&message) {
                Ok(()) => return Some(message),
                Err(error) => reject("entry", &error),
            },
        }
        None
    }

    /// Asks the replica whether it would take a message.
    async fn validate(&self, from: u64, message: &Message) -> Result<(), Status> {
        let valid = self
            .peers
            .context
            .ask(|reply| Event::Validate(message.clone(), reply))
            .await?;
        valid.map_err(|invalid| {
            self.peers.rejections.add(from, invalid.name(), &invalid);
            Status::invalid_argument(format!("stentor: the message is rejected: {invalid}"))
        })
    }

    /// Receives messages until the stream ends.
    async fn receive_messages(
        &self,
        from: u64,
        mut theirs: Option<Lineage>,
        mut requests: Streaming<MessagesRequest>,
    ) -> Result<(), Status> {
        let mut received = None;
        let mut waiting = None;
        while let Some(request) = requests.message().await? {
            // Either member may have begun a lineage since the stream was opened.
            theirs = request.sender.map_or(theirs, |sender| sender.lineage);
            self.check_lineage(from, theirs)?;
            if !self.peers.knows(from) {
                self.peers.look_up(from).await;
            }
            received = received.or_else(|| self.bytes_from(from));
            if let Some(received) = &received {
                received.inc_by(prost::Message::encoded_len(&request) as u64);
            }
            let mark = Mark {
                index: request.applied,
                checksum: request.checksum,
            };
            self.node.integrity.checksums.compare(mark, &mut waiting);

            let messages = request.messages.into_iter();
            let valid = messages
                .filter_map(|wire| self.checked(from, wire))
                .collect();
            self.peers.context.deliver(valid).await?;
        }
        Ok(())
    }
}

/// Sends responses until the stream ends, so that the sender never needs a keepalive ping. On a slow network, its
/// ping would queue behind its own entries, and time out.
async fn send_keepalives(
    progress: &Progress,
    responses: &mpsc::Sender<Result<MessagesResponse, Status>>,
) {
    while !responses.is_closed() {
        sleep(KEEPALIVE / 4).await;
        let is_log_stalled = progress.is_log_stalled();
        // If the last response is still waiting, another one adds nothing.
        let _ = responses.try_send(Ok(MessagesResponse { is_log_stalled }));
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type MessagesStream = ReceiverStream<Result<MessagesResponse, Status>>;

    async fn messages(
        &self,
        request: Request<Streaming<MessagesRequest>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let mut requests = request.into_inner();
        let sender = requests.message().await?.and_then(|first| first.sender);
        let from = self.check(sender.as_ref()).await?;
        let (end, ended) = mpsc::channel(1);
        let service = self.clone();
        // Ends with the request stream or with the server.
        tokio::spawn(async move {
            let result = tokio::select! {
                result = service.receive_messages(from, sender.and_then(|sender| sender.lineage), requests) => result,
                () = service.stop.cancelled() => Err(EtcdError::Stopped.into()),
                () = end.closed() => Ok(()),
                () = send_keepalives(&service.node.local.progress, &end) => Ok(()),
            };
            if let Err(status) = result {
                // The sender may be gone.
                let _ = end.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(ended)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<SnapshotResponse>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let from = self.check(first.sender.as_ref()).await?;
        let mismatch =
            || Status::invalid_argument("stentor: the store was sent without its Raft message");
        let message = first.message.map(Message::from_wire).transpose();
        let message = message.map_err(|e| Status::invalid_argument(e.to_string()))?;
        // Checked before any byte is stored, so that an impossible message costs no transfer and no disk space.
        match &message {
            Some(message) if message.is_snapshot() && self.is_for_us(message, from) => {
                self.validate(from, message).await?
            }
            // A link opens only if the logs of both members agree.
            None if self.node.view().applied().index == 0 && self.peers.is_active(from) => {}
            _ => return Err(mismatch()),
        }
        let receiving = self.receiving.clone();
        let disk_permit = receiving.try_acquire_owned().map_err(|_| {
            Status::unavailable("stentor: this member is already receiving a store")
        })?;
        let _receiving =
            GaugeGuard::increment(&self.node.local.metrics.server.snapshot_apply_in_progress);
        info!(
            from = format!("{from:x}"),
            "receiving the store of another member"
        );
        // If the transfer ends early, the received part is removed, since the current store may need its space. The
        // guard is dropped after the engine, and before another store may be received.
        let reject = scopeguard::guard(&self.received, |received| received.reject());
        let engine = self
            .received
            .begin()
            .map_err(snapshot::refused)
            .inspect_err(|status| self.report_full_disk(status))?;
        // The stored identity may have a newer floor.
        let identity = self
            .node
            .store()
            .identity()
            .map_err(store_status)?
            .unwrap_or(*self.node.identity());
        // A snapshot contains no identity, and a start uses a received store only if its identity names the log.
        stentor_state::set_identity(&*engine, &identity)
            .map_err(snapshot::refused)
            .inspect_err(|status| self.report_full_disk(status))?;
        let workers = self.node.local.environment.workers;
        let bytes = self.bytes_from(from).unwrap_or_default();
        let begun = Instant::now();
        let chunks = requests.map_ok(move |request| {
            bytes.inc_by(request.chunk.len() as u64);
            request.chunk
        });
        let restored = snapshot::receive(
            Box::pin(chunks),
            engine.clone(),
            workers,
            Default::default(),
        )
        .await
        .inspect_err(|status| self.report_full_disk(status))?;
        self.check_received(from, &*engine)?;
        let stored = stentor_state::members(&*engine).map_err(internal)?;
        let content = (restored.applied, cluster::membership(&stored));
        if message
            .as_ref()
            .and_then(Message::snapshot)
            .is_some_and(|announced| announced != content)
        {
            return Err(mismatch());
        }
        let received = Instant::now();
        // The store must be complete on disk before the replica resets the log to it. After that, the old store no
        // longer fits the log, and a start deletes an incomplete one.
        self.received.complete().map_err(internal)?;
        let disk = &self.node.local.metrics.disk;
        disk.snap_db_fsync_duration
            .observe(received.elapsed().as_secs_f64());
        disk.snap_db_save_duration
            .observe(begun.elapsed().as_secs_f64());
        let (done, is_done) = oneshot::channel();
        // Reserve a slot first. If the call were cancelled between disarming the guard and sending, nobody would own
        // the store.
        let event = self
            .peers
            .context
            .events
            .reserve()
            .await
            .map_err(|_| EtcdError::Stopped)?;
        // The log may be reset to this store from now on, so the store must not be removed.
        ScopeGuard::into_inner(reject);
        event.send(Event::Received(
            message,
            Box::new(content),
            ReceivedStore::new(engine, self.received.clone(), disk_permit, done),
        ));
        is_done.await.map_err(|_| EtcdError::Stopped)?;
        Ok(Response::new(SnapshotResponse {}))
    }

    async fn send_store(
        &self,
        request: Request<SendStoreRequest>,
    ) -> Result<Response<SendStoreResponse>, Status> {
        let SendStoreRequest {
            sender,
            log_start,
            committed,
        } = request.into_inner();
        let to = self.check(sender.as_ref()).await?;
        let refusal = match self.node.view().applied().index {
            0 => "it has no store either",
            applied if applied < log_start => "its store is older than the first entry of this log",
            _ if self.node.local.is_leader() && committed < self.node.leadership.log_start() => {
                "it sends a snapshot anyway, since this log is too far behind"
            }
            _ => {
                return self
                    .peers
                    .send_store(to)
                    .await
                    .map(|()| Response::new(SendStoreResponse {}));
            }
        };
        Err(Status::unavailable(refusal))
    }

    async fn members(
        &self,
        _: Request<MembersRequest>,
    ) -> Result<Response<MembersResponse>, Status> {
        self.check_integrity()?;
        Ok(Response::new(calls::members(&self.node)))
    }

    async fn rejoin(
        &self,
        request: Request<RejoinRequest>,
    ) -> Result<Response<RejoinResponse>, Status> {
        let id = self.check(request.into_inner().sender.as_ref()).await?;
        if !self.node.local.is_leader() {
            return Err(EtcdError::NotLeader.into());
        }
        // If the member is still active, the request is forged or comes from a second process with the same id. The
        // first process would go on to cast votes and acknowledge entries that the floor doesn't cover.
        if self.peers.is_active(id) {
            // If the running member confirms that it is outdated, the link closes.
            self.peers.compare_logs_again();
            return Err(Status::unavailable(
                "stentor: a member with this id is still running",
            ));
        }
        // The driver drops the request if it can't commit the floor as the leader.
        let floor = self
            .peers
            .context
            .ask(|reply| Event::Rejoin(id, reply))
            .await;
        let floor = floor.map_err(|_| EtcdError::LeaderChanged)?;
        info!(
            floor = floor.index,
            "{} has lost its data, and rejoins the cluster",
            self.node.local.name_of(id)
        );
        let members = self.node.view().members().iter().cloned().collect();
        Ok(Response::new(RejoinResponse {
            floor_term: floor.term,
            floor_index: floor.index,
            members,
        }))
    }

    async fn compare_logs(
        &self,
        request: Request<CompareLogsRequest>,
    ) -> Result<Response<CompareLogsResponse>, Status> {
        let request = request.into_inner();
        let id = self.check(request.sender.as_ref()).await?;
        let report = self
            .peers
            .context
            .ask(|reply| Event::CompareLogs(id, request.log.unwrap_or_default(), reply))
            .await?;
        Ok(Response::new(report))
    }

    async fn call(&self, request: Request<PeerCall>) -> Result<Response<PeerReply>, Status> {
        let PeerCall { sender, request } = request.into_inner();
        self.check(sender.as_ref()).await?;
        calls::serve(&self.node, request).await.map(Response::new)
    }
}
