//! Sends messages to one member. Links run in the driver's task, so they must not block.
//!
//! A link has a connection for each [`Lane`], and they open and close together. If heartbeats went on
//! without a connection for entries, a leader that can't commit anything would stay in office.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::RemoteHandle;
use parking_lot::Mutex;
use stentor_proto::peerpb::MessagesResponse;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_raft::Lane;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tracing::{info, warn};

use super::context::{LinkContext, REMOVED};
use super::event::Event;
use super::lane::{self, LaneReceiver, LaneSender, LaneStream};
use super::lineage::forked_member;
use crate::environment::KEEPALIVE;
use crate::settings::NodeSettings;

/// A link to one member; its task ends when this is dropped.
pub(super) struct PeerLink {
    remote: Arc<Remote>,
    control: LaneSender,
    entries: LaneSender,
    _task: RemoteHandle<()>,
}

/// What a link and its task know about their member.
struct Remote {
    /// Locked before `unary`.
    urls: Mutex<Vec<String>>,
    is_open: AtomicBool,
    /// For each lane, true if its stream is open but the keepalives have stopped. The member may only be cut off for a
    /// moment.
    silent_lanes: [AtomicBool; 2],
    /// What the member has said in its last keepalive.
    is_log_stalled: AtomicBool,
    unary: Mutex<UnaryChannel>,
}

impl Remote {
    fn has_silent_lane(&self) -> bool {
        self.silent_lanes
            .iter()
            .any(|is_silent| is_silent.load(Ordering::Relaxed))
    }

    /// Reads the keepalives of one lane until its stream ends.
    ///
    /// # Errors
    /// Fails if the stream does, or if this lane keeps receiving keepalives while the other one is silent.
    /// The member is reachable then, so reconnecting is faster than waiting for the silent connection's ping
    /// to time out.
    async fn read_keepalives(
        &self,
        lane: Lane,
        mut keepalives: Streaming<MessagesResponse>,
        settings: &NodeSettings,
    ) -> Result<(), Status> {
        let silence_timeout = KEEPALIVE + settings.response_timeout();
        let mut other_silent_since = None;

        loop {
            let keepalive = timeout(silence_timeout, keepalives.message()).await;
            self.silent_lanes[lane as usize].store(keepalive.is_err(), Ordering::Relaxed);
            let Ok(response) = keepalive else {
                other_silent_since = None;
                continue;
            };
            let Some(response) = response? else {
                return Ok(());
            };
            if lane == Lane::Control {
                self.is_log_stalled
                    .store(response.is_log_stalled, Ordering::Relaxed);
            }

            // After a network outage, one connection recovers first, so the other gets some time.
            if !self.has_silent_lane() {
                other_silent_since = None;
                continue;
            }
            let other_silent_for = other_silent_since
                .get_or_insert_with(Instant::now)
                .elapsed();
            if other_silent_for >= settings.response_timeout() {
                return Err(Status::unavailable(
                    "one of the two connections has fallen silent",
                ));
            }
        }
    }
}

/// Channel for calls such as renewals, to the address of the last connection. While the link is open, it is the
/// connection for control messages.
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

impl PeerLink {
    pub(super) fn open(context: Arc<LinkContext>, to: u64, urls: Vec<String>) -> PeerLink {
        let metrics = &context.local.metrics.network;
        let (control, control_queue) = lane::queue(metrics.outgoing(to));
        let (entries, entries_queue) = lane::queue(metrics.outgoing(to));

        let url = urls.first().cloned().unwrap_or_default();
        let unary = Mutex::new(UnaryChannel::new(&context, &url));
        let remote = Arc::new(Remote {
            urls: Mutex::new(urls),
            is_open: false.into(),
            silent_lanes: Default::default(),
            is_log_stalled: false.into(),
            unary,
        });

        let task = LinkTask {
            remote: remote.clone(),
            context: context.clone(),
            to,
            control: control_queue,
            entries: entries_queue,
        };
        PeerLink {
            remote,
            control,
            entries,
            _task: context.group.spawn(task.run()),
        }
    }

    pub(super) fn urls(&self) -> Vec<String> {
        self.remote.urls.lock().clone()
    }

    /// Sets the URLs for later connections.
    pub(super) fn set_urls(&self, urls: Vec<String>) {
        *self.remote.urls.lock() = urls;
    }

    pub(super) fn lane(&self, lane: Lane) -> &LaneSender {
        match lane {
            Lane::Control => &self.control,
            Lane::Entries => &self.entries,
        }
    }

    pub(super) fn channel(&self) -> Result<Channel, Status> {
        self.remote.unary.lock().channel.clone()
    }

    /// Returns whether the link has its connections, even if they are silent.
    pub(super) fn is_open(&self) -> bool {
        self.remote.is_open.load(Ordering::Relaxed)
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_open() && !self.remote.has_silent_lane()
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.is_active() && self.remote.is_log_stalled.load(Ordering::Relaxed)
    }
}

struct LinkTask {
    remote: Arc<Remote>,
    context: Arc<LinkContext>,
    to: u64,
    control: LaneReceiver,
    entries: LaneReceiver,
}

impl LinkTask {
    /// Connects again whenever the link breaks, trying the member's URLs in turn.
    async fn run(mut self) {
        let mut failures = 0_usize;
        loop {
            let url = self.next_url(failures);
            let error = match self.connect(&url).await {
                Ok(()) => Status::unavailable("closed by the other member"),
                Err(error) => error,
            };

            let was_open = self.remote.is_open.swap(false, Ordering::Relaxed);
            if was_open {
                *self.remote.unary.lock() = UnaryChannel::new(&self.context, &url);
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

            self.report_failure(&error).await;
            self.pause().await;
        }
    }

    /// Tells the driver that the member is unreachable, and notes if it has refused this one or reported its removal.
    async fn report_failure(&self, error: &Status) {
        let context = &self.context;
        if let Some(forked) = forked_member(&context.local, self.to, error) {
            context.learn_of(forked).await;
        }
        context.refusals.failed(&context.local, self.to, error);
        if error.code() == Code::FailedPrecondition && error.message() == REMOVED {
            context.local.removed.cancel();
        }

        // An error means that the driver has ended. Then this task ends soon, too.
        let _ = context.send(Event::Unreachable(self.to)).await;
    }

    /// Returns the URL for the next attempt. Unary calls switch to it too, if the member no longer has their
    /// URL.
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
        self.control.clear();
        self.entries.clear();
    }

    /// Compares the logs until nothing blocks the link. Then sends messages until a later comparison blocks it, or a
    /// connection breaks.
    async fn connect(&mut self, url: &str) -> Result<(), Status> {
        let context = self.context.clone();
        let to = self.to;
        let control = context.channel(url)?;
        let mut client = PeerClient::new(control.clone());
        let mut compare_again = context.compare_again.subscribe();

        let mut logged_blocker = None;
        while let Some(blocker) = context.compare_logs(to, &mut client).await? {
            if logged_blocker.replace(blocker) != Some(blocker) {
                warn!(reason = %blocker, "sending no messages to {}", context.local.name_of(to));
            }
            self.pause().await;
        }

        let forwarding = self.forward(url, control);
        let comparing = async {
            while compare_again.changed().await.is_ok() {
                // Ignore failures, since the streams notice a broken connection.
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

    /// Opens both lanes, and sends their messages until one of them ends.
    async fn forward(&mut self, url: &str, channel: Channel) -> Result<(), Status> {
        let context = &*self.context;
        let ((control, control_keepalives), (entries, entries_keepalives)) = tokio::try_join!(
            LaneStream::open(context, self.to, channel.clone()),
            LaneStream::open(context, self.to, context.channel(url)?),
        )?;

        let remote = &*self.remote;
        for is_silent in &remote.silent_lanes {
            is_silent.store(false, Ordering::Relaxed);
        }
        *remote.unary.lock() = UnaryChannel {
            url: url.to_owned(),
            channel: Ok(channel),
        };
        remote.is_open.store(true, Ordering::Relaxed);
        // The member has restarted or is reachable again, so whatever made transfers fail may be over.
        context.reset_backoff(self.to);
        // This is etcd's wording, which scripts wait for.
        info!(
            peer = context.local.name_of(self.to),
            url, "established TCP streaming connection with remote peer"
        );

        let is_reachable = || !remote.has_silent_lane();
        let warning = context
            .incoming
            .warn_while_missing(&context.local, self.to, is_reachable);

        // Poll the keepalives first: if the other member ends a stream, its reason arrives there.
        let settings = &context.local.settings;
        tokio::select! {
            biased;
            ended = remote.read_keepalives(Lane::Control, control_keepalives, settings) => ended,
            ended = remote.read_keepalives(Lane::Entries, entries_keepalives, settings) => ended,
            ended = control.send_all(&mut self.control) => ended,
            ended = entries.send_all(&mut self.entries) => ended,
            never = warning => match never {},
        }
    }
}
