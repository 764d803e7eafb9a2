//! Watch streams on a single thread. Each response is scanned and discarded.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::slice;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use h2::SendStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::connection::{self, Connection, Windows};
use crate::endpoint::Endpoint;
use crate::histogram::Histogram;
use crate::scan::{Frames, Malformed, Response};
use crate::{clock, wire};

/// Size in bytes of the pieces in which create requests are sent.
const MAX_PIECE_BYTES: usize = 60_000;
/// Polling interval of [`Streams::wait`].
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A progress request without a response for this time counts as unanswered.
const PROGRESS_TIMEOUT_NANOS: u64 = 3_000_000_000;
/// Maximum time without progress.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Observations of a set of streams.
#[derive(Debug, Default)]
pub struct Observations {
    /// Confirmed watchers.
    pub created: u64,
    /// Received events.
    pub events: u64,
    /// Responses with events.
    pub responses: u64,
    /// Received bytes, without HTTP/2 overhead.
    pub bytes: u64,
    /// Events with a revision that is not above the previous one of their watcher, or not above the last progress
    /// notification.
    pub disordered: u64,
    /// Events that included the previous key-value pair.
    pub with_prev: u64,
    /// Time from the start of a put to the arrival of its event, in nanoseconds. Excludes deletions.
    pub latency: Histogram,
    /// Revision and arrival time of each event, if recorded.
    pub arrivals: Vec<(i64, u64)>,
    /// Time from a progress request to its response, in nanoseconds.
    pub progress: Histogram,
    /// Arrival time of the last event ([`clock::now`]).
    pub last_event: u64,
    /// Watchers cancelled by the server and broken streams. There should be none.
    pub failures: Vec<String>,
}

/// State shared by all streams of a set.
#[derive(Default)]
struct Shared {
    seen: RefCell<Observations>,
    /// Measure the latency of events, from the timestamps in their values.
    timed: Cell<bool>,
    /// Record arrival times.
    recorded: Cell<bool>,
    /// Notified after every read and failure.
    changed: Notify,
    /// Maximum events per second to read on each stream.
    pace: Cell<Option<f64>>,
}

/// A set of watch streams that are counted together. Dropping it closes them.
#[derive(Default)]
pub struct Streams {
    shared: Rc<Shared>,
    streams: Vec<Stream>,
    connections: Vec<Connection>,
    next: usize,
}

struct Stream {
    sender: SendStream<Bytes>,
    state: Rc<State>,
    reader: JoinHandle<()>,
}

/// State of a stream.
#[derive(Default)]
struct State {
    /// Last revision of each watcher, by id.
    watchers: RefCell<Vec<i64>>,
    /// Send times of unanswered progress requests.
    progress_requests: RefCell<Vec<u64>>,
    paused: Cell<bool>,
    resumed: Notify,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
        self.sender.send_reset(h2::Reason::CANCEL);
    }
}

impl Streams {
    /// Opens connections without streams. Must be called within a `LocalSet`.
    ///
    /// # Errors
    /// The server is unreachable.
    pub async fn connect(endpoint: &Endpoint, connections: usize, windows: Windows) -> Result<Streams> {
        Streams::connect_all(slice::from_ref(endpoint), connections, windows).await
    }

    /// Like [`Streams::connect`], spread over several endpoints.
    ///
    /// # Errors
    /// A server is unreachable.
    pub async fn connect_all(endpoints: &[Endpoint], connections: usize, windows: Windows) -> Result<Streams> {
        let mut streams = Streams::default();
        for endpoint in endpoints.iter().cycle().take(connections.max(1)) {
            streams.connections.push(Connection::open(endpoint, windows).await?);
        }
        Ok(streams)
    }

    /// Opens streams without watchers, spread over the connections.
    ///
    /// # Errors
    /// A connection is broken.
    pub async fn open(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let index = self.next % self.connections.len().max(1);
            self.next += 1;
            let connection = self.connections.get(index).context("no connection")?;
            let (response, sender) = connection.method("etcdserverpb.Watch/Watch")?.open().await?;
            let state = Rc::new(State::default());
            let (shared, its_state) = (Rc::clone(&self.shared), Rc::clone(&state));
            let reader = tokio::task::spawn_local(async move {
                if let Err(error) = read(response, &shared, &its_state).await {
                    shared.seen.borrow_mut().failures.push(format!("{error:#}"));
                    shared.changed.notify_waiters();
                }
            });
            self.streams.push(Stream { sender, state, reader });
        }
        Ok(())
    }

    /// Number of open streams.
    pub fn len(&self) -> usize {
        self.streams.len()
    }

    /// Returns whether no stream is open.
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Closes all but the first streams.
    pub fn truncate(&mut self, streams: usize) {
        self.streams.truncate(streams);
    }

    /// Creates watchers, spread over the streams, and waits for their confirmation.
    ///
    /// # Errors
    /// A watcher was refused.
    pub async fn create(&mut self, count: usize, watch: impl FnMut(u64) -> wire::Watch) -> Result<()> {
        let want = self.seen(|seen| seen.created) + count as u64;
        self.request(count, watch).await?;
        self.wait("watchers created", want, |seen| seen.created).await
    }

    /// Like [`Streams::create`], without waiting.
    ///
    /// # Errors
    /// A stream is broken.
    pub async fn request(&mut self, count: usize, mut watch: impl FnMut(u64) -> wire::Watch) -> Result<()> {
        let streams = self.streams.len();
        ensure!(streams > 0, "no stream to create watchers on");
        let mut number = 0;
        for (index, stream) in self.streams.iter_mut().enumerate() {
            let share = count / streams + usize::from(index < count % streams);
            let mut bytes = BytesMut::new();
            for _ in 0..share {
                watch(number).append_to(&mut bytes);
                number += 1;
                if bytes.len() > MAX_PIECE_BYTES {
                    connection::send(&mut stream.sender, bytes.split().freeze()).await?;
                }
            }
            connection::send(&mut stream.sender, bytes.freeze()).await?;
        }
        Ok(())
    }

    /// Sends a progress request.
    ///
    /// # Errors
    /// The stream is broken.
    pub fn ask_progress(&mut self, stream: usize) -> Result<()> {
        let stream = self.streams.get_mut(stream).context("no such stream")?;
        stream.state.progress_requests.borrow_mut().push(clock::now());
        stream.sender.send_data(wire::progress(), false)?;
        Ok(())
    }

    /// Number of unanswered progress requests.
    pub fn unanswered(&self) -> u64 {
        self.streams.iter().map(|stream| stream.state.progress_requests.borrow().len() as u64).sum()
    }

    /// Waits until all progress requests are answered, but only for some seconds. Returns the number of unanswered ones.
    pub async fn wait_answered(&self) -> u64 {
        let deadline = clock::now() + PROGRESS_TIMEOUT_NANOS;
        while self.unanswered() > 0 && clock::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.unanswered()
    }

    /// Stops or resumes reading on every stream.
    pub fn pause(&self, paused: bool) {
        for stream in &self.streams {
            stream.state.paused.set(paused);
            stream.state.resumed.notify_one();
        }
    }

    /// Limits how many events each stream reads per second. The server has to keep the rest.
    pub fn pace(&self, events_per_second: f64) {
        self.shared.pace.set(Some(events_per_second));
    }

    /// Enables or disables measuring the latency of events.
    pub fn time_events(&self, timed: bool) {
        self.shared.timed.set(timed);
        let mut seen = self.shared.seen.borrow_mut();
        seen.latency.clear();
        seen.progress.clear();
    }

    /// Enables or disables recording arrival times.
    pub fn record_arrivals(&self, recorded: bool) {
        self.shared.recorded.set(recorded);
        self.shared.seen.borrow_mut().arrivals.clear();
    }

    /// Prepares calls of a method on the first connection.
    ///
    /// # Errors
    /// There is no connection.
    pub fn call(&self, method: &str) -> Result<connection::Call> {
        self.connections.first().context("no connection")?.method(method)
    }

    /// Resets the counts of events.
    pub fn forget_events(&self) {
        self.shared.seen.borrow_mut().events = 0;
    }

    /// Calls `look` with the observations so far.
    pub fn seen<T>(&self, look: impl FnOnce(&Observations) -> T) -> T {
        look(&self.shared.seen.borrow())
    }

    /// Waits until a count reaches `want`.
    ///
    /// # Errors
    /// The server ended a watcher or stream, or there was no progress for a minute.
    pub async fn wait(&self, what: &str, want: u64, count: impl Fn(&Observations) -> u64) -> Result<()> {
        let mut last = 0;
        let mut since = clock::now();
        loop {
            let now = self.seen(&count);
            if let Some(failure) = self.seen(|seen| seen.failures.first().cloned()) {
                bail!("{failure} (after {now} of {want} {what})");
            }
            if now >= want {
                return Ok(());
            }
            if now > last {
                (last, since) = (now, clock::now());
            } else if clock::now() - since > u64::try_from(TIMEOUT.as_nanos())? {
                bail!("received only {now} of {want} {what}, and none for {TIMEOUT:?}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Streams {
    /// Like [`Streams::wait`], but checks after every read instead of every millisecond. For many sets of streams with
    /// few events each.
    ///
    /// # Errors
    /// As [`Streams::wait`].
    pub async fn wait_each(&self, what: &str, want: u64, count: impl Fn(&Observations) -> u64) -> Result<()> {
        loop {
            let changed = self.shared.changed.notified();
            let now = self.seen(&count);
            if let Some(failure) = self.seen(|seen| seen.failures.first().cloned()) {
                bail!("{failure} (after {now} of {want} {what})");
            }
            if now >= want {
                return Ok(());
            }
            let came = tokio::time::timeout(TIMEOUT, changed).await;
            came.with_context(|| format!("received only {now} of {want} {what}, and nothing for {TIMEOUT:?}"))?;
        }
    }
}

/// Reads a stream until it ends.
async fn read(response: h2::client::ResponseFuture, shared: &Shared, state: &State) -> Result<()> {
    let mut body = connection::accept(response).await?;
    let mut frames = Frames::default();
    let (start, mut events) = (clock::now(), 0);
    loop {
        while state.paused.get() {
            state.resumed.notified().await;
        }
        if let Some(pace) = shared.pace.get() {
            while events as f64 > (clock::now() - start) as f64 / 1e9 * pace {
                sleep(POLL_INTERVAL).await;
            }
        }
        let Some(bytes) = body.data().await else { break };
        let bytes = bytes?;
        body.flow_control().release_capacity(bytes.len())?;
        let now = clock::now();
        let mut seen = shared.seen.borrow_mut();
        seen.bytes += bytes.len() as u64;
        let (timed, recorded) = (shared.timed.get(), shared.recorded.get());
        let mut reader = Reader { state, seen: &mut seen, now, timed, recorded };
        let before = reader.seen.events;
        frames.push(&bytes, |message| reader.response(message))?;
        events += seen.events - before;
        shared.changed.notify_waiters();
    }
    match body.trailers().await? {
        Some(trailers) => connection::check(&trailers)?,
        None => bail!("a watch stream ended without a status"),
    }
    bail!("a watch stream ended")
}

/// State while reading a chunk of data.
struct Reader<'a> {
    state: &'a State,
    seen: &'a mut Observations,
    now: u64,
    timed: bool,
    recorded: bool,
}

impl Reader<'_> {
    fn response(&mut self, message: &[u8]) -> Result<(), Malformed> {
        let response = Response::read(message)?;
        if response.has_events() {
            return self.events(&response);
        }
        if response.canceled {
            let reason = String::from_utf8_lossy(response.cancel_reason);
            let (id, compacted) = (response.watch_id, response.compact_revision);
            self.seen.failures.push(format!("watcher {id} was cancelled: {reason}; compact_revision {compacted}"));
        } else if response.created {
            self.created(&response);
        } else {
            self.note(&response);
        }
        Ok(())
    }

    fn created(&mut self, response: &Response<'_>) {
        let mut watchers = self.state.watchers.borrow_mut();
        if usize::try_from(response.watch_id) == Ok(watchers.len()) {
            watchers.push(0);
            self.seen.created += 1;
        } else {
            let (got, want) = (response.watch_id, watchers.len());
            self.seen.failures.push(format!("a new watcher has id {got}, not {want}"));
        }
    }

    fn events(&mut self, response: &Response<'_>) -> Result<(), Malformed> {
        let mut watchers = self.state.watchers.borrow_mut();
        let watcher = usize::try_from(response.watch_id).ok().and_then(|id| watchers.get_mut(id));
        let Some(last) = watcher else {
            self.seen.failures.push(format!("events for watcher {}, which doesn't exist", response.watch_id));
            return Ok(());
        };
        self.seen.responses += 1;
        self.seen.last_event = self.now;
        let mut deletion = None;
        for event in response.events() {
            let event = event?;
            self.seen.events += 1;
            self.seen.with_prev += u64::from(event.has_prev);
            // No workload writes several watched keys in one revision, but the end of a lease deletes all its keys.
            let is_joint = event.deleted && deletion == Some(event.mod_revision);
            self.seen.disordered += u64::from(event.mod_revision <= *last && !is_joint);
            *last = event.mod_revision;
            deletion = event.deleted.then_some(event.mod_revision);
            if self.timed && !event.deleted {
                self.seen.latency.record(self.now.saturating_sub(event.stamp));
            }
            if self.recorded {
                self.seen.arrivals.push((event.mod_revision, self.now));
            }
        }
        Ok(())
    }

    /// Handles a progress notification: later events must be above its revision, and it may answer a request.
    fn note(&mut self, response: &Response<'_>) {
        if response.watch_id == -1 {
            for requested_at in self.state.progress_requests.borrow_mut().drain(..) {
                self.seen.progress.record(self.now.saturating_sub(requested_at));
            }
        }
        for (id, last) in self.state.watchers.borrow_mut().iter_mut().enumerate() {
            if response.watch_id == -1 || usize::try_from(response.watch_id) == Ok(id) {
                *last = (*last).max(response.revision);
            }
        }
    }
}

#[cfg(test)]
mod tests;
