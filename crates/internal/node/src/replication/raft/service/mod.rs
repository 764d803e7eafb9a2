//! The gRPC service that other members call: the receiving side of the links in `../peers/`.
//!
//! - `entries.rs`: validates received log entries.
//! - `receive_store.rs`: receives the store of another member.
//! - `store_slot.rs`: decides which of several stores is received.

mod entries;
mod receive_store;
mod store_slot;

use std::any::Any;
use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;

use async_stream::try_stream;
use futures::stream::{BoxStream, Stream, StreamExt as _};
use prometheus_client::metrics::counter::Counter;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_server::{Peer, PeerServer};
use stentor_proto::peerpb::{
    CompareLogsRequest, CompareLogsResponse, Lineage, MembersRequest, MembersResponse,
    MessagesRequest, MessagesResponse, PeerCall, PeerReply, RaftMessage, RejoinRequest,
    RejoinResponse, SendStoreRequest, SendStoreResponse, Sender, SnapshotRequest, SnapshotResponse,
};
use stentor_raft::{ReplicaMessage, Witness};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tracing::info;

use self::entries::check_entries;
use self::store_slot::StoreSlot;
use super::peers::{Event, Peers, REMOVED, lineage};
use crate::environment::KEEPALIVE;
use crate::error::ProposeError;
use crate::integrity::ChecksumMark;
use crate::log_backend::Backend as _;
use crate::node::Node;
use crate::replication::calls;
use crate::storage::Received;

/// Message with which the streams of other members end when this one stops serving clients.
const HAS_RIVAL: &str = "stentor: another cluster serves in place of this one";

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
        store_slot: Arc::new(StoreSlot::new()),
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
    store_slot: Arc<StoreSlot>,
    stop: CancellationToken,
}

impl PeerService {
    /// Checks that the sender is another member of this cluster and lineage, and that the request is addressed to this
    /// member. Returns the sender's id.
    async fn check_sender(&self, sender: Option<&Sender>) -> Result<u64, Status> {
        self.check_integrity()?;
        let sender = sender.ok_or_else(|| {
            Status::invalid_argument("stentor: the request doesn't name its sender")
        })?;

        let identity = self.node.identity();
        if sender.cluster_id != identity.cluster_id {
            let error = "it belongs to another cluster. If it should not, one of the two was restored or has lost its data";
            self.count_rejection(sender.member_id, "cluster", &error);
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
            let message = "stentor: the sender is no member of this cluster";
            self.count_rejection(sender.member_id, "sender", &message);
            return Err(Status::permission_denied(message));
        }
        Ok(sender.member_id)
    }

    /// Returns whether the sender belongs to another cluster or lineage.
    fn is_stranger(&self, sender: Sender) -> bool {
        sender.cluster_id != self.node.identity().cluster_id
            || lineage::check(&self.node.view(), sender.member_id, sender.lineage).is_err()
    }

    fn check_lineage(&self, from: u64, their_lineage: Option<Lineage>) -> Result<(), Status> {
        let checked = lineage::check(&self.node.view(), from, their_lineage);
        checked.inspect_err(|status| self.count_rejection(from, "lineage", &status.message()))
    }

    /// Counts a rejected request or message under the label `reason`, and sometimes logs `error`.
    fn count_rejection(&self, from: u64, reason: &'static str, error: &dyn Display) {
        self.peers.rejections.add(from, reason, error);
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

    fn is_for_us(&self, message: &ReplicaMessage, from: u64) -> bool {
        message.to() == self.node.local.id() && message.from() == from
    }

    /// Converts and checks a received message, or returns `None` if it is rejected. The replica checks it further.
    fn decode_and_check(&self, from: u64, wire: RaftMessage) -> Option<ReplicaMessage> {
        let message = match ReplicaMessage::from_wire(wire) {
            Ok(message) => message,
            Err(error) => {
                self.count_rejection(from, "unreadable", &error);
                return None;
            }
        };

        // Snapshots arrive in a separate call, together with the store.
        if message.is_snapshot() || !self.is_for_us(&message, from) {
            let error = "it is not from the sender of the stream to this member";
            self.count_rejection(from, "address", &error);
            return None;
        }

        if let Err(error) = check_entries(&message) {
            self.count_rejection(from, "entry", &error);
            return None;
        }
        Some(message)
    }

    /// Returns why this member doesn't send its store on request, in words for the log of the member that asks.
    fn reason_not_to_send(&self, request: &SendStoreRequest) -> Option<&'static str> {
        let node = &self.node;
        let applied = node.view().applied().index;

        if applied == 0 {
            Some("it has no store either")
        } else if applied < request.log_start {
            Some("its store is older than the first entry of this log")
        } else if node.local.is_leader() && request.committed < node.leadership.log_start() {
            Some("it sends a snapshot anyway, since this log is too far behind")
        } else {
            None
        }
    }

    /// Returns the responses to a stream of messages. Polling them receives the messages, in the task of the connection.
    ///
    /// The responses are keepalives, so that the sender never needs a ping. On a slow network, its ping would queue behind
    /// its own entries, and time out.
    fn serve_stream(
        self,
        from: u64,
        their_lineage: Option<Lineage>,
        requests: Streaming<MessagesRequest>,
    ) -> impl Stream<Item = Result<MessagesResponse, Status>> {
        try_stream! {
            let mut log_stalls = self.node.local.progress.is_log_stalled.subscribe();
            let mut receiving = pin!(async {
                tokio::select! {
                    biased;
                    () = self.stop.cancelled() => Err(EtcdError::Stopped.into()),
                    // The sender compares the logs when it connects again, and so learns of the rival too.
                    () = self.peers.rivals_changed() => Err(Status::unavailable(HAS_RIVAL)),
                    ended = self.receive_messages(from, their_lineage, requests) => ended,
                }
            });

            let ended = loop {
                tokio::select! {
                    biased;
                    ended = &mut receiving => break ended,
                    _ = timeout(KEEPALIVE, log_stalls.changed()) => {}
                }
                let is_log_stalled = *log_stalls.borrow_and_update();
                yield MessagesResponse { is_log_stalled };
            };
            ended?;
        }
    }

    /// Receives messages until the stream ends.
    async fn receive_messages(
        &self,
        from: u64,
        mut their_lineage: Option<Lineage>,
        mut requests: Streaming<MessagesRequest>,
    ) -> Result<(), Status> {
        let _open = self.peers.context.incoming.register(from);
        let mut received_bytes = None;
        let mut awaited_mark = None;

        while let Some(request) = requests.message().await? {
            // Either member may have begun a lineage since the stream was opened.
            if let Some(sender) = request.sender {
                their_lineage = sender.lineage;
            }
            self.check_lineage(from, their_lineage)?;
            if !self.peers.knows(from) {
                self.peers.look_up(from).await;
            }

            // A new member has no counter until the store contains it.
            if received_bytes.is_none() {
                received_bytes = self.bytes_from(from);
            }
            if let Some(counter) = &received_bytes {
                counter.inc_by(prost::Message::encoded_len(&request) as u64);
            }

            let mark = ChecksumMark {
                index: request.applied,
                checksum: request.checksum,
            };
            self.node
                .integrity
                .checksums
                .compare(mark, &mut awaited_mark);

            let messages = request.messages.into_iter();
            let valid = messages
                .filter_map(|wire| self.decode_and_check(from, wire))
                .collect();
            self.peers.context.deliver(valid).await?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type MessagesStream = BoxStream<'static, Result<MessagesResponse, Status>>;

    async fn messages(
        &self,
        request: Request<Streaming<MessagesRequest>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let mut requests = request.into_inner();
        let sender = requests.message().await?.and_then(|first| first.sender);
        let from = self.check_sender(sender.as_ref()).await?;
        let lineage = sender.and_then(|sender| sender.lineage);

        let responses = self.clone().serve_stream(from, lineage, requests);
        Ok(Response::new(responses.boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<SnapshotResponse>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let from = self.check_sender(first.sender.as_ref()).await?;

        // Check the message before any byte is stored, so that an impossible one costs no transfer and no disk space.
        let message = self.check_announcement(from, first.message).await?;
        self.receive_store(from, message, requests).await?;
        Ok(Response::new(SnapshotResponse {}))
    }

    async fn send_store(
        &self,
        request: Request<SendStoreRequest>,
    ) -> Result<Response<SendStoreResponse>, Status> {
        let request = request.into_inner();
        let to = self.check_sender(request.sender.as_ref()).await?;
        if let Some(reason) = self.reason_not_to_send(&request) {
            return Err(Status::unavailable(reason));
        }

        self.peers.send_store(to).await?;
        Ok(Response::new(SendStoreResponse {}))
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
        let id = self
            .check_sender(request.into_inner().sender.as_ref())
            .await?;
        if !self.node.local.is_leader() {
            return Err(EtcdError::NotLeader.into());
        }

        // If the member is still active, the request is forged or comes from a second process with the same id. The
        // first process would go on to cast votes and acknowledge entries that the minimum vote position doesn't cover.
        if self.peers.is_active(id) {
            // If the running member confirms that it is outdated, the link closes.
            self.peers.compare_logs_again();
            return Err(Status::unavailable(
                "stentor: a member with this id is still running",
            ));
        }

        // The driver drops the request if it can't commit the minimum vote position as the leader.
        let min_vote_position = self
            .peers
            .context
            .ask(|reply| Event::Rejoin(id, reply))
            .await
            .map_err(|_| EtcdError::LeaderChanged)?;

        info!(
            min_vote_index = min_vote_position.index,
            "{} has lost its data, and rejoins the cluster",
            self.node.local.name_of(id)
        );
        let members = self.node.view().members().iter().cloned().collect();
        Ok(Response::new(RejoinResponse {
            min_vote_term: min_vote_position.term,
            min_vote_index: min_vote_position.index,
            members,
        }))
    }

    async fn compare_logs(
        &self,
        request: Request<CompareLogsRequest>,
    ) -> Result<Response<CompareLogsResponse>, Status> {
        let request = request.into_inner();
        if self.is_stranger(request.sender.unwrap_or_default()) {
            self.peers.examine_stranger(&request).await;
        }
        let id = self.check_sender(request.sender.as_ref()).await?;

        let report = self
            .peers
            .context
            .ask(|reply| Event::CompareLogs(id, request.log.unwrap_or_default(), reply))
            .await?;
        Ok(Response::new(report))
    }

    async fn call(&self, request: Request<PeerCall>) -> Result<Response<PeerReply>, Status> {
        let call = request.into_inner();
        let member = self.check_sender(call.sender.as_ref()).await?;

        let witness = Witness::from_request(member, call.witness_term);
        let reply = calls::serve(&self.node, call.request, witness).await?;
        Ok(Response::new(reply))
    }
}
