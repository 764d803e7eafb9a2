//! Watch streams on the current thread. Each response is checked and discarded.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use h2::SendStream;
use h2::client::ResponseFuture;
use prost::Message;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::TIMEOUT;
use super::connection::{Body, Call, Connection, Endpoint, Protocol, framed};
use super::keys::{Keys, after_prefix};
use super::latency::{Latency, now};
use super::scan::{Frames, LastEvents, ScannedResponse};

/// Size in bytes of the pieces in which create requests are sent.
const PIECE_BYTES: usize = 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A progress request without a response for this time counts as lost.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn watch_key(key: Bytes) -> WatchCreateRequest {
    WatchCreateRequest {
        key,
        ..Default::default()
    }
}

pub(crate) fn watch_prefix(prefix: Bytes) -> WatchCreateRequest {
    WatchCreateRequest {
        range_end: after_prefix(&prefix),
        ..watch_key(prefix)
    }
}

/// Watches all of `keys` from a revision on; 0 is now.
pub(crate) fn watch_all(keys: &Keys, start_revision: i64) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = keys.all();
    WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..Default::default()
    }
}

/// Kinds of watchers that each watch something else.
#[derive(Clone, Copy)]
pub(crate) enum Distinct {
    Keys,
    /// Alternately a prefix, and two adjacent prefixes: a range that is not a prefix.
    Ranges,
}

impl Distinct {
    pub(crate) fn watch(self, keys: &Keys, index: u64) -> WatchCreateRequest {
        let key = keys.get(index);
        match self {
            Distinct::Keys => watch_key(key),
            Distinct::Ranges if index.is_multiple_of(2) => watch_prefix(key),
            Distinct::Ranges => WatchCreateRequest {
                range_end: after_prefix(&after_prefix(&key)),
                ..watch_key(key)
            },
        }
    }
}

/// Counts of events.
#[derive(Clone, Copy, Default)]
pub(crate) struct EventCounts {
    pub(crate) expected: u64,
    pub(crate) received: u64,
    /// Events whose revision is not above the previous event or progress notification of their watcher.
    pub(crate) disordered: u64,
}

impl EventCounts {
    pub(crate) fn add(&mut self, other: EventCounts) {
        self.expected += other.expected;
        self.received += other.received;
        self.disordered += other.disordered;
    }
}

/// Observations of a set of streams.
#[derive(Default)]
pub(crate) struct WatchObservations {
    created: u64,
    last: LastEvents,
    /// Watchers that the server has cancelled. Each also fails its stream, unless `allows_compacted` is set.
    pub(crate) canceled: u64,
    allows_compacted: bool,
    pub(crate) events: EventCounts,
    /// Events that included the previous key-value pair.
    pub(crate) with_prev: u64,
    /// Whether `latency` is measured.
    timed: bool,
    /// Time from the start of a put to the arrival of its event.
    pub(crate) latency: Latency,
    /// Time from a progress request to its response.
    pub(crate) progress: Latency,
    /// Arrival time of the last event ([`now`]).
    pub(crate) last_event: u64,
    /// The first stream that broke, or whose server violated the protocol.
    failure: Option<anyhow::Error>,
}

/// A set of watch streams that are counted together. Dropping it closes them.
pub(crate) struct WatchStreams {
    seen: Rc<RefCell<WatchObservations>>,
    streams: Vec<CheckedStream>,
    connections: Vec<Connection>,
}

struct CheckedStream {
    sender: SendStream<Bytes>,
    state: Rc<StreamState>,
    reader: JoinHandle<()>,
}

/// What a stream shares with the task that reads it.
#[derive(Default)]
struct StreamState {
    /// Last revision of each watcher, in the order of their ids.
    watchers: RefCell<Vec<i64>>,
    /// Ids of the cancelled watchers. etcd may cancel one several times.
    canceled: RefCell<BTreeSet<i64>>,
    /// Id of the first watcher. kine numbers the watchers of all its streams together.
    first_id: Cell<i64>,
    /// Send times of pending progress requests.
    progress_requests: RefCell<Vec<u64>>,
    /// Maximum events per second to read.
    pace: Cell<Option<f64>>,
    paused: Cell<bool>,
    resumed: Notify,
}

impl CheckedStream {
    /// Opens a stream without watchers, and spawns the task that reads it.
    async fn open(
        connection: &Connection,
        seen: Rc<RefCell<WatchObservations>>,
    ) -> Result<CheckedStream> {
        let (response, sender) = connection.method("Watch/Watch")?.open().await?;
        let state = Rc::new(StreamState::default());

        let reader_state = Rc::clone(&state);
        let reader = tokio::task::spawn_local(async move {
            if let Err(error) = reader_state.read(response, &seen).await {
                seen.borrow_mut().failure.get_or_insert(error);
            }
        });

        Ok(CheckedStream {
            sender,
            state,
            reader,
        })
    }

    /// Returns the highest revision that any of its watchers has reached.
    fn position(&self) -> i64 {
        let revisions = self.state.watchers.borrow();
        revisions.iter().copied().max().unwrap_or(0)
    }
}

impl Drop for CheckedStream {
    fn drop(&mut self) {
        self.reader.abort();
        self.sender.send_reset(h2::Reason::CANCEL);
    }
}

impl WatchStreams {
    /// Opens connections, spread over the endpoints, and streams without watchers, spread over the connections.
    pub(crate) async fn open(
        endpoints: &[Endpoint],
        connections: usize,
        streams: usize,
    ) -> Result<WatchStreams> {
        // The buffers of a whole fleet would take gigabytes.
        let protocol = if connections <= 100 {
            Protocol::GrpcBuffered
        } else {
            Protocol::Grpc
        };
        WatchStreams::open_with(endpoints, connections, streams, protocol).await
    }

    pub(crate) async fn open_with(
        endpoints: &[Endpoint],
        connections: usize,
        streams: usize,
        protocol: Protocol,
    ) -> Result<WatchStreams> {
        let connections = Connection::open_many(endpoints, connections, protocol).await?;
        let mut set = WatchStreams {
            seen: Rc::default(),
            streams: Vec::new(),
            connections,
        };
        set.add(streams).await?;
        Ok(set)
    }

    /// Opens connections with one stream each, a few at a time. Thousands of handshakes at once could time out.
    pub(crate) async fn open_gradually(
        endpoints: &[Endpoint],
        count: usize,
    ) -> Result<WatchStreams> {
        const TOGETHER: usize = 100;

        let mut set = WatchStreams::open(endpoints, 0, 0).await?;
        while set.streams.len() < count {
            let more = TOGETHER.min(count - set.streams.len());
            let connections = Connection::open_many(endpoints, more, Protocol::Grpc).await?;
            set.connections.extend(connections);
            set.add(more).await?;
        }
        Ok(set)
    }

    /// Opens more streams.
    pub(crate) async fn add(&mut self, count: usize) -> Result<()> {
        let connections = self.connections.iter().cycle().skip(self.streams.len());
        for connection in connections.take(count) {
            let stream = CheckedStream::open(connection, Rc::clone(&self.seen)).await?;
            self.streams.push(stream);
        }
        Ok(())
    }

    /// Creates watchers, spread over the streams, and waits for their confirmation.
    pub(crate) async fn create(
        &mut self,
        count: usize,
        watch: impl Fn(u64) -> WatchCreateRequest,
    ) -> Result<()> {
        let streams = self.streams.len();
        let wanted = self.seen().created + count as u64;

        let mut numbers = 0..;
        for (index, stream) in self.streams.iter_mut().enumerate() {
            let share = count / streams + usize::from(index < count % streams);
            let mut bytes = BytesMut::new();
            for number in numbers.by_ref().take(share) {
                bytes.extend_from_slice(&request(RequestUnion::CreateRequest(watch(number))));
                if bytes.len() > PIECE_BYTES {
                    send(&mut stream.sender, bytes.split().freeze()).await?;
                }
            }
            send(&mut stream.sender, bytes.freeze()).await?;
        }

        self.wait("watchers", wanted, |seen| seen.created).await
    }

    /// Creates watchers that each get one event, or are cancelled as compacted. Returns how many get their event.
    pub(crate) async fn count_resumed(
        mut self,
        count: u64,
        watch: impl Fn(u64) -> WatchCreateRequest,
    ) -> Result<u64> {
        self.seen.borrow_mut().allows_compacted = true;
        self.create(count as usize, watch).await?;
        self.wait("events or cancellations", count, |seen| {
            seen.events.received + seen.canceled
        })
        .await?;
        Ok(count - self.seen().canceled)
    }

    /// Expects this number of further events, and waits until they have arrived.
    pub(crate) async fn expect(&self, events: u64) -> Result<()> {
        let expected = self.seen().events.expected + events;
        self.seen.borrow_mut().events.expected = expected;
        self.wait("events", expected, |seen| seen.events.received)
            .await
    }

    /// Waits until a count reaches `wanted`. Fails if a stream has failed, or the count stalls.
    async fn wait(
        &self,
        what: &str,
        wanted: u64,
        count: fn(&WatchObservations) -> u64,
    ) -> Result<()> {
        let mut last = 0;
        let mut since = Instant::now();

        loop {
            let count = count(&self.seen());
            if let Some(failure) = &self.seen().failure {
                bail!("{failure:#} (after {count} of {wanted} {what})");
            }
            if count >= wanted {
                return Ok(());
            }

            if count > last {
                last = count;
                since = Instant::now();
            }
            ensure!(
                since.elapsed() < TIMEOUT,
                "received only {count} of {wanted} {what}, and none for {TIMEOUT:?}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a progress request on stream `index` modulo the number of streams.
    pub(crate) fn request_progress(&mut self, index: usize) -> Result<()> {
        let index = index % self.streams.len();
        let stream = &mut self.streams[index];
        if stream.reader.is_finished() {
            return Ok(());
        }
        stream.state.progress_requests.borrow_mut().push(now());
        Ok(stream.sender.send_data(
            request(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            false,
        )?)
    }

    /// Waits some seconds for the responses to all progress requests. Returns the number of missing ones.
    pub(crate) async fn lost_progress_requests(&self) -> u64 {
        let start = Instant::now();
        while self.pending_progress_requests() > 0 && start.elapsed() < PROGRESS_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
        self.pending_progress_requests()
    }

    fn pending_progress_requests(&self) -> u64 {
        self.streams
            .iter()
            .map(|stream| stream.state.progress_requests.borrow().len() as u64)
            .sum()
    }

    /// Stops or resumes reading on every stream.
    pub(crate) fn pause(&self, paused: bool) {
        for stream in &self.streams {
            stream.state.paused.set(paused);
            stream.state.resumed.notify_one();
        }
    }

    /// Limits how many events each stream reads per second. The server has to keep the rest.
    pub(crate) fn pace(&self, events_per_second: Option<f64>) {
        for stream in &self.streams {
            stream.state.pace.set(events_per_second);
        }
    }

    /// Measures the latency of events from now on, and forgets that of earlier ones.
    pub(crate) fn time_events(&self) {
        let mut seen = self.seen.borrow_mut();
        seen.timed = true;
        seen.latency = Latency::default();
    }

    /// Returns the highest revision that every stream has reached.
    pub(crate) fn position(&self) -> i64 {
        self.streams
            .iter()
            .map(CheckedStream::position)
            .min()
            .unwrap_or(0)
    }

    /// Prepares calls of a method on the first connection.
    pub(crate) fn call(&self, method: &str) -> Result<Call> {
        self.connections
            .first()
            .context("no connection")?
            .method(method)
    }

    /// Returns the observations so far. They must be dropped before the next `await`.
    pub(crate) fn seen(&self) -> Ref<'_, WatchObservations> {
        self.seen.borrow()
    }
}

fn request(request: RequestUnion) -> Bytes {
    framed(&WatchRequest {
        request_union: Some(request),
    })
}

/// Sends bytes as fast as flow control permits.
async fn send(stream: &mut SendStream<Bytes>, mut bytes: Bytes) -> Result<()> {
    while !bytes.is_empty() {
        stream.reserve_capacity(bytes.len());
        let capacity = poll_fn(|cx| stream.poll_capacity(cx))
            .await
            .context("the stream has ended")??;
        stream.send_data(bytes.split_to(capacity.min(bytes.len())), false)?;
    }
    Ok(())
}

impl StreamState {
    /// Reads the stream until it fails.
    async fn read(
        &self,
        response: ResponseFuture,
        seen: &RefCell<WatchObservations>,
    ) -> Result<()> {
        let mut body = Body::accept(response).await?;
        let mut frames = Frames::default();
        let start = Instant::now();
        let mut events = 0;

        loop {
            while self.paused.get() {
                self.resumed.notified().await;
            }
            while let Some(pace) = self.pace.get()
                && events as f64 > start.elapsed().as_secs_f64() * pace
            {
                sleep(POLL_INTERVAL).await;
            }

            let bytes = body.next().await?.context("a watch stream ended")?;
            let now = now();

            let mut seen = seen.borrow_mut();
            let before = seen.events.received;
            frames.push(&bytes, |message| self.check(message, now, &mut seen))?;
            events += seen.events.received - before;
        }
    }

    /// Checks and counts a response that has arrived at time `now`.
    fn check(&self, message: &[u8], now: u64, seen: &mut WatchObservations) -> Result<()> {
        let response = ScannedResponse::read(message)?;

        if response.canceled {
            self.check_canceled(response.watch_id, message, seen)
        } else if response.created {
            self.check_created(response.watch_id, seen)
        } else if response.watch_id == -1 && !response.has_events() {
            self.record_progress(response.revision, now, seen);
            Ok(())
        } else {
            self.check_events(response, now, seen)
        }
    }

    /// Counts a cancelled watcher. Fails unless its history is compacted and the row allows that.
    fn check_canceled(&self, id: i64, message: &[u8], seen: &mut WatchObservations) -> Result<()> {
        if self.canceled.borrow_mut().insert(id) {
            seen.canceled += 1;
        }

        let response = WatchResponse::decode(message)?;
        ensure!(
            seen.allows_compacted && response.compact_revision > 0,
            "a watcher was cancelled: {response:?}"
        );
        Ok(())
    }

    /// Adds a watcher, which must have the next id.
    fn check_created(&self, id: i64, seen: &mut WatchObservations) -> Result<()> {
        let mut watchers = self.watchers.borrow_mut();
        if watchers.is_empty() {
            self.first_id.set(id);
        }
        ensure!(
            self.index_of(id) == Some(watchers.len()),
            "a new watcher has id {id}, after {} others",
            watchers.len()
        );

        watchers.push(0);
        seen.created += 1;
        Ok(())
    }

    /// Returns the index in `watchers` that belongs to an id.
    fn index_of(&self, id: i64) -> Option<usize> {
        usize::try_from(id - self.first_id.get()).ok()
    }

    /// Handles a progress notification for the whole stream, which completes all pending progress requests.
    fn record_progress(&self, revision: i64, now: u64, seen: &mut WatchObservations) {
        for sent in self.progress_requests.borrow_mut().drain(..) {
            seen.progress.record(sent, now);
        }
        for last in self.watchers.borrow_mut().iter_mut() {
            *last = revision.max(*last);
        }
    }

    /// Counts the events of one watcher, and checks their order. A response without events reports its progress.
    fn check_events(
        &self,
        response: ScannedResponse<'_>,
        now: u64,
        seen: &mut WatchObservations,
    ) -> Result<()> {
        let id = response.watch_id;
        let mut watchers = self.watchers.borrow_mut();
        let Some(last) = self.index_of(id).and_then(|index| watchers.get_mut(index)) else {
            bail!("a response for watcher {id}, which doesn't exist");
        };
        if !response.has_events() {
            *last = response.revision.max(*last);
        }

        let mut deletion = None;
        for event in seen.last.of(response)? {
            seen.last_event = now;
            seen.events.received += 1;
            seen.with_prev += u64::from(event.has_prev);

            // No watcher sees several puts in one revision, but the end of a lease deletes all its keys.
            let is_joint = event.deleted && deletion == Some(event.mod_revision);
            seen.events.disordered += u64::from(event.mod_revision <= *last && !is_joint);
            *last = event.mod_revision;
            deletion = event.deleted.then_some(event.mod_revision);

            if seen.timed && !event.deleted {
                seen.latency.record(event.timestamp, now);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
