//! The task that sends messages to one member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{MessagesRequest, RaftMessage};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::context::{LinkContext, REMOVED};
use super::event::Event;
use crate::dial::KEEPALIVE;
use crate::metrics::Outgoing;
use crate::replication::Mark;

/// Maximum number of messages that wait for a link. Further ones are dropped.
const MAX_WAITING_MESSAGES: usize = 4_096;

/// Maximum number of requests that wait for the connection.
const MAX_WAITING_REQUESTS: usize = 4;

/// Size in bytes at which a request takes no further messages.
const REQUEST_BYTES: usize = 1 << 20;

/// A link to one member; its task ends when this is dropped.
pub(super) struct Link {
    remote: Arc<Remote>,
    queue: mpsc::Sender<RaftMessage>,
    _task: AbortOnDropHandle<()>,
}

/// What a link and its task know about their member.
struct Remote {
    urls: Vec<String>,
    is_open: AtomicBool,
    /// The member has stopped answering on the open stream, but may only be cut off for a moment.
    is_silent: AtomicBool,
    unary: Mutex<UnaryChannel>,
    metrics: Outgoing,
}

/// Channel for calls outside of the stream, to the address of the last connection.
struct UnaryChannel {
    url: String,
    channel: Result<Channel, Status>,
}

impl Link {
    pub(super) fn open(context: Arc<LinkContext>, to: u64, urls: Vec<String>) -> Link {
        let (queue, messages) = mpsc::channel(MAX_WAITING_MESSAGES);
        let url = urls.first().cloned().unwrap_or_default();
        let channel = context.channel(&url);
        let unary = Mutex::new(UnaryChannel { url, channel });
        let metrics = context.local.metrics.network.outgoing(to);
        let remote = Arc::new(Remote { urls, is_open: false.into(), is_silent: false.into(), unary, metrics });
        let task = LinkTask { remote: remote.clone(), context, to, messages };
        Link { remote, queue, _task: AbortOnDropHandle::new(tokio::spawn(task.run())) }
    }

    pub(super) fn urls(&self) -> &[String] {
        &self.remote.urls
    }

    pub(super) fn send(&self, message: RaftMessage) {
        // Messages beyond the capacity of the queue are dropped, as the network may do.
        if self.queue.try_send(message).is_err() {
            self.remote.metrics.failures.inc();
        }
    }

    pub(super) fn channel(&self) -> Result<Channel, Status> {
        self.remote.unary.lock().channel.clone()
    }

    pub(super) fn is_active(&self) -> bool {
        self.remote.is_open.load(Ordering::Relaxed) && !self.remote.is_silent.load(Ordering::Relaxed)
    }
}

struct LinkTask {
    remote: Arc<Remote>,
    context: Arc<LinkContext>,
    to: u64,
    messages: mpsc::Receiver<RaftMessage>,
}

impl LinkTask {
    async fn run(mut self) {
        let mut failures = 0_usize;
        loop {
            let url = self.remote.urls.get(failures % self.remote.urls.len().max(1)).cloned().unwrap_or_default();
            let error =
                self.connect(&url).await.err().unwrap_or_else(|| Status::unavailable("closed by the other member"));
            if self.remote.is_open.swap(false, Ordering::Relaxed) {
                warn!(url, error = error.message(), "lost the connection to {}", self.context.local.name_of(self.to));
                failures = 0;
            } else if failures == 0 {
                info!(url, error = error.message(), "can't connect to {} yet", self.context.local.name_of(self.to));
            }
            failures += 1;
            self.context.refusals.failed(&self.context.local, self.to, &error);
            if error.code() == Code::FailedPrecondition && error.message() == REMOVED {
                self.context.local.removed.cancel();
            }
            // An error means that the driver has ended. Then this task ends soon, too.
            let _ = self.context.send(Event::Unreachable(self.to)).await;
            self.pause().await;
        }
    }

    /// Waits for the next attempt.
    async fn pause(&mut self) {
        sleep(self.context.pause()).await;
        // Raft has replaced these messages by newer ones.
        while self.messages.try_recv().is_ok() {
            self.remote.metrics.failures.inc();
        }
    }

    /// Waits until nothing speaks against sending messages, and sends them until something does or the connection breaks.
    async fn connect(&mut self, url: &str) -> Result<(), Status> {
        let context = self.context.clone();
        let to = self.to;
        let mut witness = PeerClient::new(context.channel(url)?);
        let mut doubts = context.doubts.subscribe();
        let mut logged = None;
        while let Some(objection) = context.consult(to, &mut witness).await? {
            if logged.replace(objection) != Some(objection) {
                warn!(reason = %objection, "sending no messages to {}", context.local.name_of(to));
            }
            self.pause().await;
        }
        let forwarding = self.forward(url, witness.clone());
        let objecting = async {
            while doubts.changed().await.is_ok() {
                // A call that is stuck behind entries says nothing, and the stream notices a broken connection.
                if let Ok(Some(objection)) = context.consult(to, &mut witness).await {
                    return Err(Status::unavailable(objection.to_string()));
                }
                // Limits the calls that forged messages can cause.
                sleep(context.pause()).await;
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
        let mut told = self.context.sender(self.to);
        let gone = || Status::unavailable("the connection was closed");
        requests.try_send(MessagesRequest { sender: Some(told), ..MessagesRequest::default() }).map_err(|_| gone())?;
        let mut ended = self.context.in_time(client.messages(ReceiverStream::new(outgoing))).await?;
        self.remote.is_silent.store(false, Ordering::Relaxed);
        self.remote.is_open.store(true, Ordering::Relaxed);
        if self.remote.unary.lock().url != url {
            let channel = self.context.channel(url);
            *self.remote.unary.lock() = UnaryChannel { url: url.to_owned(), channel };
        }
        // Scripts wait for these words of etcd.
        info!(peer = self.context.local.name_of(self.to), url, "established TCP streaming connection with remote peer");
        let remote = self.remote.clone();
        let patience = KEEPALIVE + self.context.local.settings.answer_time();
        let closing = async {
            loop {
                let sign_of_life = timeout(patience, ended.message()).await;
                remote.is_silent.store(sign_of_life.is_err(), Ordering::Relaxed);
                if let Ok(response) = sign_of_life
                    && response?.is_none()
                {
                    return Ok(());
                }
            }
        };
        let sending = async {
            loop {
                // Waits for room first, so that all messages that arrive meanwhile share a request.
                let place = requests.reserve().await.map_err(|_| gone())?;
                let Some(first) = self.messages.recv().await else { return Ok(()) };
                // A lineage may begin at any time.
                let now = self.context.sender(self.to);
                let sender = (std::mem::replace(&mut told, now) != now).then_some(now);
                place.send(MessagesRequest { sender, ..self.gather(first) });
            }
        };
        tokio::select! {
            biased;
            result = closing => result,
            result = sending => result,
        }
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
        self.remote.metrics.bytes.inc_by(bytes as u64);
        let Mark { index: applied, checksum } = self.context.local.checksums.newest().unwrap_or_default();
        MessagesRequest { sender: None, messages, applied, checksum }
    }
}
