use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use stentor_mvcc::{Commit, Observer};
use stentor_node::{FAILOVER_TIME, Node, ProposeError, SourceStatus};
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::{EtcdError, Revision};
use stentor_state::Caller;
use stentor_watch::engine::Hub;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::lag::{CopyLag, LagTracker};
use crate::metrics::RelayMetrics;
use crate::source::SourceCluster;
use crate::verify::Verification;

/// Lag from which a relay is unhealthy. Its writes are about to time out then.
pub(crate) const MAX_LAG: Duration = Duration::from_secs(5);

/// A local member that copies a source.
///
/// The local store has the source's keys with their original revisions. It never contains a revision partially.
pub struct Relay {
    node: Arc<Node>,
    source: SourceCluster,
    /// Newest known term of the source; 0 if there is none.
    term: watch::Sender<u64>,
    pub(crate) verification: Verification,
    /// Set when the copy is given up because it may differ from the source. Watchers below this revision are then
    /// cancelled.
    void_below: OnceLock<Revision>,
    /// The watchers of the local member.
    pub(crate) hub: OnceLock<Weak<Hub>>,
    status: watch::Sender<Status>,
    copied: Arc<CopyObserver>,
    /// Highest revision that a call has waited for.
    awaited: RisingRevision,
    lag: Mutex<LagTracker>,
    /// Notified each time that the source responds while the copy is stuck behind it.
    pub(crate) left_behind: Notify,
    pub(crate) metrics: RelayMetrics,
}

/// State of a relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// True once the local store has caught up with the source for the first time since the start. It may be behind
    /// again.
    pub is_ready: bool,
    /// True while changes are being received, as far as known.
    pub is_connected: bool,
    /// Newest revision that the source is known to have reached.
    pub source_revision: Revision,
}

impl Relay {
    /// Creates a relay from a local member. [`Relay::run`] copies the source's changes.
    pub fn new(node: Arc<Node>, source: SourceCluster, metrics: RelayMetrics) -> Arc<Relay> {
        let copied = Arc::new(CopyObserver {
            revision: RisingRevision::default(),
            metrics: metrics.clone(),
        });
        let stored_revision = node.store().mvcc().observe(&copied).revision();
        // The revision is raised instead of set, since a commit may have reported a higher one in the meantime.
        copied.revision.raise(stored_revision);

        metrics.source_revision.set(stored_revision.get());
        let status = watch::Sender::new(Status {
            source_revision: stored_revision,
            ..Status::default()
        });
        let mut lag = LagTracker::default();
        lag.set_connected(false, Instant::now());

        let relay = Arc::new(Relay {
            lag: Mutex::new(lag),
            left_behind: Notify::new(),
            node,
            source,
            term: watch::Sender::new(0),
            verification: Verification::default(),
            void_below: OnceLock::new(),
            hub: OnceLock::new(),
            status,
            copied,
            awaited: RisingRevision::default(),
            metrics,
        });
        relay.node.local.set_source(Arc::<Relay>::downgrade(&relay));
        relay
    }

    /// Returns the local member.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns the source.
    pub fn source(&self) -> &SourceCluster {
        &self.source
    }

    /// Returns the state, with notifications about its changes.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Summarizes the state for operators.
    pub fn state(&self) -> State {
        let status = *self.status.borrow();
        if self.is_source_silent() {
            State::Disconnected
        } else if self.verification.is_pending() {
            State::Verifying
        } else if !status.is_connected {
            State::Disconnected
        } else if !status.is_ready {
            State::Starting
        } else {
            State::Relaying
        }
    }

    pub(crate) fn is_source_silent(&self) -> bool {
        self.lag.lock().silence(Instant::now()) >= MAX_LAG
    }

    /// Once the copy was given up, returns the revision below which delivered events can't be trusted.
    pub(crate) fn void_below(&self) -> Option<Revision> {
        self.void_below.get().copied()
    }

    /// Stops serving from the copy, and cancels the watchers below a revision as compacted.
    pub(crate) fn give_up_copy(&self, void_below: Revision) {
        self.void_below.get_or_init(|| void_below);
        self.wake_streams();
    }

    /// Wakes all watch streams, so that idle ones also notice changed permissions, and a copy that was given up.
    pub(crate) fn wake_streams(&self) {
        if let Some(hub) = self.hub.get().and_then(Weak::upgrade) {
            hub.permissions_changed();
        }
    }

    pub(crate) fn is_copy_given_up(&self) -> bool {
        self.void_below.get().is_some()
    }

    /// Waits until the local store has caught up with the source for the first time. Cancel safe.
    pub async fn ready(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .status
            .subscribe()
            .wait_for(|status| status.is_ready)
            .await;
    }

    /// Returns the newest revision of the local store.
    pub fn revision(&self) -> Revision {
        self.copied.revision.get()
    }

    /// Returns how far the local store is behind the source.
    pub fn lag(&self) -> CopyLag {
        self.lag.lock().lag(self.revision(), Instant::now())
    }

    /// Returns the oldest revision at which the local store can be read. Its history is complete from the revision
    /// after this one, so a watch that starts at this revision or below may need the source.
    pub fn oldest_readable_revision(&self) -> Revision {
        self.node.view().compacted().unwrap_or(Revision::ZERO)
    }

    /// Waits until the local store has reached a revision of the source. Callers need a deadline. Cancel safe.
    pub async fn reached(&self, revision: Revision) {
        self.record_source_revision(revision);
        self.awaited.raise(revision);
        self.copied
            .revision
            .wait_for(|newest| *newest >= revision)
            .await;
    }

    /// Waits until a call needs a revision that the local store has not reached, and returns it. Cancel safe.
    pub(crate) async fn next_awaited_revision(&self) -> Revision {
        self.awaited
            .wait_for(|awaited| *awaited > self.revision())
            .await;
        self.awaited.get()
    }

    /// Applies a compaction of the source, so that reads of older revisions fail here as they do there.
    pub(crate) async fn source_was_compacted(&self, revision: Revision) {
        if let Err(error) = self.compact(revision.min(self.revision())).await {
            tracing::warn!(%error, %revision, "history that the source has compacted remains readable here");
        }
    }

    /// Compacts the local history. Older revisions are then read from the source.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the local store can't be written, or has not reached the revision.
    pub async fn compact(&self, revision: Revision) -> Result<(), ProposeError> {
        let request = CompactionRequest {
            revision: revision.get(),
            physical: false,
        };
        match self.node.compactor.compact(&Caller::Member, request).await {
            Ok(_) | Err(ProposeError::Etcd(EtcdError::Compacted)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Runs a function that uses the disk.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        match self.node.local.environment.workers.blocking(work).await {
            Ok(result) => result,
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    pub(crate) fn set_ready(&self) {
        self.status.send_modify(|status| status.is_ready = true);
    }

    pub(crate) fn set_connected(&self, is_connected: bool) {
        self.status
            .send_modify(|status| status.is_connected = is_connected);
        self.lag.lock().set_connected(is_connected, Instant::now());
        self.report_connection();
    }

    /// Tells the metrics and the local member whether the source can be reached.
    pub(crate) fn report_connection(&self) {
        let is_connected = self.status.borrow().is_connected;
        let is_reachable = is_connected && !self.is_source_silent();
        self.metrics.connected.set(is_reachable.into());

        // Hold the lock while telling the member, or an older state could overwrite a newer one.
        let mut lag = self.lag.lock();
        let outage = lag.outage(self.revision(), Instant::now());
        self.node.local.set_source_lost(outage >= FAILOVER_TIME);
    }

    pub(crate) fn record_source_term(&self, term: u64) {
        self.term.send_if_modified(|known| {
            let is_newer = term > *known;
            *known = term.max(*known);
            is_newer
        });
    }

    /// Returns once the source reports a newer term than so far, which means that it has had an election. Cancel safe.
    pub(crate) async fn source_election(&self) {
        // The channel can't be closed, since `self` has its sender.
        let _ = self.term.subscribe().changed().await;
    }

    /// Records the newest revision that the source has reported as of `asked_at`.
    pub(crate) fn source_responded(&self, newest: Revision, asked_at: Instant) {
        self.record_source_revision(newest);
        self.lag.lock().source_responded(asked_at);
        self.report_connection();

        if self.lag.lock().is_left_behind() {
            self.left_behind.notify_waiters();
        }
    }

    /// Records that the source has reached a revision.
    pub(crate) fn record_source_revision(&self, revision: Revision) {
        let is_newer = self
            .status
            .send_if_modified(|status| raise(&mut status.source_revision, revision));
        if is_newer {
            self.lag
                .lock()
                .record_source_revision(revision, self.revision(), Instant::now());
            self.metrics.source_revision.set(revision.get());
        }
    }
}

impl SourceStatus for Relay {
    fn term(&self) -> Option<u64> {
        let term = *self.term.borrow();
        (term > 0).then_some(term)
    }

    /// An open watch doesn't prove health: in a chain of relays, the upstream relay keeps it open for a while after
    /// losing its own source. The lag, in contrast, grows at every level of the chain.
    fn is_healthy(&self) -> bool {
        let is_connected = self.status.borrow().is_connected;
        is_connected && self.lag().time < MAX_LAG
    }
}

/// A revision that only grows.
#[derive(Default)]
struct RisingRevision(watch::Sender<Revision>);

impl RisingRevision {
    fn get(&self) -> Revision {
        *self.0.borrow()
    }

    fn raise(&self, revision: Revision) {
        self.0.send_if_modified(|newest| raise(newest, revision));
    }

    async fn wait_for(&self, condition: impl FnMut(&Revision) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(condition).await;
    }
}

/// Raises `newest` to `revision`, and returns whether that changed it.
fn raise(newest: &mut Revision, revision: Revision) -> bool {
    let is_newer = revision > *newest;
    *newest = revision.max(*newest);
    is_newer
}

/// Observes the local store.
struct CopyObserver {
    revision: RisingRevision,
    metrics: RelayMetrics,
}

impl Observer for CopyObserver {
    fn committed(&self, commit: &Commit) {
        self.revision.raise(commit.revision);

        let sizes = commit.records.iter().map(|record| record.logical_bytes());
        self.metrics.copied_bytes.inc_by(sizes.sum());
    }
}
