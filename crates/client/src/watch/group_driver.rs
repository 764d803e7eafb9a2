//! Connects a group with its gRPC stream, and reports failures to the endpoint pool and to observers.

use stentor_proto::bug;
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::fault::{Fault, Reaction};
use crate::keyspace::revision;
use crate::transport::{Activity, ClientEvent, Connection, Core, Counter};
use crate::watch::resume::{Counters, Distance, WatcherGroup};
use crate::watch::stream::Opened;
use crate::{Error, ErrorKind};

/// A watcher group with its stream.
pub(super) struct GroupDriver {
    pub(super) group: WatcherGroup,
    /// Distance of its watchers from the store's revision.
    pub(super) distance: Distance,
    /// The stream, opening or open.
    pub(super) stream: Option<StreamTask>,
    /// Number of streams requested so far. Reports of earlier ones are ignored.
    pub(super) epoch: u64,
    /// Endpoint where the last stream broke.
    pub(super) avoid: Option<usize>,
    /// Start of the current interruption; `None` while the watchers are served.
    pub(super) interrupted: Option<Instant>,
    /// Counters that have been reported.
    reported: Counters,
    /// Number of the token with which the stream was opened.
    pub(super) token: Option<u64>,
    /// The last token that was refused for the whole stream.
    pub(super) refused: Option<u64>,
    /// True after a token was refused, until a watcher is created: one refusal per stream is enough.
    refreshed: bool,
}

pub(super) struct StreamTask {
    pub(super) requests: mpsc::UnboundedSender<WatchRequest>,
    pub(super) task: AbortHandle,
    pub(super) activity: Activity,
    pub(super) connection: Option<Connection>,
}

impl GroupDriver {
    pub(super) fn new(group: WatcherGroup, distance: Distance) -> GroupDriver {
        GroupDriver {
            group,
            distance,
            stream: None,
            epoch: 0,
            avoid: None,
            interrupted: None,
            reported: Counters::default(),
            token: None,
            refused: None,
            refreshed: false,
        }
    }

    /// Returns the connection of the open stream.
    pub(super) fn connection(&self) -> Option<&Connection> {
        self.stream.as_ref()?.connection.as_ref()
    }

    /// Returns the endpoint of the open stream.
    pub(super) fn endpoint(&self) -> Option<usize> {
        Some(self.connection()?.index)
    }

    /// Reports an interruption that began at `since`.
    pub(super) fn report_interruption(&mut self, core: &Core, reason: &Error, since: Instant) {
        if self.interrupted.is_none() && !self.group.is_empty() {
            self.interrupted = Some(since);
            let endpoint = reason.endpoint().cloned();
            let watchers = self.group.len();
            let reason = reason.clone();
            core.observer.emit(|| ClientEvent::WatchInterrupted {
                endpoint,
                watchers,
                reason,
            });
        }
    }

    /// Reports the counters, and the end of an interruption.
    pub(super) fn report_changes(&mut self, core: &Core) {
        let now = self.group.counters;
        let reported = std::mem::replace(&mut self.reported, now);
        let counted = [
            (Counter::Resumes, now.resumes - reported.resumes),
            (
                Counter::StaleEvents,
                now.stale_events - reported.stale_events,
            ),
            (Counter::Overflows, now.overflows - reported.overflows),
            (Counter::Breaks, now.breaks - reported.breaks),
            (
                Counter::TornRevisions,
                now.torn_revisions - reported.torn_revisions,
            ),
            (
                Counter::ProgressNotifications,
                now.progress_notifications - reported.progress_notifications,
            ),
            (
                Counter::UntrustedNotifications,
                now.untrusted_notifications - reported.untrusted_notifications,
            ),
            (
                Counter::SilentStreams,
                now.silent_streams - reported.silent_streams,
            ),
        ];
        for (counter, by) in counted {
            core.observer.count(counter, by);
        }
        if now.breaks > reported.breaks {
            let reason = Error::with(ErrorKind::Unavailable, "the stream was abandoned");
            self.report_interruption(core, &reason, self.group.last_heard);
        }
        let Some(connection) = self
            .stream
            .as_ref()
            .and_then(|stream| stream.connection.as_ref())
        else {
            return;
        };
        if let Some(since) = self
            .interrupted
            .take_if(|_| self.group.is_serving() && !self.group.is_empty())
        {
            let endpoint = connection.endpoint.clone();
            let watchers = self.group.len();
            let gap = since.elapsed();
            core.observer.emit(|| ClientEvent::WatchResumed {
                endpoint,
                watchers,
                gap,
            });
        }
    }

    pub(super) fn tick(&mut self, core: &Core, now: Instant) {
        // A large message may take long on a slow link.
        if let Some(last) = self
            .stream
            .as_ref()
            .and_then(|stream| stream.activity.last())
        {
            self.group.data_received(last);
        }
        let abandoned = self.group.counters.silent_streams;
        self.group.tick(now);
        if let Some(connection) = self
            .connection()
            .filter(|_| self.group.counters.silent_streams > abandoned)
        {
            // A new connection to the same address may lead to another member.
            core.pool.discard(connection);
        }
    }

    pub(super) fn opened(&mut self, core: &Core, opened: Opened, now: Instant) {
        let endpoint = opened.connection.endpoint.clone();
        self.token = Some(opened.token);
        let Some(stream) = &mut self.stream else {
            bug!("a stream to {endpoint} was opened that nobody has requested");
            return;
        };
        stream.connection = Some(opened.connection);
        self.group.opened(endpoint, now);
        if core.pool.is_behind_proxy() {
            // The connection works, but the proxy may have given this stream to a member that hangs.
            self.group.limit_first_wait(core.pool.try_timeout());
        }
    }

    pub(super) fn received(&mut self, core: &Core, response: WatchResponse, now: Instant) {
        if response.created && !response.canceled {
            self.refreshed = false;
            if let Some(connection) = self.connection() {
                core.pool.succeeded(connection);
            }
        }
        // The revision in the header can be ahead of events that follow. Net changes come in any order.
        let pairs = response.events.iter().filter_map(|event| event.kv.as_ref());
        if let Some(newest) = pairs.map(|kv| kv.mod_revision).max() {
            core.newest_revision.observe(revision(newest));
        }
        self.group.received(response, now);
    }

    /// Handles the end of a stream that the client did not close.
    pub(super) fn broke(&mut self, core: &Core, fault: &Fault, now: Instant) {
        let connection = self.connection().cloned();
        let mut error = Error::from_fault(fault);
        if let Some(connection) = &connection {
            error = error.at(&connection.endpoint);
            self.avoid = Some(connection.index);
        }
        self.close();
        match fault.reaction() {
            // Only one of the watchers is affected; see `Hub::split_group`.
            Reaction::Fail if matches!(fault, Fault::TooLarge(_)) && self.group.len() > 1 => {}
            Reaction::Fail => return self.group.end_all(&error),
            // The program's source has no other token yet.
            Reaction::RetryWithNewToken if self.refreshed && self.refused == self.token => {}
            Reaction::RetryWithNewToken if self.refreshed || !core.auth.has_credentials() => {
                return self.group.end_all(&error);
            }
            Reaction::RetryWithNewToken => {
                self.refreshed = true;
                self.refused = self.token;
            }
            Reaction::RetryWhenAuthSettles if !core.auth.can_catch_up() => {
                return self.group.end_all(&error);
            }
            Reaction::RetryWhenAuthSettles => self.refused = self.token,
            Reaction::RetryElsewhere(Some(problem)) => {
                if let Some(connection) = &connection {
                    core.pool.failed(connection, problem);
                }
            }
            Reaction::RetryElsewhere(None) | Reaction::RetryLater => {}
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
        self.group.broke(error, last_heard, now);
    }

    /// Closes the stream, if there is one.
    pub(super) fn close(&mut self) {
        if let Some(stream) = self.stream.take() {
            stream.task.abort();
        }
    }
}
