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
use crate::environment::KEEPALIVE;
use crate::integrity::Mark;
use crate::metrics::Outgoing;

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
    /// Locked before `unary`.
    urls: Mutex<Vec<String>>,
    is_open: AtomicBool,
    /// True if the stream is open, but the member has stopped sending keepalives. It may only be cut off for a moment.
    is_silent: AtomicBool,
    /// What the member has said in its last keepalive.
    is_log_stalled: AtomicBool,
    unary: Mutex<UnaryChannel>,
    metrics: Outgoing,
}

/// Channel for calls outside of the stream, to the address of the last connection.
struct UnaryChannel {
    url: String,
    channel: Result<Channel, Status>,
}

impl UnaryChannel {
    fn new(context: &LinkContext, url: &str) -> UnaryChannel {
        UnaryChannel {
            url: url.to_owned(),
            channel: context.channel(url),
        }
    }
}

impl Link {
    pub(super) fn open(context: Arc<LinkContext>, to: u64, urls: Vec<String>) -> Link {
        let (queue, messages) = mpsc::channel(MAX_WAITING_MESSAGES);
        let url = urls.first().cloned().unwrap_or_default();
        let unary = Mutex::new(UnaryChannel::new(&context, &url));
        let metrics = context.local.metrics.network.outgoing(to);
        let remote = Arc::new(Remote {
            urls: Mutex::new(urls),
            is_open: false.into(),
            is_silent: false.into(),
            is_log_stalled: false.into(),
            unary,
            metrics,
        });
        let task = LinkTask {
            remote: remote.clone(),
            context,
            to,
            messages,
        };
        Link {
            remote,
            queue,
            _task: AbortOnDropHandle::new(tokio::spawn(task.run())),
        }
    }

    pub(super) fn urls(&self) -> Vec<String> {
        self.remote.urls.lock().clone()
    }

    /// Sets the URLs for later connections.
    pub(super) fn set_urls(&self, urls: Vec<String>) {
        *self.remote.urls.lock() = urls;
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
        self.remote.is_open.load(Ordering::Relaxed)
            && !self.remote.is_silent.load(Ordering::Relaxed)
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.is_active() && self.remote.is_log_stalled.load(Ordering::Relaxed)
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
            let url = self.next_url(failures);
            let error = self
                .connect(&url)
                .await
                .err()
                .unwrap_or_else(|| Status::unavailable("closed by the other member"));
            if self.remote.is_open.swap(false, Ordering::Relaxed) {
                warn!(
                    url,
                    error = error.message(),
                    "lost the connection to {}",
                    self.context.local.name_of(self.to)
                );
                failures = 0;
            } else if failures == 0 {
                info!(
                    url,
                    error = error.message(),
                    "can't connect to {} yet",
                    self.context.local.name_of(self.to)
                );
            }
            failures += 1;
            self.context
                .refusals
                .failed(&self.context.local, self.to, &error);
            if error.code() == Code::FailedPrecondition && error.message() == REMOVED {
                self.context.local.removed.cancel();
            }
            // An error means that the driver has ended. Then this task ends soon, too.
            let _ = self.context.send(Event::Unreachable(self.to)).await;
            self.pause().await;
        }
    }

    /// Returns the URL for the next attempt. Calls move there too if their URL was replaced.
    fn next_url(&self, failures: usize) -> String {
        let urls = self.remote.urls.lock();
        let url = urls
            .get(failures % urls.len().max(1))
            .cloned()
            .unwrap_or_default();

        let mut unary = self.remote.unary.lock();
        if !urls.contains(&unary.url) {
            *unary = UnaryChannel::new(&self.context, &url);
        }
        url
    }

    /// Waits for the next attempt.
    async fn pause(&mut self) {
        sleep(self.context.pause()).await;
        // Drop the queued messages. They are stale, and Raft sends what is still needed again.
        while self.messages.try_recv().is_ok() {
            self.remote.metrics.failures.inc();
        }
    }

    /// Compares the logs until nothing blocks the link. Then sends messages until a later comparison blocks it, or the
    /// connection breaks.
    async fn connect(&mut self, url: &str) -> Result<(), Status> {
        let context = self.context.clone();
        let to = self.to;
        let mut client = PeerClient::new(context.channel(url)?);
        let mut compare_again = context.compare_again.subscribe();
        let mut logged = None;
        while let Some(blocker) = context.compare_logs(to, &mut client).await? {
            if logged.replace(blocker) != Some(blocker) {
                warn!(reason = %blocker, "sending no messages to {}", context.local.name_of(to));
            }
            self.pause().await;
        }
        let forwarding = self.forward(url, client.clone());
        let comparing = async {
            while compare_again.changed().await.is_ok() {
                // Ignore failures: the call may just be queued behind entries, and the stream notices a broken
                // connection.
                if let Ok(Some(blocker)) = context.compare_logs(to, &mut client).await {
                    return Err(Status::unavailable(blocker.to_string()));
                }
                // Limits the calls that forged messages can cause.
                sleep(context.pause()).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            ended = comparing => ended,
            ended = forwarding => ended,
        }
    }

    async fn forward(&mut self, url: &str, mut client: PeerClient<Channel>) -> Result<(), Status> {
        let (requests, outgoing) = mpsc::channel(MAX_WAITING_REQUESTS);
        let mut announced = self.context.sender(self.to);
        let gone = || Status::unavailable("the connection was closed");
        requests
            .try_send(MessagesRequest {
                sender: Some(announced),
                ..MessagesRequest::default()
            })
            .map_err(|_| gone())?;
        let mut ended = self
            .context
            .first_response(client.messages(ReceiverStream::new(outgoing)))
            .await?;
        self.remote.is_silent.store(false, Ordering::Relaxed);
        self.remote.is_open.store(true, Ordering::Relaxed);
        if self.remote.unary.lock().url != url {
            *self.remote.unary.lock() = UnaryChannel::new(&self.context, url);
        }
        // This is etcd's wording, which scripts wait for.
        info!(
            peer = self.context.local.name_of(self.to),
            url, "established TCP streaming connection with remote peer"
        );
        let remote = self.remote.clone();
        let silence_timeout = KEEPALIVE + self.context.local.settings.response_timeout();
        let closing = async {
            loop {
                let keepalive = timeout(silence_timeout, ended.message()).await;
                remote
                    .is_silent
                    .store(keepalive.is_err(), Ordering::Relaxed);
                let Ok(response) = keepalive else { continue };
                let Some(response) = response? else {
                    return Ok(());
                };
                remote
                    .is_log_stalled
                    .store(response.is_log_stalled, Ordering::Relaxed);
            }
        };
        let sending = async {
            loop {
                // Reserve a slot first, so that all messages that arrive meanwhile share a request.
                let permit = requests.reserve().await.map_err(|_| gone())?;
                let Some(first) = self.messages.recv().await else {
                    return Ok(());
                };
                // Send the identity again if it has changed, as it does when a lineage begins.
                let now = self.context.sender(self.to);
                let sender = (std::mem::replace(&mut announced, now) != now).then_some(now);
                permit.send(MessagesRequest {
                    sender,
                    ..self.gather(first)
                });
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
            next = if bytes < REQUEST_BYTES {
                self.messages.try_recv().ok()
            } else {
                None
            };
        }
        self.remote.metrics.bytes.inc_by(bytes as u64);
        let Mark {
            index: applied,
            checksum,
        } = self
            .context
            .integrity
            .checksums
            .newest()
            .unwrap_or_default();
        MessagesRequest {
            sender: None,
            messages,
            applied,
            checksum,
        }
    }
}
