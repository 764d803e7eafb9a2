//! One of the two connections of a link: the messages that wait for it, and the stream that sends them.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message as _;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{MessagesRequest, MessagesResponse, RaftMessage, Sender};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::context::LinkContext;
use crate::metrics::Outgoing;

/// Maximum number of messages that wait for a connection. Further ones are dropped.
const MAX_WAITING_MESSAGES: usize = 4_096;

/// Maximum number of requests that wait for a connection.
const MAX_WAITING_REQUESTS: usize = 4;

/// Size in bytes at which a request takes no further messages.
const REQUEST_BYTES: usize = 1 << 20;
const _: () = assert!(REQUEST_BYTES < crate::settings::PEER_OVERHEAD_BYTES);

/// Creates the queue of a lane.
pub(super) fn queue(metrics: Outgoing) -> (LaneSender, LaneReceiver) {
    let (sender, receiver) = mpsc::channel(MAX_WAITING_MESSAGES);
    let counters = Arc::new(QueueCounters {
        waiting_bytes: AtomicUsize::new(0),
        metrics,
    });

    let sender = LaneSender {
        messages: sender,
        counters: counters.clone(),
    };
    let receiver = LaneReceiver {
        messages: receiver,
        counters,
    };
    (sender, receiver)
}

struct QueueCounters {
    waiting_bytes: AtomicUsize,
    metrics: Outgoing,
}

/// The driver's end of a lane's queue.
pub(super) struct LaneSender {
    /// Each message comes with its size in bytes.
    messages: mpsc::Sender<(RaftMessage, usize)>,
    counters: Arc<QueueCounters>,
}

impl LaneSender {
    /// Queues a message. If the queue is full, drops it, as the network may do.
    pub(super) fn send(&self, message: RaftMessage) {
        let Ok(slot) = self.messages.try_reserve() else {
            self.counters.metrics.failures.inc();
            return;
        };

        // Count the bytes first. Otherwise the receiver could subtract them before they are added.
        let bytes = message.encoded_len();
        self.counters
            .waiting_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        slot.send((message, bytes));
    }

    /// Returns the size of the messages in the queue.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.counters.waiting_bytes.load(Ordering::Relaxed)
    }
}

/// The link's end of a lane's queue.
pub(super) struct LaneReceiver {
    messages: mpsc::Receiver<(RaftMessage, usize)>,
    counters: Arc<QueueCounters>,
}

impl LaneReceiver {
    /// Drops all queued messages.
    pub(super) fn clear(&mut self) {
        while let Ok((_, bytes)) = self.messages.try_recv() {
            self.counters
                .waiting_bytes
                .fetch_sub(bytes, Ordering::Relaxed);
            self.counters.metrics.failures.inc();
        }
    }

    /// Waits for a message, and takes as many as fit into a request. Cancel safe.
    async fn next_batch(&mut self) -> Option<Vec<RaftMessage>> {
        let (first, mut total_bytes) = self.messages.recv().await?;
        let mut batch = vec![first];
        while total_bytes < REQUEST_BYTES
            && let Ok((message, bytes)) = self.messages.try_recv()
        {
            batch.push(message);
            total_bytes += bytes;
        }

        self.counters
            .waiting_bytes
            .fetch_sub(total_bytes, Ordering::Relaxed);
        self.counters.metrics.bytes.inc_by(total_bytes as u64);
        Some(batch)
    }
}

/// The sending half of a `Messages` RPC.
pub(super) struct LaneStream<'a> {
    context: &'a LinkContext,
    requests: mpsc::Sender<MessagesRequest>,
    /// The identity that the other member has last been sent on this stream.
    announced: Sender,
}

impl<'a> LaneStream<'a> {
    /// Opens a stream to the member `to`. Also returns that member's keepalives.
    pub(super) async fn open(
        context: &'a LinkContext,
        to: u64,
        channel: Channel,
    ) -> Result<(LaneStream<'a>, Streaming<MessagesResponse>), Status> {
        let (requests, outgoing) = mpsc::channel(MAX_WAITING_REQUESTS);
        let announced = context.sender(to);
        let first = MessagesRequest {
            sender: Some(announced),
            ..MessagesRequest::default()
        };
        requests.try_send(first).map_err(|_| closed_status())?;

        let mut client = PeerClient::new(channel);
        let call = client.messages(ReceiverStream::new(outgoing));
        let keepalives = context.first_response(call).await?;

        let stream = LaneStream {
            context,
            requests,
            announced,
        };
        Ok((stream, keepalives))
    }

    /// Sends the messages of `queue` until it is closed or the connection breaks.
    pub(super) async fn send_all(mut self, queue: &mut LaneReceiver) -> Result<(), Status> {
        loop {
            // Reserve a slot first, so that all messages that arrive meanwhile share a request.
            let slot = self.requests.reserve().await.map_err(|_| closed_status())?;
            let Some(messages) = queue.next_batch().await else {
                return Ok(());
            };

            // Send the identity again if it has changed, as it does when a lineage begins.
            let sender = self.context.sender(self.announced.to);
            let has_changed = mem::replace(&mut self.announced, sender) != sender;
            let mark = self
                .context
                .integrity
                .checksums
                .newest()
                .unwrap_or_default();
            slot.send(MessagesRequest {
                sender: has_changed.then_some(sender),
                messages,
                applied: mark.index,
                checksum: mark.checksum,
            });
        }
    }
}

fn closed_status() -> Status {
    Status::unavailable("the connection was closed")
}
