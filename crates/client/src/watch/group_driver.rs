//! Connects a group with its gRPC stream, and reports failures to the endpoint pool and to observers.

use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::fault::{Fault, Reaction};
use crate::keyspace::revision;
use crate::transport::{ClientEvent, ClientHooks, Core, Counter, LastActivity, PooledConnection};
use crate::watch::resume::{Counters, ServerVersion, StartDistance, WatcherGroup};
use crate::watch::stream::StreamOpened;
use crate::{Error, ErrorKind};

/// A watcher group with its stream.
pub(super) struct GroupDriver {
    pub(super) group: WatcherGroup,
    /// Distance of its watchers from the store's revision.
    pub(super) distance: StartDistance,
    /// The stream, opening or open.
    pub(super) stream: Option<StreamTask>,
    /// Number of streams requested so far. Reports of earlier ones are ignored.
    pub(super) epoch: u64,
    /// Endpoint where the last stream broke.
    pub(super) avoided_endpoint: Option<usize>,
    /// Start of the current interruption; `None` while the watchers are served.
    pub(super) interrupted_since: Option<Instant>,
    /// Number of reads in a row that have timed out.
    pub(super) read_timeouts: u32,
    /// Counters that have been reported.
    reported: Counters,
    /// Sequence number of the authentication token with which the stream was opened.
    pub(super) token: Option<u64>,
    /// The last token that was refused for the whole stream.
    pub(super) refused_token: Option<u64>,
    /// True from the replacement of a refused token until a watcher is created. If the new token is refused too, the
    /// watchers end.
    token_replaced: bool,
}

pub(super) struct StreamTask {
    pub(super) requests: mpsc::UnboundedSender<WatchRequest>,
    pub(super) task: AbortHandle,
    pub(super) activity: LastActivity,
    pub(super) connection: Option<PooledConnection>,
    /// Id of the member that has responded first.
    pub(super) member: Option<u64>,
}

impl GroupDriver {
    pub(super) fn new(group: WatcherGroup, distance: StartDistance) -> GroupDriver {
        GroupDriver {
            group,
            distance,
            stream: None,
            epoch: 0,
            avoided_endpoint: None,
            interrupted_since: None,
            read_timeouts: 0,
            reported: Counters::default(),
            token: None,
            refused_token: None,
            token_replaced: false,
        }
    }

    /// Returns the connection of the open stream.
    pub(super) fn connection(&self) -> Option<&PooledConnection> {
        self.stream.as_ref()?.connection.as_ref()
    }

    /// Returns the endpoint of the open stream.
    pub(super) fn endpoint(&self) -> Option<usize> {
        Some(self.connection()?.index)
    }

    /// Reports an interruption that began at `since`.
    pub(super) fn report_interruption(&mut self, core: &Core, reason: &Error, since: Instant) {
        if self.interrupted_since.is_some() || self.group.is_empty() {
            return;
        }

        self.interrupted_since = Some(since);
        core.observer.emit(|| ClientEvent::WatchInterrupted {
            endpoint: reason.endpoint().cloned(),
            watchers: self.group.len(),
            reason: reason.clone(),
        });
    }

    /// Reports the counters, and the end of an interruption.
    pub(super) fn report_changes(&mut self, core: &Core) {
        let current = self.group.counters;
        let reported = std::mem::replace(&mut self.reported, current);
        count_increases(&core.observer, reported, current);

        // A group can abandon its stream by itself, without going through `GroupDriver::handle_break`.
        if current.breaks > reported.breaks {
            let reason = Error::with(ErrorKind::Unavailable, "the stream was abandoned");
            self.report_interruption(core, &reason, self.group.last_heard);
        }

        self.report_resumption(core);
    }

    /// Reports the end of an interruption, once all watchers are served again.
    fn report_resumption(&mut self, core: &Core) {
        let (Some(connection), Some(since)) = (self.connection(), self.interrupted_since) else {
            return;
        };
        if !self.group.is_serving() || self.group.is_empty() {
            return;
        }

        core.observer.emit(|| ClientEvent::WatchResumed {
            endpoint: connection.endpoint.clone(),
            watchers: self.group.len(),
            gap: since.elapsed(),
        });
        self.interrupted_since = None;
    }

    pub(super) fn tick(&mut self, core: &Core, now: Instant) {
        // Any data counts as a sign of life, since a large message may take long on a slow link.
        if let Some(stream) = &self.stream
            && let Some(last_data) = stream.activity.last()
        {
            self.group.data_received(last_data);
        }

        if core.pool.is_behind_proxy() {
            self.group.served_through_proxy();
        }

        let silent_before = self.group.counters.silent_streams;
        self.group.tick(now);
        let was_silent = self.group.counters.silent_streams > silent_before;

        if was_silent && let Some(connection) = self.connection() {
            // A new connection to the same address may lead to another member.
            core.pool.discard(connection);
        }
    }

    pub(super) fn opened(&mut self, core: &Core, opened: StreamOpened, now: Instant) {
        let endpoint = opened.connection.endpoint.clone();
        self.token = Some(opened.token);
        let Some(stream) = &mut self.stream else {
            return self.start_over(bug!(
                "a stream to {endpoint} was opened that nobody has requested"
            ));
        };

        stream.connection = Some(opened.connection);
        self.group.opened(endpoint, now);

        if core.pool.is_behind_proxy() {
            // The connection works, but the proxy may have given this stream to a member that hangs.
            self.group.limit_first_wait(core.pool.try_timeout());
        }
    }

    /// Tells the pool which member serves the stream. If another member then responds to a check, the pool knows that
    /// there is a proxy.
    pub(super) fn record_member(&self, core: &Core) {
        let member = self.stream.as_ref().and_then(|stream| stream.member);
        if let (Some(connection), Some(member)) = (self.connection(), member) {
            core.pool.record_member(connection, member);
        }
    }

    /// Sends a request on the stream.
    pub(super) fn send(&mut self, request: WatchRequest) {
        let Some(stream) = &self.stream else {
            return self.start_over(bug!("no stream for the request {request:?}"));
        };

        // If the stream has ended, its task reports that.
        stream.requests.send(request).ok();
    }

    /// Ends the stream because of a violated invariant. The watchers resume on a new one.
    pub(super) fn start_over(&mut self, violation: Violation) {
        let now = Instant::now();
        self.close();
        self.group
            .handle_break(Error::internal(violation), now, now);
    }

    /// Records the version of the stream's member, and warns if that version has known watch bugs.
    pub(super) fn version_received(
        &mut self,
        core: &Core,
        version: Option<ServerVersion>,
        now: Instant,
    ) {
        self.group.version(version, now);

        if let Some(version) = version
            && let Some(connection) = self.connection()
            && let Some(flaw) = version.known_watch_bug()
        {
            core.observer
                .warn_of_flaw(&connection.endpoint, &version, flaw);
        }
    }

    pub(super) fn received(&mut self, core: &Core, response: WatchResponse, now: Instant) {
        if response.created && !response.canceled {
            self.token_replaced = false;
            if let Some(connection) = self.connection() {
                core.pool.mark_healthy(connection);
            }
        }

        if let (Some(stream), Some(header)) = (&mut self.stream, response.header) {
            stream.member.get_or_insert(header.member_id);
        }

        // Use the highest revision among the events. The header's revision can be ahead of events that are still to
        // come, and net changes aren't ordered by revision.
        let pairs = response.events.iter().filter_map(|event| event.kv.as_ref());
        if let Some(newest) = pairs.map(|kv| kv.mod_revision).max() {
            core.newest_revision.observe(revision(newest));
        }

        self.group.received(response, now);
    }

    /// Handles the end of a stream that the client did not close.
    pub(super) fn handle_break(&mut self, core: &Core, fault: &Fault, now: Instant) {
        let connection = self.connection().cloned();
        let mut error = Error::from_fault(fault);
        if let Some(connection) = &connection {
            error = error.at(&connection.endpoint);
            self.avoided_endpoint = Some(connection.index);
        }
        self.close();

        if matches!(fault, Fault::TooLarge(_)) {
            self.group.handle_oversized_response(error.clone(), now);
            return self.report_interruption(core, &error, now);
        }
        if !self.prepare_retry(core, fault, connection.as_ref()) {
            return self.group.end_all(&error);
        }

        tracing::debug!(
            error = format_args!("{error:#}"),
            watchers = self.group.len(),
            "watch stream interrupted"
        );
        let last_heard = connection
            .and_then(|connection| connection.last_received())
            .unwrap_or(now);
        self.report_interruption(core, &error, last_heard);
        self.group.handle_break(error, last_heard, now);
    }

    /// Records which token or endpoint the next stream should avoid. Returns false if no new stream can get past the fault.
    fn prepare_retry(
        &mut self,
        core: &Core,
        fault: &Fault,
        connection: Option<&PooledConnection>,
    ) -> bool {
        match fault.reaction() {
            Reaction::Fail => return false,

            // The same token was refused twice: the credentials callback has not supplied a new token yet.
            Reaction::RetryWithNewToken
                if self.token_replaced && self.refused_token == self.token => {}
            Reaction::RetryWithNewToken
                if self.token_replaced || !core.auth.can_replace_token() =>
            {
                return false;
            }
            Reaction::RetryWithNewToken => {
                self.token_replaced = true;
                self.refused_token = self.token;
            }

            Reaction::RetryWhenAuthSettles if !core.auth.can_retry_outdated_auth() => return false,
            Reaction::RetryWhenAuthSettles => self.refused_token = self.token,

            Reaction::RetryElsewhere(Some(problem)) => {
                if let Some(connection) = connection {
                    core.pool.mark_failed(connection, problem);
                }
            }
            Reaction::RetryElsewhere(None) | Reaction::RetryLater => {}
        }
        true
    }

    /// Closes the stream, if there is one.
    pub(super) fn close(&mut self) {
        if let Some(stream) = self.stream.take() {
            stream.task.abort();
        }
    }
}

/// Adds the growth of a group's counters to the metrics of the client.
fn count_increases(observer: &ClientHooks, old: Counters, new: Counters) {
    observer.count(Counter::Resumes, new.resumes - old.resumes);
    observer.count(Counter::StaleEvents, new.stale_events - old.stale_events);
    observer.count(Counter::Overflows, new.overflows - old.overflows);
    observer.count(Counter::Breaks, new.breaks - old.breaks);
    observer.count(
        Counter::TornRevisions,
        new.torn_revisions - old.torn_revisions,
    );
    observer.count(
        Counter::ProgressNotifications,
        new.progress_notifications - old.progress_notifications,
    );
    observer.count(
        Counter::UntrustedNotifications,
        new.untrusted_notifications - old.untrusted_notifications,
    );
    observer.count(
        Counter::SilentStreams,
        new.silent_streams - old.silent_streams,
    );
}
