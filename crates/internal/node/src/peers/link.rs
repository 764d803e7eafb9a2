//! The task that sends messages to one member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{MessagesRequest, RaftMessage, Sender};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tracing::{info, warn};

use super::event::Event;
use super::shared::{REMOVED, Shared};
use crate::metrics::Outgoing;
use crate::replication::Mark;

/// Maximum number of messages that wait for a link. Further ones are dropped.
const MAX_WAITING_MESSAGES: usize = 4_096;

/// Maximum number of requests that wait for the connection.
const MAX_WAITING_REQUESTS: usize = 4;

/// Size in bytes at which a request takes no further messages.
const REQUEST_BYTES: usize = 1 << 20;

/// Maximum time for the other side to answer as a witness, and to accept the stream.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A link to one member; its task ends when this is dropped.
pub(super) struct Link {
    urls: Vec<String>,
    queue: mpsc::Sender<RaftMessage>,
    is_active: Arc<AtomicBool>,
    unary: Arc<Mutex<UnaryChannel>>,
    metrics: Outgoing,
    _task: AbortOnDropHandle<()>,
}

/// Channel for calls outside of the stream, to the address of the last connection.
struct UnaryChannel {
    url: String,
    channel: Result<Channel, Status>,
}

impl Link {
    pub(super) fn open(shared: Arc<Shared>, to: u64, urls: Vec<String>) -> Link {
        let (queue, messages) = mpsc::channel(MAX_WAITING_MESSAGES);
        let is_active = Arc::new(AtomicBool::new(false));
        let url = urls.first().cloned().unwrap_or_default();
        let channel = shared.parts.environment.dialer.channel(&url);
        let unary = Arc::new(Mutex::new(UnaryChannel { url, channel }));
        let metrics = shared.parts.metrics.network.outgoing(to);
        let task = LinkTask {
            shared,
            to,
            urls: urls.clone(),
            messages,
            is_active: is_active.clone(),
            unary: unary.clone(),
            metrics: metrics.clone(),
        };
        Link { urls, queue, is_active, unary, metrics, _task: AbortOnDropHandle::new(tokio::spawn(task.run())) }
    }

    pub(super) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(super) fn send(&self, message: RaftMessage) {
        // Messages beyond the capacity of the queue are dropped, as the network may do.
        if self.queue.try_send(message).is_err() {
            self.metrics.failures.inc();
        }
    }

    pub(super) fn channel(&self) -> Result<Channel, Status> {
        self.unary.lock().channel.clone()
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }
}

/// Waits for the response to a call that opens a link.
pub(super) async fn in_time<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let response = timeout(ACCEPT_TIMEOUT, call).await.map_err(|_| Status::deadline_exceeded("no response in time"))?;
    Ok(response?.into_inner())
}

struct LinkTask {
    shared: Arc<Shared>,
    to: u64,
    urls: Vec<String>,
    messages: mpsc::Receiver<RaftMessage>,
    is_active: Arc<AtomicBool>,
    unary: Arc<Mutex<UnaryChannel>>,
    metrics: Outgoing,
}

impl LinkTask {
    async fn run(mut self) {
        let mut failures = 0_usize;
        loop {
            let url = self.urls.get(failures % self.urls.len().max(1)).cloned().unwrap_or_default();
            let error =
                self.connect(&url).await.err().unwrap_or_else(|| Status::unavailable("closed by the other member"));
            if self.is_active.swap(false, Ordering::Relaxed) {
                warn!(url, error = error.message(), "lost the connection to {}", self.shared.name_of(self.to));
                failures = 0;
            } else if failures == 0 {
                info!(url, error = error.message(), "can't connect to {} yet", self.shared.name_of(self.to));
            }
            failures += 1;
            self.shared.refusals.failed(&self.shared.parts.store, self.to, &self.shared.name_of(self.to), &error);
            if error.code() == Code::FailedPrecondition && error.message() == REMOVED {
                self.shared.parts.removed.send_if_modified(|removed| !std::mem::replace(removed, true));
            }
            // An error means that the driver has ended. Then this task ends soon, too.
            let _ = self.shared.parts.events.send(Event::Unreachable(self.to)).await;
            self.pause().await;
        }
    }

    /// Waits for the next attempt.
    async fn pause(&mut self) {
        sleep(self.shared.pause()).await;
        // Raft has replaced these messages by newer ones.
        while self.messages.try_recv().is_ok() {
            self.metrics.failures.inc();
        }
    }

    /// Waits until nothing speaks against sending messages, and sends them until something does or the connection breaks.
    async fn connect(&mut self, url: &str) -> Result<(), Status> {
        let shared = self.shared.clone();
        let to = self.to;
        let mut witness = PeerClient::new(shared.parts.environment.dialer.channel(url)?);
        let mut doubts = shared.doubts.subscribe();
        let mut logged = None;
        while let Some(objection) = shared.consult(to, &mut witness).await? {
            if logged.replace(objection) != Some(objection) {
                warn!(reason = %objection, "sending no messages to {}", shared.name_of(to));
            }
            self.pause().await;
        }
        let forwarding = self.forward(url, witness.clone());
        let objecting = async {
            while doubts.changed().await.is_ok() {
                // A call that is stuck behind entries says nothing, and the stream notices a broken connection.
                if let Ok(Some(objection)) = shared.consult(to, &mut witness).await {
                    return Err(Status::unavailable(objection.to_string()));
                }
                // Limits the calls that forged messages can cause.
                sleep(shared.pause()).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            ended = objecting => ended,
            ended = forwarding => ended,
        }
    }

    async fn forward(&mut self, url: &str, mut client: PeerClient<Channel>) -> Result<(), Status> {
        let (requests, outgoing) = mpsc::channel(MAX_WAITING_REQUESTS);
        let mut told = self.shared.sender(self.to);
        let gone = |_| Status::unavailable("the connection was closed");
        requests
            .try_send(MessagesRequest { sender: Some(told), ..MessagesRequest::default() })
            .map_err(|_| gone(()))?;
        let mut ended = in_time(client.messages(ReceiverStream::new(outgoing))).await?;
        self.is_active.store(true, Ordering::Relaxed);
        if self.unary.lock().url != url {
            let channel = self.shared.parts.environment.dialer.channel(url);
            *self.unary.lock() = UnaryChannel { url: url.to_owned(), channel };
        }
        // Scripts wait for these words of etcd.
        info!(peer = self.shared.name_of(self.to), url, "established TCP streaming connection with remote peer");
        loop {
            tokio::select! {
                biased;
                end = ended.message() => {
                    if end?.is_none() {
                        return Ok(());
                    }
                }
                place = requests.reserve() => {
                    let place = place.map_err(|_| gone(()))?;
                    tokio::select! {
                        biased;
                        end = ended.message() => {
                            if end?.is_none() {
                                return Ok(());
                            }
                        }
                        first = self.messages.recv() => {
                            let Some(first) = first else { return Ok(()) };
                            let request = self.gather(first);
                            place.send(MessagesRequest { sender: self.changed_sender(&mut told), ..request });
                        }
                    }
                }
            }
        }
    }

    /// Returns the sender if it differs from what the other member was `told`, since a lineage may begin at any time.
    fn changed_sender(&self, told: &mut Sender) -> Option<Sender> {
        let now = self.shared.sender(self.to);
        (std::mem::replace(told, now) != now).then_some(now)
    }

    /// Combines all queued messages into one request.
    fn gather(&mut self, first: RaftMessage) -> MessagesRequest {
        let mut bytes = 0;
        let mut messages = Vec::new();
        let mut next = Some(first);
        while let Some(message) = next {
            bytes += prost::Message::encoded_len(&message);
            messages.push(message);
            next = if bytes < REQUEST_BYTES { self.messages.try_recv().ok() } else { None };
        }
        self.metrics.bytes.inc_by(bytes as u64);
        let Mark { index: applied, checksum } = self.shared.parts.checksums.newest().unwrap_or_default();
        MessagesRequest { sender: None, messages, applied, checksum }
    }
}
