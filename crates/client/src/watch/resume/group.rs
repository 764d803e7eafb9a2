use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::{bug, harmless_bug};
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::time::Instant;

use crate::epochs::StoreState;
use crate::keyspace::{Migration, revision};
use crate::kv::ReadPoint;
use crate::transport::{Backoff, Purpose, Random, RetryDelays, lengthened, spans};
use crate::watch::buffer::WatchBuffer;
use crate::watch::resume::create::{PendingCreates, WatcherRefusal, ping, refusal};
use crate::watch::resume::progress::{ProgressOptions, ProgressSchedule};
use crate::watch::resume::version::{ServerKind, ServerVersion};
use crate::watch::resume::watcher::{
    CompactionCheck, Creation, Delivery, Detour, Watcher, WatcherId, WatcherPhase,
};
use crate::{Endpoint, Error, ErrorKind, Interruption, Revision};

/// Action requested by the group.
#[derive(Debug)]
pub(crate) enum Action {
    /// Open a stream. Completed by [`WatcherGroup::opened`] or [`WatcherGroup::handle_break`].
    Open,
    /// Drop the stream, or stop opening one.
    Close,
    /// Send this on the stream.
    Send(WatchRequest),
    /// Ask the member of the open stream for its version. Completed by [`WatcherGroup::version`].
    RequestVersion,
    /// Check that the member of the open stream responds to another call within the time limit. If it doesn't, that
    /// counts as a break.
    CheckMember { time_limit: Duration },
    /// Read a key, linearizably. Completed by [`WatcherGroup::handle_read_result`] or
    /// [`WatcherGroup::handle_read_failure`].
    Read {
        /// Number of the read.
        number: u64,
        key: Bytes,
        /// The revision to read, or zero for the newest. The result is the store's newest revision either way.
        at: Revision,
        /// The points that the result must be able to check.
        points: Vec<ReadPoint>,
    },
    /// The server refused this watcher because of its token or user. It has left the group, and after the pause it
    /// needs a stream with a new token.
    Refused {
        id: WatcherId,
        watcher: Box<Watcher>,
        error: Error,
        pause: Duration,
    },
    /// The start of this watcher is far from the current revision. It has left the group and needs a separate one.
    Distant(WatcherId, Box<Watcher>),
    /// This watcher has left the group to begin this detour, or with `None` to end its detour.
    Detour(WatcherId, Box<Watcher>, Option<Detour>),
}

/// Options of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupOptions {
    pub(crate) backoff: Backoff,
    pub(crate) progress: ProgressOptions,
    /// True if a refused token can be replaced.
    pub(crate) can_replace_token: bool,
    /// True if watchers refused because of outdated credentials can be retried.
    pub(crate) can_retry_outdated_auth: bool,
}

/// Counters of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// Streams that broke with watchers on them.
    pub(crate) breaks: u64,
    /// Watchers created again after an interruption.
    pub(crate) resumes: u64,
    /// Dropped events below the cursor.
    pub(crate) stale_events: u64,
    /// Number of times that a buffer was full.
    pub(crate) overflows: u64,
    /// Revisions received in part when the stream broke.
    pub(crate) torn_revisions: u64,
    /// Ignored progress notifications, because the server's version sends unreliable ones.
    pub(crate) untrusted_notifications: u64,
    /// Number of times a watcher ignored a progress notification because it may predate the watcher's creation.
    pub(crate) early_notifications: u64,
    /// Progress notifications that advanced a cursor.
    pub(crate) progress_notifications: u64,
    /// Streams replaced because they were unresponsive.
    pub(crate) silent_streams: u64,
}

/// Watchers that share a stream. The group outlives its streams.
#[derive(Debug)]
pub(crate) struct WatcherGroup {
    options: GroupOptions,
    pub(super) watchers: BTreeMap<WatcherId, Watcher>,
    stream: StreamState,
    retry_delays: RetryDelays,
    random: Random,
    /// The current read, and the watchers that wait for it.
    pending_read: Option<RevisionRead>,
    read_count: u64,
    /// Time at which a failed read is repeated.
    read_again_at: Option<Instant>,
    read_retry_delays: RetryDelays,
    actions: VecDeque<Action>,
    /// Time of the last sign of life on the last stream that broke.
    pub(crate) last_heard: Instant,
    pub(crate) counters: Counters,
    /// The migration that has led to the client's cluster, if any.
    pub(crate) migration: Option<Migration>,
}

/// A linearizable read of the store's revision, which watchers need before they are created.
#[derive(Debug)]
struct RevisionRead {
    number: u64,
    /// The revision that is read, or zero for the newest.
    at: Revision,
    /// Watchers that wait for the read. The key belongs to the range of the first one.
    watchers: Vec<WatcherId>,
}

/// State of the group's stream.
#[derive(Debug)]
enum StreamState {
    /// No watcher needs a stream.
    Idle,
    /// The last stream broke. The next one is requested at this time.
    Waiting {
        until: Instant,
    },
    /// The stream was requested, and is not open yet.
    Opening,
    Open(Box<EstablishedStream>),
}

#[derive(Debug)]
struct EstablishedStream {
    endpoint: Endpoint,
    since: Instant,
    server: ServerKind,
    /// True if checks of the member may reach another one.
    is_behind_proxy: bool,
    /// Version of the member. While it is unknown, requested progress notifications are ignored.
    version: Option<ServerVersion>,
    /// True while the version is being requested.
    version_requested: bool,
    /// Cluster id in the responses; 0 if none had one.
    cluster: u64,
    creates: PendingCreates,
    /// The active watchers, by the id that the server assigned on this stream.
    by_server_id: HashMap<i64, WatcherId>,
    progress: ProgressSchedule,
    /// Highest revision in the member's responses.
    member_revision: Revision,
    /// Highest revision that the watchers knew of at the last periodic progress request. The member must reach it by
    /// the next request.
    expected_revision: Revision,
}

impl EstablishedStream {
    /// Returns whether the server may be an old etcd, which loses the deletes of the compacted revision.
    fn may_lose_deletes(&self) -> bool {
        self.server == ServerKind::Etcd && !self.version.is_some_and(ServerVersion::compacts_safely)
    }
}

/// Whether the client reads the responses of a stream.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum StreamFlow {
    Reading,
    /// The only watcher applies backpressure, and its buffer is full.
    Blocked,
}

/// Watcher id in the response to a refused create request. Some etcd versions, such as 3.5.1, send 0 instead, and then
/// deliver nothing more to the watcher with this id.
const NO_WATCHER: i64 = -1;

/// Watcher id in a progress notification for all watchers of the stream.
const ALL_WATCHERS: i64 = -1;

/// A stream that lasted this long resets the backoff when it breaks.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

impl WatcherGroup {
    pub(crate) fn new(options: GroupOptions, random: Random) -> WatcherGroup {
        WatcherGroup {
            options,
            watchers: BTreeMap::new(),
            stream: StreamState::Idle,
            retry_delays: options.backoff.start(),
            random,
            pending_read: None,
            read_count: 0,
            read_again_at: None,
            read_retry_delays: options.backoff.start(),
            actions: VecDeque::new(),
            last_heard: Instant::now(),
            counters: Counters::default(),
            migration: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.watchers.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Returns the buffer for which the stream must wait and its kind of connection, if its only watcher applies backpressure.
    pub(crate) fn backpressure(&self) -> Option<(&WatchBuffer, Purpose)> {
        self.watchers.values().next()?.backpressure()
    }

    /// Returns whether the only watcher wants the server's messages as they are.
    pub(crate) fn is_raw(&self) -> bool {
        self.watchers.values().next().is_some_and(Watcher::is_raw)
    }

    /// Returns the detour of the only watcher.
    pub(crate) fn detour(&self) -> Option<Detour> {
        self.watchers.values().next()?.detour()
    }

    /// Returns the next action, or `None` if the group is waiting.
    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`tick`](Self::tick) must be called, unless something else happens before.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        let stream_wake_at = match &self.stream {
            StreamState::Idle | StreamState::Opening => None,
            StreamState::Waiting { until } => Some(*until),
            StreamState::Open(stream) => {
                let silence_deadline = stream.creates.due(self.options.progress.timeout);
                Some(silence_deadline.min(stream.progress.wake_at()))
            }
        };
        [stream_wake_at, self.read_again_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles the timers that are due: retries, pings, and progress requests.
    pub(crate) fn tick(&mut self, now: Instant) {
        if self.read_again_at.is_some_and(|at| at <= now) {
            self.read_again_at = None;
            self.advance_watchers(now);
        }

        // While the client isn't reading the stream, silence says nothing about the server. Restart the timeout.
        let flow = self.flow();
        if flow == StreamFlow::Blocked {
            self.data_received(now);
        }

        match &mut self.stream {
            StreamState::Waiting { until } if *until <= now => {
                self.stream = StreamState::Opening;
                self.actions.push_back(Action::Open);
            }
            StreamState::Open(stream)
                if stream.creates.due(self.options.progress.timeout) <= now =>
            {
                self.handle_silence(now)
            }
            StreamState::Open(stream) if stream.progress.wake_at() <= now => {
                self.check_progress(flow, now)
            }
            _ => {}
        }
    }

    /// Handles a stream that has been silent for a timeout: pings it, waits longer, or gives it up.
    fn handle_silence(&mut self, now: Instant) {
        let longest_silence = self.longest_silence();
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };

        let silence = now.duration_since(stream.creates.last_heard);
        if stream.creates.is_empty() {
            stream.creates.sent(None, now);
            self.actions
                .push_back(send(RequestUnion::CreateRequest(ping(stream.cluster))));
        } else if longest_silence.is_some_and(|longest| silence < longest) {
            stream.creates.keep_waiting(now);
        } else {
            // A member that has never responded says nothing about how long responses take.
            if stream.creates.has_responded {
                for watcher in self.watchers.values_mut() {
                    watcher.stalled_streams += 1;
                }
            }
            return self.abandon_stream("the server does not respond on this stream", now);
        }

        // The check ends when the stream would otherwise be given up.
        if longest_silence.is_some() {
            let time_limit = self.options.progress.timeout;
            self.actions.push_back(Action::CheckMember { time_limit });
        }
    }

    /// Returns how long the stream may be silent while its member responds to checks, or `None` if it gets no extra
    /// time.
    fn longest_silence(&self) -> Option<Duration> {
        let StreamState::Open(stream) = &self.stream else {
            return None;
        };
        if !stream.creates.has_responded {
            return None;
        }
        if !stream.is_behind_proxy && self.watchers.values().any(Watcher::needs_fragments) {
            return Some(Duration::MAX);
        }

        // The usual time is one timeout until the ping, and one for its response.
        let usual = 2 * self.options.progress.timeout;
        let stalls = self
            .watchers
            .values()
            .map(|watcher| watcher.stalled_streams);
        let stalls = stalls.max().filter(|stalls| *stalls > 0)?;
        Some(lengthened(usual, stalls))
    }

    pub(crate) fn flow(&self) -> StreamFlow {
        match self.backpressure() {
            Some((buffer, _)) if buffer.is_full() => StreamFlow::Blocked,
            _ => StreamFlow::Reading,
        }
    }

    /// Sends the periodic progress request, or abandons the stream if its member has not caught up since the previous
    /// request.
    fn check_progress(&mut self, flow: StreamFlow, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };

        // A member that merely lags would have caught up by now. This member may have a different history than the
        // member that served the read, and would keep the watchers waiting for ever. The read before the next stream's
        // watchers are created detects whether the store has lost revisions.
        if flow == StreamFlow::Reading && stream.member_revision < stream.expected_revision {
            return self.abandon_stream(
                "the member stays behind a revision that the store had reached",
                now,
            );
        }

        stream.expected_revision = match flow {
            StreamFlow::Reading => {
                let active = self.watchers.values().filter(|watcher| watcher.is_active());
                active.map(Watcher::seen_revision).max().unwrap_or_default()
            }
            StreamFlow::Blocked => Revision::ZERO,
        };

        stream.progress.record_request(now);
        self.send_progress_request();
    }

    /// Records that data arrived on the stream, even if it is only part of a response.
    pub(crate) fn data_received(&mut self, at: Instant) {
        if let StreamState::Open(stream) = &mut self.stream {
            stream.creates.data_received(at);
        }
    }

    /// Replaces a stream that responds, but can't be trusted. All watchers resume at their cursors.
    fn replace_stream(&mut self, kind: ErrorKind, why: &str, now: Instant) {
        self.actions.push_back(Action::Close);
        self.handle_break(Error::with(kind, why), now, now);
    }

    /// Replaces a stream that makes no progress.
    fn abandon_stream(&mut self, why: &str, now: Instant) {
        let last_heard = match &self.stream {
            StreamState::Open(stream) => stream.creates.last_heard,
            _ => now,
        };

        self.counters.silent_streams += 1;
        self.actions.push_back(Action::Close);
        self.handle_break(Error::with(ErrorKind::Unavailable, why), last_heard, now);
    }

    /// Adds a watcher.
    pub(crate) fn add(&mut self, id: WatcherId, watcher: Watcher, now: Instant) {
        self.watchers.insert(id, watcher);
        if matches!(self.stream, StreamState::Idle) {
            self.stream = StreamState::Opening;
            self.actions.push_back(Action::Open);
        }
        self.advance_watchers(now);
    }

    /// Removes the watcher of a dropped watch, and cancels it on the server.
    pub(crate) fn remove(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.cancel_on_server(id, watcher.phase);
            self.close_if_empty();
        }
    }

    /// Ends all watchers with an error.
    pub(crate) fn end_all(&mut self, error: &Error) {
        for (_, watcher) in std::mem::take(&mut self.watchers) {
            spans::failed(&watcher.span, error);
            watcher.buffer.end(Some(error.clone()));
        }
        self.close_if_empty();
    }

    /// Resumes a watcher after the program has made room in its buffer.
    pub(crate) fn drained(&mut self, id: WatcherId, now: Instant) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.unpause();
            self.advance_watchers(now);
        }
    }

    /// Requests a progress notification for the program, if a stream is open.
    pub(crate) fn request_progress(&mut self, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };

        // Servers ignore the request while a stream has no watcher. Notifications are matched to requests by counting,
        // so an ignored request would make later notifications seem to predate the watchers, which would discard them.
        let server_has_watcher = self.watchers.values().any(|watcher| {
            matches!(
                watcher.phase,
                WatcherPhase::Creating | WatcherPhase::Active(_)
            )
        });
        if server_has_watcher {
            stream.progress.record_request(now);
            self.send_progress_request();
        }
    }

    fn send_progress_request(&mut self) {
        self.actions
            .push_back(send(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        // The notification is ignored unless the version is known.
        self.request_version();
    }

    /// Requests the member's version, unless it is known or was requested.
    fn request_version(&mut self) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };
        if stream.version.is_none() && !stream.version_requested {
            stream.version_requested = true;
            self.actions.push_back(Action::RequestVersion);
        }
    }

    /// Starts to use a stream that was opened.
    pub(crate) fn opened(&mut self, endpoint: Endpoint, now: Instant) {
        let progress = ProgressSchedule::new(self.options.progress, now, &mut self.random);
        self.stream = StreamState::Open(Box::new(EstablishedStream {
            endpoint,
            since: now,
            server: ServerKind::Etcd,
            is_behind_proxy: false,
            version: None,
            version_requested: false,
            cluster: 0,
            creates: PendingCreates::new(now),
            by_server_id: HashMap::new(),
            progress,
            member_revision: Revision::ZERO,
            expected_revision: Revision::ZERO,
        }));

        self.request_version();
        self.advance_watchers(now);
    }

    /// Records that Stentor serves the stream. Watchers that were created before have treated it as etcd, so they ask
    /// for fragments only after a response that is too large.
    pub(crate) fn served_by_stentor(&mut self) {
        if let StreamState::Open(stream) = &mut self.stream {
            stream.server = ServerKind::Stentor;
        }
    }

    /// Records that a proxy may pass each call on the stream's connection to another member.
    pub(crate) fn served_through_proxy(&mut self) {
        if let StreamState::Open(stream) = &mut self.stream {
            stream.is_behind_proxy = true;
        }
    }

    /// Shortens the timeout for the first response of a new stream. After repeated timeouts, an occasional stream keeps
    /// the full timeout, so that a server that is merely slow can still be used.
    pub(crate) fn limit_first_wait(&mut self, timeout: Duration) {
        const FULL_TIMEOUT_EVERY: u64 = 8;

        if let StreamState::Open(stream) = &mut self.stream
            && !(self.counters.silent_streams + 1).is_multiple_of(FULL_TIMEOUT_EVERY)
        {
            stream.creates.first_timeout = Some(timeout.min(self.options.progress.timeout));
        }
    }

    /// Sets the member's version. If it could not be determined, it is requested again with the next progress
    /// notification.
    pub(crate) fn version(&mut self, version: Option<ServerVersion>, now: Instant) {
        if let StreamState::Open(stream) = &mut self.stream {
            stream.version = version;
            stream.version_requested = false;
        }
        self.send_creates(now);
    }

    /// Handles a stream that broke or could not be opened. Another one is opened after a pause. `last_heard` is the time
    /// of the server's last sign of life.
    pub(crate) fn handle_break(&mut self, error: Error, last_heard: Instant, now: Instant) {
        // Reset the backoff only if the stream lasted a while: a member that ends each stream at once would cause a
        // busy loop.
        if let StreamState::Open(stream) = &self.stream
            && now.duration_since(stream.since) >= HEALTHY_AFTER
        {
            self.retry_delays.reset();
        }

        self.counters.breaks += 1;
        self.last_heard = last_heard;
        let why = Interruption::Broken {
            error,
            since: last_heard.into_std(),
        };
        self.interrupt_all(&why, last_heard);

        let pause = self.retry_delays.next_delay(&mut self.random);
        self.stream = StreamState::Waiting { until: now + pause };
    }

    /// Handles a stream that broke because a response was too large. If several watchers share the stream, the caller
    /// must [`split`](Self::split) the group, since the error doesn't name the watcher.
    pub(crate) fn handle_oversized_response(&mut self, error: Error, now: Instant) {
        self.handle_break(error.clone(), now, now);

        let (1, Some((&id, watcher))) = (self.len(), self.watchers.first_key_value()) else {
            return;
        };
        if watcher.can_fall_back_on_fragments() {
            let detour = Detour {
                is_paced: true,
                needs_fragments: true,
            };
            self.remove_for_detour(id, Some(detour));
        } else {
            self.end_all(&error);
        }
    }

    /// Removes a watcher that begins or ends a detour. The server doesn't have it any more.
    fn remove_for_detour(&mut self, id: WatcherId, detour: Option<Detour>) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.close_if_empty();
            self.actions
                .push_back(Action::Detour(id, Box::new(watcher), detour));
        }
    }

    /// Sends the only watcher back to an ordinary stream, if it has caught up.
    fn end_detour_if_finished(&mut self, now: Instant) {
        if let Some(mut only) = self.watchers.first_entry()
            && only.get().has_finished_detour()
        {
            only.get_mut().interrupt(&Interruption::Moved, now);
            let id = *only.key();
            self.remove_for_detour(id, None);
        }
    }

    fn interrupt_all(&mut self, why: &Interruption, since: Instant) {
        // A read from before the interruption can't show whether the store was replaced during it.
        self.pending_read = None;
        for watcher in self.watchers.values_mut() {
            let is_torn = watcher.interrupt(why, since);
            self.counters.torn_revisions += u64::from(is_torn);
        }
    }

    /// Removes half of the watchers, for another group. Called while there is no stream.
    pub(crate) fn split(&mut self) -> BTreeMap<WatcherId, Watcher> {
        match self.watchers.keys().nth(self.watchers.len() / 2) {
            Some(&middle) => self.watchers.split_off(&middle),
            None => BTreeMap::new(),
        }
    }

    /// Replaces a working stream, to move it to another endpoint. Returns false if there is no stream.
    pub(crate) fn move_stream(&mut self, now: Instant) -> bool {
        if !matches!(self.stream, StreamState::Open(_)) || self.watchers.is_empty() {
            return false;
        }

        self.interrupt_all(&Interruption::Moved, now);
        self.stream = StreamState::Opening;
        self.actions.extend([Action::Close, Action::Open]);
        true
    }

    /// Returns whether all watchers are served, except those paused by slow programs.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self.stream, StreamState::Open(_))
            && self.watchers.values().all(|watcher| {
                matches!(
                    watcher.phase,
                    WatcherPhase::Active(_) | WatcherPhase::Paused
                )
            })
    }

    /// Handles the result of a linearizable read. The watchers that waited for it are created, moved to another group,
    /// or ended if the store has lost their history.
    pub(crate) fn handle_read_result(&mut self, number: u64, store: &StoreState, now: Instant) {
        let Some(read) = self.pending_read.take_if(|read| read.number == number) else {
            return;
        };
        self.read_retry_delays.reset();

        let cluster = store.header.cluster_id;
        // kine, which has no cluster id, has none of etcd's storage code.
        let may_lose_deletes = cluster != 0
            && matches!(&self.stream, StreamState::Open(stream) if stream.may_lose_deletes());

        for id in read.watchers {
            let Some(watcher) = self.watchers.get_mut(&id) else {
                continue;
            };

            // The cluster comes first, since revisions of different clusters can't be compared.
            let checked = watcher
                .check_cluster(cluster, self.migration)
                .and_then(|()| watcher.accept_store(store));
            match checked {
                Err(error) => self.end_watcher(id, error),
                Ok(()) if watcher.classify_distance(store.revision()) => self.remove_distant(id),
                Ok(()) if may_lose_deletes => watcher.request_compaction_check(),
                Ok(()) => {}
            }
        }

        self.advance_watchers(now);
    }

    /// Removes a watcher that needs a separate stream. The server has not created it yet.
    fn remove_distant(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.actions
                .push_back(Action::Distant(id, Box::new(watcher)));
            self.close_if_empty();
        }
    }

    /// Handles a failed read. A permanent error, such as a denied permission, ends only the first watcher, whose key
    /// was read. The others get a new read.
    pub(crate) fn handle_read_failure(&mut self, number: u64, error: &Error, now: Instant) {
        let Some(read) = self.pending_read.take_if(|read| read.number == number) else {
            return;
        };

        let is_of_past = read.at != Revision::ZERO;
        if is_of_past && error.kind() == ErrorKind::Compacted {
            self.fail_compaction_checks(&read.watchers);
        } else if is_of_past && error.kind() == ErrorKind::FutureRevision {
            // The next stream begins with a read of the newest revision, which shows whose history is lost.
            let why = "the store has lost a revision that it had reached";
            return self.replace_stream(ErrorKind::Unavailable, why, now);
        } else if error.is_recoverable() {
            self.read_again_at = Some(now + self.read_retry_delays.next_delay(&mut self.random));
        } else if let Some(first) = read.watchers.first() {
            self.end_watcher(*first, error.clone());
        }

        for id in read.watchers {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.phase = WatcherPhase::NeedsRead;
            }
        }
        self.advance_watchers(now);
    }

    /// Records that a read at the oldest revision that these watchers had to check was compacted. Those with a later
    /// revision may not be affected, and then only drop the events of one revision.
    fn fail_compaction_checks(&mut self, ids: &[WatcherId]) {
        for id in ids {
            if let Some(watcher) = self.watchers.get_mut(id)
                && watcher.revision_to_check().is_some()
            {
                watcher.compaction_check = CompactionCheck::Failed;
            }
        }
    }

    /// Handles a response.
    pub(crate) fn received(&mut self, response: WatchResponse, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            // No cursor moves, so the next stream delivers these events again.
            harmless_bug!("a response on a stream that is not open");
            return;
        };

        stream.creates.data_received(now);
        let header = response.header.unwrap_or_default();
        stream.cluster = stream.cluster.max(header.cluster_id);
        stream.member_revision = stream.member_revision.max(revision(header.revision));

        // Check for a create response first: a refusal has the same id as `ALL_WATCHERS`, and must take its request out
        // of the queue.
        if response.created {
            return self.handle_create_response(&response, now);
        }

        if response.watch_id == ALL_WATCHERS && response.events.is_empty() && !response.canceled {
            for watcher in self.watchers.values() {
                watcher.forward_raw_response(&response);
            }
            self.handle_stream_progress(header, now);
        } else if let Some(&id) = stream.by_server_id.get(&response.watch_id) {
            // The id is unknown if the server sent the response before it processed the cancellation of the watcher.
            self.handle_watcher_response(id, response, now);
        }
        self.end_detour_if_finished(now);
    }

    /// Handles a response for a single watcher.
    fn handle_watcher_response(&mut self, id: WatcherId, response: WatchResponse, now: Instant) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            // If the watcher still exists, it gets these events from its own group.
            harmless_bug!(
                "the server delivers events to watcher {id}, which is not part of the group"
            );
            return;
        };

        let header = response.header.unwrap_or_default();
        if let Err(error) = watcher.check_cluster(header.cluster_id, self.migration) {
            return self.end_watcher(id, error);
        }
        if response.canceled || response.compact_revision > 0 {
            return self.handle_cancellation(id, &response, now);
        }

        let is_fragment = response.fragment;
        let delivery = if response.gap != i32::from(GapPart::None) {
            watcher.receive_gap(response)
        } else if response.events.is_empty() {
            watcher.forward_raw_response(&response);
            let has_advanced = watcher.apply_progress(header);
            self.counters.progress_notifications += u64::from(has_advanced);
            Delivery::Done
        } else {
            watcher.receive_events(response, &mut self.counters.stale_events)
        };

        match delivery {
            Delivery::Done => {}
            Delivery::Overflow => {
                self.pause(id, now);
                if is_fragment {
                    self.pace(id);
                }
                self.advance_watchers(now);
            }
            Delivery::Invalid(reason) => self.replace_stream(ErrorKind::Protocol, reason, now),
            Delivery::Failed(violation) => self.end_watcher(id, Error::internal(violation)),
        }
    }

    /// Handles a requested progress notification, which is for all watchers of the stream.
    fn handle_stream_progress(&mut self, header: ResponseHeader, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };
        stream.progress.record_notification(now, &mut self.random);

        // Old versions let the notification overtake events (etcd issue 15220), which the cursor would then skip.
        let is_trusted = stream
            .version
            .is_some_and(ServerVersion::sends_progress_in_order);
        self.counters.untrusted_notifications += u64::from(!is_trusted);

        // etcd may send a progress notification after the response to a later create request, and then it doesn't cover
        // that watcher. So find out how recent this notification is: if its revision is higher than the store's was at
        // a watcher's creation, it answers a request that was sent after that creation.
        for watcher in self.watchers.values() {
            if let Some(requests) = watcher.requests_if_created_before(revision(header.revision)) {
                stream.progress.notified_after(requests);
            }
        }

        // Advance the watchers that were certainly created before the notification was requested.
        let mut of_other_cluster = Vec::new();
        for (id, watcher) in &mut self.watchers {
            match watcher.check_cluster(header.cluster_id, self.migration) {
                Err(error) => of_other_cluster.push((*id, error)),
                Ok(()) if !is_trusted => {}
                Ok(()) if watcher.is_covered_by(&stream.progress) => {
                    let has_advanced = watcher.apply_progress(header);
                    self.counters.progress_notifications += u64::from(has_advanced);
                }
                Ok(()) => self.counters.early_notifications += 1,
            }
        }

        for (id, error) in of_other_cluster {
            self.end_watcher(id, error);
        }
    }

    /// Pauses a watcher with a full buffer until there is room.
    fn pause(&mut self, id: WatcherId, now: Instant) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        self.counters.overflows += 1;

        // Save the phase: it holds the server's id, which the cancellation needs, and `interrupt` overwrites it.
        let phase = watcher.phase;
        watcher.interrupt(&Interruption::SlowConsumer, now);
        if !watcher.buffer.pause() {
            // The program made room in the meantime.
            watcher.unpause();
        }

        self.cancel_on_server(id, phase);
    }

    /// Starts a detour for a watcher that was paused in the middle of a response. etcd would otherwise make all of the
    /// rest again, each time that the buffer has room for a little of it.
    fn pace(&mut self, id: WatcherId) {
        if let StreamState::Open(stream) = &self.stream
            && stream.server == ServerKind::Etcd
        {
            let detour = Detour {
                is_paced: true,
                ..self.detour().unwrap_or_default()
            };
            self.remove_for_detour(id, Some(detour));
        }
    }

    /// Handles the cancellation of a watcher by the server.
    fn handle_cancellation(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        if response.compact_revision > 0 {
            // etcd ignores all progress requests of the stream until the client also cancels the compacted watcher.
            self.cancel_on_server(id, WatcherPhase::Active(response.watch_id));
        } else if let StreamState::Open(stream) = &mut self.stream {
            stream.by_server_id.remove(&response.watch_id);
        }
        self.handle_refusal(id, response, now);
    }

    /// Handles a watcher that the server refused or cancelled.
    fn handle_refusal(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        watcher.forward_raw_response(response);

        let (error, pause) = match refusal(response) {
            WatcherRefusal::Final(_) if response.compact_revision > 0 => {
                let first = watcher.first_complete_revision(revision(response.compact_revision));
                return self.end_watcher(id, Error::compacted(first));
            }
            WatcherRefusal::Token(error)
                if self.options.can_replace_token && !watcher.token_replaced =>
            {
                watcher.interrupt(&broken_now(&error, now), now);
                watcher.token_replaced = true;
                (error, Duration::ZERO)
            }
            WatcherRefusal::Outdated(error) if self.options.can_retry_outdated_auth => {
                watcher.interrupt(&broken_now(&error, now), now);
                (error, watcher.next_outdated_auth_delay())
            }
            WatcherRefusal::Final(error)
            | WatcherRefusal::Token(error)
            | WatcherRefusal::Outdated(error) => {
                return self.end_watcher(id, error);
            }
        };

        // A stream keeps the token with which it was opened, so the watcher has to leave the group.
        if let Some(watcher) = self.watchers.remove(&id) {
            self.actions.push_back(Action::Refused {
                id,
                watcher: Box::new(watcher),
                error,
                pause,
            });
            self.close_if_empty();
        }
    }

    /// Ends a watcher, and cancels it on the server.
    fn end_watcher(&mut self, id: WatcherId, error: Error) {
        let Some(watcher) = self.watchers.remove(&id) else {
            return;
        };
        self.cancel_on_server(id, watcher.phase);

        let error = match &self.stream {
            StreamState::Open(stream) if error.endpoint().is_none() => error.at(&stream.endpoint),
            _ => error,
        };
        spans::failed(&watcher.span, &error);
        watcher.buffer.end(Some(error));

        self.close_if_empty();
    }

    /// Cancels a watcher on the server. If its creation is still pending, it is cancelled after the response.
    fn cancel_on_server(&mut self, id: WatcherId, phase: WatcherPhase) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };

        match phase {
            WatcherPhase::Creating => stream.creates.abandon(id),
            WatcherPhase::Active(server_id) => {
                let was_cancelled_before = stream.by_server_id.remove(&server_id).is_none();
                if !was_cancelled_before {
                    self.actions.push_back(cancel(server_id));
                }
            }
            WatcherPhase::NeedsRead
            | WatcherPhase::Reading
            | WatcherPhase::Queued
            | WatcherPhase::Paused => {}
        }
    }

    fn close_if_empty(&mut self) {
        if self.watchers.is_empty() && !matches!(self.stream, StreamState::Idle) {
            self.stream = StreamState::Idle;
            self.pending_read = None;
            self.actions.push_back(Action::Close);
        }
    }

    /// Starts the next steps: a read for the watchers that need one, and creation of the others.
    fn advance_watchers(&mut self, now: Instant) {
        // Don't read before the stream is open. Opening can take as long as an outage, during which the store may be
        // replaced.
        if !matches!(self.stream, StreamState::Open(_)) {
            return;
        }

        if self.pending_read.is_none() && self.read_again_at.is_none() {
            self.start_read();
        }
        self.send_creates(now);
    }

    /// Starts one read of the store's revision for all watchers that need it.
    fn start_read(&mut self) {
        // Watchers that arrive later must wait for the next read. They may know of a newer revision than this read
        // returns, which would look like lost history.
        let mut key = None;
        let mut watchers = Vec::new();
        let mut points = Vec::new();
        let mut revisions_to_check = Vec::new();
        for (id, watcher) in &mut self.watchers {
            if watcher.phase == WatcherPhase::NeedsRead {
                watcher.phase = WatcherPhase::Reading;
                key.get_or_insert_with(|| watcher.readable_key());
                watchers.push(*id);
                points.extend(watcher.point());
                revisions_to_check.extend(watcher.revision_to_check());
            }
        }

        let Some(key) = key else {
            return;
        };
        self.read_count += 1;
        let number = self.read_count;
        let at = revisions_to_check.into_iter().min().unwrap_or_default();
        self.actions.push_back(Action::Read {
            number,
            key,
            at,
            points,
        });
        self.pending_read = Some(RevisionRead {
            number,
            at,
            watchers,
        });
    }

    /// Sends create requests for the queued watchers, up to the limit of requests in flight.
    fn send_creates(&mut self, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };

        let queued = self
            .watchers
            .iter_mut()
            .filter(|(_, watcher)| watcher.phase == WatcherPhase::Queued);
        let mut without_cursor = None;
        for (id, watcher) in queued {
            if stream.creates.is_full() {
                break;
            }
            let Some(mut create) = watcher.create_request(stream.server) else {
                without_cursor = Some(*id);
                break;
            };
            if watcher.compaction_check == CompactionCheck::Failed && stream.may_lose_deletes() {
                // The version may yet show that the server has all events.
                if stream.version_requested {
                    continue;
                }
                create.start_revision -= 1;
            }

            watcher.phase = WatcherPhase::Creating;
            watcher.creation = Creation {
                requests: stream.progress.requests(),
                revision: None,
            };
            stream.creates.sent(Some(*id), now);
            self.actions
                .push_back(send(RequestUnion::CreateRequest(create)));
        }

        if let Some(id) = without_cursor {
            // The server would choose the start, and events before that would be lost.
            let violation = bug!("watcher {id} is to be created without a cursor");
            self.end_watcher(id, Error::internal(violation));
        }
    }

    /// Handles the response to a create request. Responses are matched by order, since a refusal has no id.
    fn handle_create_response(&mut self, response: &WatchResponse, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };
        let Some(requester) = stream.creates.pop_oldest() else {
            return self.replace_stream(
                ErrorKind::Protocol,
                "a response to a create that was never sent",
                now,
            );
        };

        let is_refused = response.canceled || response.compact_revision > 0;
        match requester {
            // The request was a ping, or its watcher has been removed since.
            None if is_refused => {}
            None => self.actions.push_back(cancel(response.watch_id)),
            Some(id) if is_refused => self.handle_refusal(id, response, now),
            // Events of two watchers with the same id can't be distinguished.
            Some(_) if stream.by_server_id.contains_key(&response.watch_id) => {
                return self.replace_stream(
                    ErrorKind::Protocol,
                    "two watchers with the same id",
                    now,
                );
            }
            Some(id) => self.handle_created(id, response, now),
        }

        // A server that names a watcher id in a refusal stops delivering to that watcher (see `NO_WATCHER`), so replace
        // the stream. The refused watcher was removed above, and won't cause the same on the next stream.
        if response.canceled && response.watch_id != NO_WATCHER && !self.watchers.is_empty() {
            return self.replace_stream(
                ErrorKind::Unavailable,
                "the server may have silenced a watcher",
                now,
            );
        }

        self.send_creates(now);
    }

    /// Records that the server has created a watcher.
    fn handle_created(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        let StreamState::Open(stream) = &mut self.stream else {
            return;
        };
        let Some(watcher) = self.watchers.get_mut(&id) else {
            // If the watcher still exists, its own group creates it.
            harmless_bug!("the server has created watcher {id}, which is not part of the group");
            self.actions.push_back(cancel(response.watch_id));
            return;
        };

        stream.by_server_id.insert(response.watch_id, id);
        if let Some(downtime) = watcher.created(response.watch_id, &stream.endpoint, now) {
            self.counters.resumes += 1;
            watcher.buffer.resumed(stream.endpoint.clone(), downtime);
        }

        let header = response.header.unwrap_or_default();
        watcher.creation.revision = Some(revision(header.revision));
        if let Err(error) = watcher.check_cluster(header.cluster_id, self.migration) {
            self.end_watcher(id, error);
        }
    }
}

/// Returns an interruption that starts `now`, because the server has just sent an error.
fn broken_now(error: &Error, now: Instant) -> Interruption {
    Interruption::Broken {
        error: error.clone(),
        since: now.into_std(),
    }
}

fn cancel(watch_id: i64) -> Action {
    send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
}

fn send(request: RequestUnion) -> Action {
    Action::Send(WatchRequest {
        request_union: Some(request),
    })
}
