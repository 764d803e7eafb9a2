//! Watches: each one drives a stream of the watch engine, and lets a thread do the reads that may block.
//!
//! The store owns the streams, so that closing it frees the directory even if the application still holds watches. The
//! registry and a stream are never locked at the same time, and no waker is called under either lock.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_core::{FusedStream, Stream};
use parking_lot::Mutex;
use prost::Message as _;
use stentor_mvcc::Store;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::kv::{KeyRange, Namespace, WatchEvent, revision};
use stentor_proto::{EtcdError, Revision, mvccpb};

use super::background::Worker;
use super::watchable::to_wire;
use super::{Error, Result};
use crate::engine::{
    FillOutcome, HistoryRead, Hub, HubOptions, ReadDone, StreamError, StreamOptions, WatchStream,
};
use crate::stream::OneResponse;

/// The changes of a range, in order and without gaps; see [`WatchableStore::watch`](crate::WatchableStore::watch).
///
/// Use it as a [`Stream`], or call [`next`](Self::next) or [`blocking_next`](Self::blocking_next). Set the options before
/// that. It doesn't keep the store open.
///
/// No events are queued for a watch that is not read: it continues from history later, and never delays a write. It holds
/// the events of one read in memory, and at least those of one revision.
///
/// An error is the last item: [`Error::Compacted`] if changes that it needs were compacted, [`Error::FutureRevision`] if it
/// starts after a revision that the store has not reached, and [`Error::Closed`] once the store is closed.
#[must_use = "streams do nothing unless polled"]
pub struct Watch {
    shared: Weak<SharedRegistry>,
    range: KeyRange,
    prev_kv: bool,
    until: Revision,
    /// All events up to this revision were returned or are in `events`.
    received: Revision,
    events: VecDeque<WatchEvent>,
    state: WatchState,
}

enum WatchState {
    /// The watch has a stream, with this number in the registry.
    Open {
        number: u64,
        slot: Arc<StreamSlot>,
    },
    /// The stream could not be opened. The error is the watch's only item.
    Failed(Error),
    Ended,
}

/// The watches of a store. Dropping it ends them.
pub(crate) struct Watches {
    shared: Arc<SharedRegistry>,
    _reader: Worker<ReadJob>,
}

/// `None` once the store is closed. A watch may keep the mutex alive at that moment, and must not thereby keep the
/// store open.
type SharedRegistry = Mutex<Option<Registry>>;

/// The parts of a store that each of its streams needs.
#[derive(Clone)]
struct StoreHandles {
    store: Arc<Store>,
    hub: Arc<Hub>,
    reader: Sender<Option<ReadJob>>,
}

struct Registry {
    handles: StoreHandles,
    slots: BTreeMap<u64, Arc<StreamSlot>>,
    last_number: u64,
}

/// A read for the reader thread, and the stream that waits for its result.
struct ReadJob {
    slot: Arc<StreamSlot>,
    read: HistoryRead,
}

/// `None` once the store is closed or the watch has ended.
type StreamSlot = Mutex<Option<LiveStream>>;

struct LiveStream {
    stream: WatchStream,
    handles: StoreHandles,
    /// The response that is being received. Keeping it here makes a watch cancel safe.
    response: OneResponse,
    is_reading: bool,
    waker: Option<Waker>,
}

/// Result of a step of a stream.
enum WatchStep {
    Events(Vec<mvccpb::Event>),
    /// There are no further events up to this revision. The task is woken when there may be later ones.
    CaughtUp(Revision),
    /// Let other tasks run first.
    Yield,
}

impl Watches {
    pub(crate) fn start(store: &Arc<Store>) -> Result<Watches> {
        let reader = Worker::start("stentor-watch", |jobs| run_reads(&jobs))?;

        let hub = Hub::new(store, HubOptions::default());
        let handles = StoreHandles {
            store: store.clone(),
            hub,
            reader: reader.sender.clone(),
        };
        let registry = Registry {
            handles,
            slots: BTreeMap::new(),
            last_number: 0,
        };

        Ok(Watches {
            shared: Arc::new(Mutex::new(Some(registry))),
            _reader: reader,
        })
    }

    pub(crate) fn watch(&self, range: KeyRange, after: Revision) -> Watch {
        let unopened = Watch {
            shared: Arc::downgrade(&self.shared),
            range,
            prev_kv: false,
            until: Revision::MAX,
            received: after,
            events: VecDeque::new(),
            state: WatchState::Ended,
        };
        unopened.after(after)
    }
}

/// Runs the reads of all watches, until the store is closed.
fn run_reads(jobs: &Receiver<Option<ReadJob>>) {
    while let Ok(Some(ReadJob { slot, read })) = jobs.recv() {
        let has_ended = slot.lock().is_none();
        if has_ended {
            continue;
        }

        let done = read.run();

        let waker = slot.lock().as_mut().and_then(|live| live.read_done(done));
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Registry {
    /// Opens and registers a stream with a single watcher.
    fn open(&mut self, request: WatchCreateRequest) -> WatchState {
        let mut stream = WatchStream::open(&self.handles.hub, StreamOptions::default());
        stream.create(request);

        let slot = Arc::new(Mutex::new(Some(LiveStream {
            stream,
            handles: self.handles.clone(),
            response: OneResponse::default(),
            is_reading: false,
            waker: None,
        })));

        self.last_number += 1;
        self.slots.insert(self.last_number, slot.clone());
        WatchState::Open {
            number: self.last_number,
            slot,
        }
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        let Some(registry) = self.shared.lock().take() else {
            return;
        };

        for slot in registry.slots.into_values() {
            let waker = slot.lock().take().and_then(|live| live.waker);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl Watch {
    /// Starts with the changes of this revision, for example the one that a put has returned.
    pub fn from(self, revision: Revision) -> Watch {
        self.after(revision.max(Revision::FIRST).previous())
    }

    /// Starts with the changes after this revision: that of a list, or the [`position`](Self::position) of an earlier
    /// watch. [`Revision::ZERO`] means all of history.
    pub fn after(mut self, seen: Revision) -> Watch {
        self.end();
        // The first revision has no changes, so it doesn't matter if it is compacted.
        self.received = seen.max(Revision::FIRST);
        self.state = self.open().unwrap_or_else(WatchState::Failed);
        self
    }

    /// Adds the [previous pair](WatchEvent::prev) to each event.
    pub fn prev_kv(mut self) -> Watch {
        self.prev_kv = true;
        let position = self.position();
        self.after(position)
    }

    /// Ends the watch after the changes that the store has now, instead of waiting for more.
    pub fn until_now(mut self) -> Watch {
        if let Ok(now) = self.with_registry(|registry| Ok(registry.handles.hub.revision())) {
            self.until = now;
        }
        self
    }

    /// Returns the revision up to which all events have been returned. A watch [`after`](Self::after) it misses nothing.
    ///
    /// Save this rather than the revision of an event, since a revision can have several events. If you stop between
    /// them, the next watch repeats that revision. The position also passes revisions without events in the range,
    /// whenever the watch is polled.
    pub fn position(&self) -> Revision {
        self.events
            .front()
            .map_or(self.received, |next| next.revision().previous())
    }

    /// Waits for the next event. Returns `None` after an error, or at the end set by [`until_now`](Self::until_now).
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchEvent>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Like [`next`](Self::next), but blocks the thread. Don't call it in async code.
    pub fn blocking_next(&mut self) -> Option<Result<WatchEvent>> {
        self.blocking_next_timeout(Duration::MAX)
    }

    /// Like [`blocking_next`](Self::blocking_next), but returns [`Error::DeadlineExceeded`] after `timeout`. That error
    /// doesn't end the watch.
    pub fn blocking_next_timeout(&mut self, timeout: Duration) -> Option<Result<WatchEvent>> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let deadline = Instant::now().checked_add(timeout);

        loop {
            if let Poll::Ready(item) = self.poll_event(&mut Context::from_waker(&waker)) {
                return item;
            }

            match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return Some(Err(Error::DeadlineExceeded)),
                Some(left) => thread::park_timeout(left),
            }
        }
    }

    fn with_registry<T>(&self, function: impl FnOnce(&mut Registry) -> Result<T>) -> Result<T> {
        let shared = self.shared.upgrade().ok_or(Error::Closed)?;
        let mut registry = shared.lock();
        function(registry.as_mut().ok_or(Error::Closed)?)
    }

    fn open(&self) -> Result<WatchState> {
        let (key, range_end) = to_wire(self.range.covering())?;
        if self.range.covering().is_empty() {
            return Err(Error::InvalidArgument("the range is empty"));
        }

        self.with_registry(|registry| {
            let current = registry.handles.store.view().revision();
            if self.received > current {
                return Err(Error::FutureRevision { current });
            }

            Ok(registry.open(WatchCreateRequest {
                key,
                range_end,
                start_revision: self.received.next().get(),
                prev_kv: self.prev_kv,
                ..Default::default()
            }))
        })
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<WatchEvent>>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Poll::Ready(Some(Ok(event)));
            }

            let WatchState::Open { slot, .. } = &self.state else {
                return Poll::Ready(
                    match std::mem::replace(&mut self.state, WatchState::Ended) {
                        WatchState::Failed(error) => Some(Err(error)),
                        _ => None,
                    },
                );
            };
            if self.received >= self.until {
                self.end();
                return Poll::Ready(None);
            }

            let step = match slot.lock().as_mut() {
                Some(live) => ready!(live.step(slot, cx)),
                None => Err(Error::Closed),
            };

            match step {
                Ok(WatchStep::Events(events)) => self.queue_events(events),
                Ok(WatchStep::CaughtUp(revision)) => {
                    self.received = self.received.max(revision.min(self.until));
                    if self.received < self.until {
                        // `step` registered the waker before returning `CaughtUp`.
                        return Poll::Pending;
                    }
                }
                Ok(WatchStep::Yield) => {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Err(error) => {
                    self.end();
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }

    /// Queues the events of a response that lie in the watched range and not beyond `until`.
    fn queue_events(&mut self, events: Vec<mvccpb::Event>) {
        for event in events {
            let Some(event) = Namespace::default().event(event, self.prev_kv) else {
                continue;
            };
            self.received = event.revision().min(self.until);

            // The stream watches the smallest interval around the range. For a `KeyRange::segment`, that includes other
            // keys.
            if event.revision() <= self.until && self.range.contains(event.kv().key()) {
                self.events.push_back(event);
            }
        }
    }

    fn end(&mut self) {
        self.events.clear();
        if let WatchState::Open { number, slot } =
            std::mem::replace(&mut self.state, WatchState::Ended)
        {
            // The stream is dropped under its lock, so that a store that is being closed waits until it is gone.
            *slot.lock() = None;
            let _ = self.with_registry(|registry| Ok(registry.slots.remove(&number)));
        }
    }
}

impl LiveStream {
    /// Runs the stream until it has a response, or nothing to do. Pending during a read of history, after which the
    /// reader thread wakes the task.
    fn step(&mut self, slot: &Arc<StreamSlot>, cx: &mut Context<'_>) -> Poll<Result<WatchStep>> {
        self.waker = Some(cx.waker().clone());

        while !self.is_reading {
            // Read the newest revision before filling. If the stream is idle afterwards, it has no events up to this
            // revision.
            let tip = self.handles.hub.revision();
            let outcome = self.stream.fill(&mut self.response);
            let is_idle = matches!(outcome, FillOutcome::Idle);

            match outcome {
                FillOutcome::Read(read) => self.begin_read(slot, read)?,
                FillOutcome::Broken(error) => return Poll::Ready(Err(self.watch_error(error))),
                FillOutcome::More if !self.response.is_complete() => {
                    return Poll::Ready(Ok(WatchStep::Yield));
                }
                FillOutcome::Full | FillOutcome::More | FillOutcome::Idle => {}
            }

            if self.response.is_complete() {
                let events = decode(std::mem::take(&mut self.response))?;
                return Poll::Ready(Ok(WatchStep::Events(events)));
            }
            if is_idle && self.stream.poll_changed(cx).is_pending() {
                return Poll::Ready(Ok(WatchStep::CaughtUp(tip)));
            }
        }
        Poll::Pending
    }

    /// Hands a read to the reader thread.
    fn begin_read(&mut self, slot: &Arc<StreamSlot>, read: HistoryRead) -> Result<()> {
        self.is_reading = true;
        let job = ReadJob {
            slot: slot.clone(),
            read,
        };
        self.handles
            .reader
            .send(Some(job))
            .map_err(|_| Error::Closed)
    }

    /// Accepts the result of a read. Returns the waker to call once the stream is unlocked.
    fn read_done(&mut self, done: ReadDone) -> Option<Waker> {
        self.stream.read_done(done);
        self.is_reading = false;
        self.waker.take()
    }

    fn watch_error(&self, error: StreamError) -> Error {
        match error {
            StreamError::IncompleteResponse => Error::of(&self.handles.store, EtcdError::Compacted),
            other => Error::storage(other),
        }
    }
}

fn decode(response: OneResponse) -> Result<Vec<mvccpb::Event>> {
    let response = WatchResponse::decode(Bytes::from(response.bytes)).map_err(Error::storage)?;

    if response.compact_revision > 0 {
        return Err(Error::Compacted {
            compact_revision: revision(response.compact_revision),
        });
    }
    if response.canceled {
        return Err(Error::storage(response.cancel_reason));
    }
    Ok(response.events)
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(cx)
    }
}

impl FusedStream for Watch {
    fn is_terminated(&self) -> bool {
        matches!(self.state, WatchState::Ended)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.end();
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("range", &self.range)
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}
