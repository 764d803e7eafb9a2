use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::bug;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{
    WatchCancelRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::time::Instant;

use crate::keyspace::revision;
use crate::transport::Purpose;
use crate::transport::{Backoff, Pauses, Random, spans};
use crate::watch::buffer::Buffer;
use crate::watch::resume::create::{Creates, Refusal, ping, refusal};
use crate::watch::resume::progress::{Progress, ProgressOptions};
use crate::watch::resume::version::ServerVersion;
use crate::watch::resume::watcher::{Creation, Delivery, Phase, Watcher, WatcherId};
use crate::{Endpoint, Error, ErrorKind, Interruption, Revision};

/// Action requested by the group.
#[derive(Debug)]
pub(crate) enum Action {
    /// Open a stream. Completed by [`WatcherGroup::opened`] or [`WatcherGroup::broke`].
    Open,
    /// Drop the stream, or stop opening one.
    Close,
    /// Send this on the stream.
    Send(WatchRequest),
    /// Ask the member of the open stream for its version. Completed by [`WatcherGroup::version`].
    RequestVersion,
    /// Read a key, linearizably. Completed by [`WatcherGroup::read_done`] or [`WatcherGroup::read_failed`].
    Read {
        /// Number of the read.
        number: u64,
        key: Bytes,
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
}

/// Options of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupOptions {
    pub(crate) backoff: Backoff,
    pub(crate) progress: ProgressOptions,
    /// True if a refused token can be replaced.
    pub(crate) has_credentials: bool,
    /// True if watchers refused because of outdated credentials can be retried.
    pub(crate) can_catch_up: bool,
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
    /// Requested progress notifications that may be older than one of the watchers.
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
    pauses: Pauses,
    random: Random,
    /// The current read, and the watchers that wait for it.
    read: Option<Read>,
    reads: u64,
    /// Time at which a failed read is repeated.
    read_again_at: Option<Instant>,
    read_pauses: Pauses,
    actions: VecDeque<Action>,
    /// Time of the last sign of life on the last stream that broke.
    pub(crate) last_heard: Instant,
    pub(crate) counters: Counters,
}

#[derive(Debug)]
struct Read {
    number: u64,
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
    Open(Box<OpenStream>),
}

#[derive(Debug)]
struct OpenStream {
    endpoint: Endpoint,
    since: Instant,
    /// Version of the member. While it is unknown, requested progress notifications are ignored.
    version: Option<ServerVersion>,
    /// True while the version is being requested.
    version_requested: bool,
    /// Cluster id in the responses; 0 if none had one.
    cluster: u64,
    creates: Creates,
    ids: HashMap<i64, WatcherId>,
    progress: Progress,
    /// Highest revision in the member's responses.
    reached: Revision,
    /// Highest revision that the watchers knew of at the last periodic progress request.
    expected: Revision,
}

/// Watcher id in the response to a refused create request. Some etcd versions, such as 3.5.1, send 0 instead, and then
/// deliver nothing more to the watcher with this id.
const NO_WATCHER: i64 = -1;

/// Minimum lifetime of a stream after which its end counts as a first failure.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

impl WatcherGroup {
    pub(crate) fn new(options: GroupOptions, random: Random) -> WatcherGroup {
        WatcherGroup {
            options,
            watchers: BTreeMap::new(),
            stream: StreamState::Idle,
            pauses: options.backoff.start(),
            random,
            read: None,
            reads: 0,
            read_again_at: None,
            read_pauses: options.backoff.start(),
            actions: VecDeque::new(),
            last_heard: Instant::now(),
            counters: Counters::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.watchers.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Returns the buffer for which the stream must wait and its kind of connection, if its only watcher applies backpressure.
    pub(crate) fn backpressure(&self) -> Option<(&Buffer, Purpose)> {
        self.watchers.values().next()?.backpressure()
    }

    /// Returns the next action, or `None` if the group is waiting.
    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`tick`](Self::tick) must be called, unless something else happens before.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        let stream = match &self.stream {
            StreamState::Idle | StreamState::Opening => None,
            StreamState::Waiting { until } => Some(*until),
            StreamState::Open(open) => Some(
                open.creates
                    .due(self.options.progress.timeout)
                    .min(open.progress.wake_at()),
            ),
        };
        [stream, self.read_again_at].into_iter().flatten().min()
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        if self.read_again_at.is_some_and(|at| at <= now) {
            self.read_again_at = None;
            self.advance(now);
        }
        // A stream that isn't read can't be expected to respond.
        let is_read = !self
            .backpressure()
            .is_some_and(|(buffer, _)| buffer.is_full());
        if !is_read {
            self.data_received(now);
        }
        match &mut self.stream {
            StreamState::Waiting { until } if *until <= now => {
                self.stream = StreamState::Opening;
                self.actions.push_back(Action::Open);
            }
            StreamState::Open(open) if open.creates.due(self.options.progress.timeout) <= now => {
                if !open.creates.is_empty() {
                    return self.abandon_stream("the server does not respond on this stream", now);
                }
                open.creates.sent(None, now);
                self.actions
                    .push_back(send(RequestUnion::CreateRequest(ping(open.cluster))));
            }
            StreamState::Open(open) if open.progress.wake_at() <= now => {
                // A member that merely lags has caught up by now. This one may have another history than the member
                // that was read, and would keep the watchers waiting for ever. The next read shows whether it has.
                if is_read && open.reached < open.expected {
                    return self.abandon_stream(
                        "the member stays behind a revision that the store had reached",
                        now,
                    );
                }
                let served = self
                    .watchers
                    .values()
                    .filter(|watcher| matches!(watcher.phase, Phase::Active(_)));
                open.expected = served
                    .map(Watcher::seen)
                    .max()
                    .filter(|_| is_read)
                    .unwrap_or_default();
                open.progress.asked(now);
                self.send_progress_request();
            }
            _ => {}
        }
    }

    /// Records that data arrived on the stream, even if it is only part of a response.
    pub(crate) fn data_received(&mut self, at: Instant) {
        if let StreamState::Open(open) = &mut self.stream {
            open.creates.data_received(at);
        }
    }

    /// Replaces a stream that responds, but can't be trusted. All watchers resume at their cursors.
    fn replace_stream(&mut self, kind: ErrorKind, why: &str, now: Instant) {
        self.actions.push_back(Action::Close);
        self.broke(Error::with(kind, why), now, now);
    }

    /// Replaces a stream that makes no progress.
    fn abandon_stream(&mut self, why: &str, now: Instant) {
        let last_heard = if let StreamState::Open(open) = &self.stream {
            open.creates.last_heard
        } else {
            now
        };
        self.counters.silent_streams += 1;
        self.actions.push_back(Action::Close);
        self.broke(Error::with(ErrorKind::Unavailable, why), last_heard, now);
    }

    /// Adds a watcher.
    pub(crate) fn add(&mut self, id: WatcherId, watcher: Watcher, now: Instant) {
        self.watchers.insert(id, watcher);
        if matches!(self.stream, StreamState::Idle) {
            self.stream = StreamState::Opening;
            self.actions.push_back(Action::Open);
        }
        self.advance(now);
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
            self.advance(now);
        }
    }

    /// Requests a progress notification for the program, if a stream is open.
    pub(crate) fn request_progress(&mut self, now: Instant) {
        // Servers ignore the request while a stream has no watcher. Each ignored one would later make a response look
        // older than the watchers, which then can't use it.
        let is_served =
            |watcher: &Watcher| matches!(watcher.phase, Phase::Creating | Phase::Active(_));
        if let StreamState::Open(open) = &mut self.stream
            && self.watchers.values().any(is_served)
        {
            open.progress.asked(now);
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
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        if open.version.is_none() && !open.version_requested {
            open.version_requested = true;
            self.actions.push_back(Action::RequestVersion);
        }
    }

    /// Starts to use a stream that was opened.
    pub(crate) fn opened(&mut self, endpoint: Endpoint, now: Instant) {
        let progress = Progress::new(self.options.progress, now, &mut self.random);
        self.stream = StreamState::Open(Box::new(OpenStream {
            endpoint,
            since: now,
            version: None,
            version_requested: false,
            cluster: 0,
            creates: Creates::new(now),
            ids: HashMap::new(),
            progress,
            reached: Revision::ZERO,
            expected: Revision::ZERO,
        }));
        self.request_version();
        self.advance(now);
    }

    /// Gives a new stream less time for its first response. Now and then it has the full time, for a busy server.
    pub(crate) fn limit_first_wait(&mut self, timeout: Duration) {
        const FULL_TIMEOUT_EVERY: u64 = 8;
        if let StreamState::Open(open) = &mut self.stream
            && !(self.counters.silent_streams + 1).is_multiple_of(FULL_TIMEOUT_EVERY)
        {
            open.creates.first_timeout = Some(timeout.min(self.options.progress.timeout));
        }
    }

    /// Sets the member's version. If it could not be determined, it is requested again with the next progress
    /// notification.
    pub(crate) fn version(&mut self, version: Option<ServerVersion>) {
        if let StreamState::Open(open) = &mut self.stream {
            open.version = version;
            open.version_requested = false;
        }
    }

    /// Handles a stream that broke or could not be opened. Another one is opened after a pause. `last_heard` is the time
    /// of the server's last sign of life.
    pub(crate) fn broke(&mut self, error: Error, last_heard: Instant, now: Instant) {
        match &self.stream {
            // Opening alone doesn't reset the pauses: a member that ends each stream at once would cause a busy loop.
            StreamState::Open(open) if now.duration_since(open.since) >= HEALTHY_AFTER => {
                self.pauses.reset()
            }
            _ => {}
        }
        if self.watchers.is_empty() {
            self.stream = StreamState::Idle;
            return;
        }
        self.counters.breaks += 1;
        self.last_heard = last_heard;
        self.interrupt_all(
            &Interruption::Broken {
                error,
                since: last_heard.into_std(),
            },
            last_heard,
        );
        let pause = self.pauses.after_failure(&mut self.random);
        self.stream = StreamState::Waiting { until: now + pause };
    }

    fn interrupt_all(&mut self, why: &Interruption, since: Instant) {
        // A read from before the interruption can't show whether the store was replaced during it.
        self.read = None;
        for watcher in self.watchers.values_mut() {
            self.counters.torn_revisions += u64::from(watcher.interrupt(why, since));
        }
    }

    /// Removes half of the watchers, for another group. Called while there is no stream.
    pub(crate) fn split(&mut self) -> BTreeMap<WatcherId, Watcher> {
        let middle = self.watchers.keys().nth(self.watchers.len() / 2).copied();
        middle
            .map(|id| self.watchers.split_off(&id))
            .unwrap_or_default()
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
            && self
                .watchers
                .values()
                .all(|watcher| matches!(watcher.phase, Phase::Active(_) | Phase::Paused))
    }

    /// Takes the result of a linearizable read, which found the store at `current`.
    pub(crate) fn read_done(&mut self, number: u64, current: Revision, cluster: u64, now: Instant) {
        let Some(read) = self.read.take_if(|read| read.number == number) else {
            return;
        };
        self.read_pauses.reset();
        for id in read.watchers {
            let Some(watcher) = self.watchers.get_mut(&id) else {
                continue;
            };
            // The cluster comes first, since revisions of different clusters can't be compared.
            match watcher
                .check_cluster(cluster)
                .and_then(|()| watcher.store_is_at(current))
            {
                Err(error) => self.end(id, error),
                Ok(()) if watcher.becomes_distant(current) => self.remove_distant(id),
                Ok(()) => {}
            }
        }
        self.advance(now);
    }

    /// Removes a watcher that needs a separate stream. The server has not created it yet.
    fn remove_distant(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.actions
                .push_back(Action::Distant(id, Box::new(watcher)));
            self.close_if_empty();
        }
    }

    /// Handles a failed read. A permanent error only affects the watcher that the key belongs to.
    pub(crate) fn read_failed(&mut self, number: u64, error: &Error, now: Instant) {
        let Some(read) = self.read.take_if(|read| read.number == number) else {
            return;
        };
        if error.is_recoverable() {
            self.read_again_at = Some(now + self.read_pauses.after_failure(&mut self.random));
        } else if let Some(first) = read.watchers.first() {
            self.end(*first, error.clone());
        }
        for id in read.watchers {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.phase = Phase::NeedsRead;
            }
        }
        self.advance(now);
    }

    /// Handles a response.
    pub(crate) fn received(&mut self, response: WatchResponse, now: Instant) {
        let StreamState::Open(open) = &mut self.stream else {
            bug!("a response on a stream that is not open");
            return;
        };
        open.creates.data_received(now);
        let header = response.header.unwrap_or_default();
        let cluster = header.cluster_id;
        let current = revision(header.revision);
        open.cluster = open.cluster.max(cluster);
        open.reached = open.reached.max(current);
        // First, since a refusal has the id -1 too, and must take its request out of the queue.
        if response.created {
            return self.create_response(&response, now);
        }
        // The id -1 stands for all watchers of the stream.
        if response.watch_id == -1 && response.events.is_empty() && !response.canceled {
            self.watchers
                .values()
                .for_each(|watcher| watcher.pass_on(&response));
            return self.progress_notified(current, cluster, now);
        }
        // Ignores responses that were sent before the server processed the cancellation of their watcher.
        let Some(&id) = open.ids.get(&response.watch_id) else {
            return;
        };
        let Some(watcher) = self.watchers.get_mut(&id) else {
            bug!("the server delivers events to watcher {id}, which is not part of the group");
            return;
        };
        if let Err(error) = watcher.check_cluster(cluster) {
            return self.end(id, error);
        }
        if response.canceled || response.compact_revision > 0 {
            return self.cancelled(id, &response, now);
        }
        if response.gap != i32::from(GapPart::None) {
            if let Delivery::Invalid(reason) = watcher.receive_gap(response) {
                self.replace_stream(ErrorKind::Protocol, reason, now);
            }
            return;
        }
        if response.events.is_empty() {
            watcher.pass_on(&response);
            self.counters.progress_notifications += u64::from(watcher.progress(current));
            return;
        }
        // Copy first: the cursor filters the copy, and `receive` moves the cursor.
        let copy = watcher.for_program(&response);
        match watcher.receive(
            response.events,
            response.fragment,
            &mut self.counters.stale_events,
        ) {
            Delivery::Done => copy
                .into_iter()
                .for_each(|copy| watcher.buffer.response(copy)),
            Delivery::Overflow => self.pause(id, now),
            Delivery::Invalid(reason) => self.replace_stream(ErrorKind::Protocol, reason, now),
            Delivery::Failed => self.end(id, Error::internal()),
        }
    }

    /// Handles a requested progress notification, which is for all watchers of the stream.
    fn progress_notified(&mut self, current: Revision, cluster: u64, now: Instant) {
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        open.progress.notified(now, &mut self.random);
        // Old versions let the notification overtake events (etcd issue 15220), which the cursor would then skip.
        let trusted = open
            .version
            .is_some_and(ServerVersion::sends_progress_in_order);
        self.counters.untrusted_notifications += u64::from(!trusted);
        // etcd may send a progress notification after the response to a later create request. It doesn't cover that
        // watcher.
        for asked in self
            .watchers
            .values()
            .filter_map(|watcher| watcher.requests_if_created_before(current))
        {
            open.progress.notified_after(asked);
        }
        let mut replaced = Vec::new();
        for (id, watcher) in &mut self.watchers {
            match watcher.check_cluster(cluster) {
                Ok(()) if !watcher.is_covered_by(&open.progress) => {
                    self.counters.early_notifications += u64::from(trusted)
                }
                Ok(()) if trusted => {
                    self.counters.progress_notifications += u64::from(watcher.progress(current))
                }
                Ok(()) => {}
                Err(error) => replaced.push((*id, error)),
            }
        }
        for (id, error) in replaced {
            self.end(id, error);
        }
    }

    /// Pauses a watcher with a full buffer until there is room.
    fn pause(&mut self, id: WatcherId, now: Instant) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        self.counters.overflows += 1;
        // `interrupt` overwrites the phase, which has the id that the cancellation needs.
        let phase = watcher.phase;
        watcher.interrupt(&Interruption::SlowConsumer, now);
        if !watcher.buffer.pause() {
            // The program made room in the meantime.
            watcher.unpause();
        }
        self.cancel_on_server(id, phase);
        self.advance(now);
    }

    /// Handles the cancellation of a watcher by the server.
    fn cancelled(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        if response.compact_revision > 0 {
            // etcd ignores all progress requests of the stream until the client cancels it too.
            self.cancel_on_server(id, Phase::Active(response.watch_id));
        } else if let StreamState::Open(open) = &mut self.stream {
            open.ids.remove(&response.watch_id);
        }
        self.refused(id, response, now);
    }

    /// Handles a watcher that the server refused or cancelled.
    fn refused(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        if let Some(watcher) = self.watchers.get(&id) {
            watcher.pass_on(response);
        }
        let (error, outdated) = match refusal(response) {
            Refusal::Final(error) => return self.end(id, error),
            Refusal::Token(error) => (error, false),
            Refusal::Outdated(error) => (error, true),
        };
        let may_be_mended = |watcher: &mut Watcher| match outdated {
            true => self.options.can_catch_up,
            false => self.options.has_credentials && !watcher.refreshed,
        };
        if !self.watchers.get_mut(&id).is_some_and(may_be_mended) {
            return self.end(id, error);
        }
        if let Some(mut watcher) = self.watchers.remove(&id) {
            watcher.interrupt(
                &Interruption::Broken {
                    error: error.clone(),
                    since: now.into_std(),
                },
                now,
            );
            let pause = if outdated {
                watcher.outdated()
            } else {
                Duration::ZERO
            };
            watcher.refreshed = !outdated;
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
    fn end(&mut self, id: WatcherId, error: Error) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.cancel_on_server(id, watcher.phase);
            let error = match &self.stream {
                StreamState::Open(open) if error.endpoint().is_none() => error.at(&open.endpoint),
                _ => error,
            };
            spans::failed(&watcher.span, &error);
            watcher.buffer.end(Some(error));
            self.close_if_empty();
        }
    }

    /// Cancels a watcher on the server. If its creation is still pending, it is cancelled after the response.
    fn cancel_on_server(&mut self, id: WatcherId, phase: Phase) {
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        if phase == Phase::Creating {
            open.creates.abandon(id);
        }
        if let Phase::Active(server_id) = phase {
            // If the id is missing, the watcher was cancelled before.
            if open.ids.remove(&server_id).is_some() {
                self.actions.push_back(cancel(server_id));
            }
        }
    }

    fn close_if_empty(&mut self) {
        if self.watchers.is_empty() && !matches!(self.stream, StreamState::Idle) {
            self.stream = StreamState::Idle;
            self.read = None;
            self.actions.push_back(Action::Close);
        }
    }

    /// Starts the next steps: a read for the watchers that need one, and creation of the others.
    fn advance(&mut self, now: Instant) {
        // The read waits for the stream. Opening can take as long as an outage, in which the store may be replaced.
        if !matches!(self.stream, StreamState::Open(_)) {
            return;
        }
        if self.read.is_none() && self.read_again_at.is_none() {
            self.start_read();
        }
        self.send_creates(now);
    }

    fn start_read(&mut self) {
        // Watchers that arrive later wait for the next read. They may know of a newer revision than this one returns,
        // which would look like lost history.
        let mut key = None;
        let mut watchers = Vec::new();
        for (id, watcher) in &mut self.watchers {
            if watcher.phase == Phase::NeedsRead {
                watcher.phase = Phase::Reading;
                key.get_or_insert_with(|| watcher.readable_key());
                watchers.push(*id);
            }
        }
        if let Some(key) = key {
            self.reads += 1;
            self.actions.push_back(Action::Read {
                number: self.reads,
                key,
            });
            self.read = Some(Read {
                number: self.reads,
                watchers,
            });
        }
    }

    fn send_creates(&mut self, now: Instant) {
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        let queued = self
            .watchers
            .iter_mut()
            .filter(|(_, watcher)| watcher.phase == Phase::Queued);
        let mut without_cursor = None;
        for (id, watcher) in queued {
            if open.creates.is_full() {
                break;
            }
            let Some(create) = watcher.create_request() else {
                without_cursor = Some(*id);
                break;
            };
            watcher.phase = Phase::Creating;
            watcher.creation = Creation {
                requests: open.progress.requests(),
                revision: None,
            };
            open.creates.sent(Some(*id), now);
            self.actions
                .push_back(send(RequestUnion::CreateRequest(create)));
        }
        if let Some(id) = without_cursor {
            // The server would choose the start, and events before that would be lost.
            bug!("watcher {id} is to be created without a cursor");
            self.end(id, Error::internal());
        }
    }

    /// Handles the response to a create request. Responses are matched by order, since a refusal has no id.
    fn create_response(&mut self, response: &WatchResponse, now: Instant) {
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        let Some(slot) = open.creates.acknowledged() else {
            return self.replace_stream(
                ErrorKind::Protocol,
                "a response to a create that was never sent",
                now,
            );
        };
        let refused = response.canceled || response.compact_revision > 0;
        match slot {
            None if refused => {}
            None => self.actions.push_back(cancel(response.watch_id)),
            Some(id) if refused => self.refused(id, response, now),
            Some(id) => {
                if open.ids.contains_key(&response.watch_id) {
                    // Events of two watchers with the same id can't be distinguished.
                    return self.replace_stream(
                        ErrorKind::Protocol,
                        "two watchers with the same id",
                        now,
                    );
                }
                self.created(id, response, now);
            }
        }
        // See `NO_WATCHER`. The refusal was handled first, so that the next stream doesn't repeat it.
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
    fn created(&mut self, id: WatcherId, response: &WatchResponse, now: Instant) {
        let StreamState::Open(open) = &mut self.stream else {
            return;
        };
        let Some(watcher) = self.watchers.get_mut(&id) else {
            bug!("the server has created watcher {id}, which is not part of the group");
            self.actions.push_back(cancel(response.watch_id));
            return;
        };
        open.ids.insert(response.watch_id, id);
        if let Some(gap) = watcher.created(response.watch_id, &open.endpoint, now) {
            self.counters.resumes += 1;
            watcher.buffer.resumed(open.endpoint.clone(), gap);
        }
        let header = response.header.unwrap_or_default();
        watcher.creation.revision = Some(revision(header.revision));
        if let Err(error) = watcher.check_cluster(header.cluster_id) {
            self.end(id, error);
        }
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
