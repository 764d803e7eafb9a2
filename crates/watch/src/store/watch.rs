//! Watches: each one drives a stream of the watch engine, and lets a thread do the reads that may block.
//!
//! The store owns the streams, so that closing it frees the directory although the program still has watches. The lock of
//! the registry is never held together with that of a stream, and no waker is called under either.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::mpsc::Sender;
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
use crate::engine::{FillOutcome, Hub, HubOptions, Read, StreamError, StreamOptions, WatchStream};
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
    /// The stream with its number in the registry, or why there is none.
    stream: Result<(u64, Arc<Slot>), Option<Error>>,
}

/// The watches of a store. Dropping it ends them.
pub(crate) struct Watches {
    shared: Arc<SharedRegistry>,
    _reader: Worker<Job>,
}

/// `None` once the store is closed. A watch may hold the mutex at that moment, but must not keep the store.
type SharedRegistry = Mutex<Option<Registry>>;

/// The parts of a store that each of its streams needs.
#[derive(Clone)]
struct Handles {
    store: Arc<Store>,
    hub: Arc<Hub>,
    reader: Sender<Option<Job>>,
}

struct Registry {
    handles: Handles,
    slots: BTreeMap<u64, Arc<Slot>>,
    next: u64,
}

type Job = (Arc<Slot>, Read);

/// `None` once the store is closed or the watch has ended.
type Slot = Mutex<Option<Live>>;

struct Live {
    stream: WatchStream,
    handles: Handles,
    /// The response that is being received. Keeping it here makes a watch cancel safe.
    response: OneResponse,
    is_reading: bool,
    waker: Option<Waker>,
}

/// Result of a step of a stream.
enum Step {
    Events(Vec<mvccpb::Event>),
    /// There are no further events up to this revision. The task is woken when there may be later ones.
    CaughtUp(Revision),
    /// Let other tasks run first.
    Yield,
}

impl Watches {
    pub(crate) fn start(store: &Arc<Store>) -> Result<Watches> {
        let reader = Worker::<Job>::start("stentor-watch", |jobs| {
            for (slot, read) in jobs.iter().map_while(|job| job) {
                if slot.lock().is_none() {
                    continue;
                }
                let done = read.run();
                let waker = slot.lock().as_mut().and_then(|live| {
                    live.stream.read_done(done);
                    live.is_reading = false;
                    live.waker.take()
                });
                waker.into_iter().for_each(Waker::wake);
            }
        })?;
        let hub = Hub::new(store, HubOptions::default());
        let handles = Handles {
            store: store.clone(),
            hub,
            reader: reader.sender.clone(),
        };
        let registry = Registry {
            handles,
            slots: BTreeMap::new(),
            next: 0,
        };
        Ok(Watches {
            shared: Arc::new(Mutex::new(Some(registry))),
            _reader: reader,
        })
    }

    pub(crate) fn watch(&self, range: KeyRange, after: Revision) -> Watch {
        let shared = Arc::downgrade(&self.shared);
        let events = VecDeque::new();
        Watch {
            shared,
            range,
            prev_kv: false,
            until: Revision::MAX,
            received: after,
            events,
            stream: Err(None),
        }
        .after(after)
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        let registry = self.shared.lock().take();
        for slot in registry
            .into_iter()
            .flat_map(|registry| registry.slots.into_values())
        {
            let waker = slot.lock().take().and_then(|live| live.waker);
            waker.into_iter().for_each(Waker::wake);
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
        self.stream = self.open().map_err(Some);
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

    /// Waits for the next event. Returns `None` after an error, or at the end that [`until_now`](Self::until_now) has set.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchEvent>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Like [`next`](Self::next), and blocks the thread. Don't call it in async code.
    pub fn blocking_next(&mut self) -> Option<Result<WatchEvent>> {
        self.blocking_next_timeout(Duration::MAX)
    }

    /// Like [`blocking_next`](Self::blocking_next), and returns [`Error::DeadlineExceeded`] after this time. That error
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

    fn open(&self) -> Result<(u64, Arc<Slot>)> {
        let (key, range_end) = to_wire(self.range.covering())?;
        if self.range.covering().is_empty() {
            return Err(Error::InvalidArgument("the range is empty"));
        }
        self.with_registry(
            |Registry {
                 handles,
                 slots,
                 next,
             }| {
                let current = handles.store.view().revision();
                if self.received > current {
                    return Err(Error::FutureRevision { current });
                }
                let mut stream = WatchStream::open(&handles.hub, StreamOptions::default());
                let start_revision = self.received.next().get();
                let prev_kv = self.prev_kv;
                stream.create(WatchCreateRequest {
                    key,
                    range_end,
                    start_revision,
                    prev_kv,
                    ..Default::default()
                });
                let live = Live {
                    stream,
                    handles: handles.clone(),
                    response: OneResponse::default(),
                    is_reading: false,
                    waker: None,
                };
                let slot = Arc::new(Mutex::new(Some(live)));
                *next += 1;
                slots.insert(*next, slot.clone());
                Ok((*next, slot))
            },
        )
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<WatchEvent>>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Poll::Ready(Some(Ok(event)));
            }
            let step = match &mut self.stream {
                Err(error) => return Poll::Ready(error.take().map(Err)),
                Ok(_) if self.received >= self.until => {
                    self.end();
                    continue;
                }
                Ok((_, slot)) => match slot.lock().as_mut() {
                    Some(live) => ready!(live.step(slot, cx)),
                    None => Err(Error::Closed),
                },
            };
            match step {
                Ok(Step::Events(events)) => {
                    for event in events
                        .into_iter()
                        .filter_map(|event| Namespace::default().event(event, self.prev_kv))
                    {
                        self.received = event.revision().min(self.until);
                        if event.revision() <= self.until && self.range.contains(event.kv().key()) {
                            self.events.push_back(event);
                        }
                    }
                }
                Ok(Step::CaughtUp(revision)) => {
                    self.received = self.received.max(revision.min(self.until));
                    if self.received < self.until {
                        return Poll::Pending;
                    }
                }
                Ok(Step::Yield) => {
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

    fn end(&mut self) {
        self.events.clear();
        if let Ok((number, slot)) = std::mem::replace(&mut self.stream, Err(None)) {
            // Dropped under the lock, so that a store that is being closed waits for it.
            *slot.lock() = None;
            let _ = self.with_registry(|registry| Ok(registry.slots.remove(&number)));
        }
    }
}

impl Live {
    fn step(&mut self, slot: &Arc<Slot>, cx: &mut Context<'_>) -> Poll<Result<Step>> {
        self.waker = Some(cx.waker().clone());
        while !self.is_reading {
            let tip = self.handles.hub.revision();
            let is_idle = match self.stream.fill(&mut self.response) {
                FillOutcome::Read(read) => {
                    self.is_reading = true;
                    self.handles
                        .reader
                        .send(Some((slot.clone(), read)))
                        .map_err(|_| Error::Closed)?;
                    false
                }
                FillOutcome::Broken(StreamError::IncompleteResponse) => {
                    Err(Error::of(&self.handles.store, EtcdError::Compacted))?
                }
                FillOutcome::Broken(error) => Err(Error::storage(error))?,
                FillOutcome::More if !self.response.is_complete() => {
                    return Poll::Ready(Ok(Step::Yield));
                }
                FillOutcome::Full | FillOutcome::More => false,
                FillOutcome::Idle => true,
            };
            if self.response.is_complete() {
                return Poll::Ready(decode(std::mem::take(&mut self.response)).map(Step::Events));
            }
            if is_idle && self.stream.poll_changed(cx).is_pending() {
                return Poll::Ready(Ok(Step::CaughtUp(tip)));
            }
        }
        Poll::Pending
    }
}

fn decode(response: OneResponse) -> Result<Vec<mvccpb::Event>> {
    match WatchResponse::decode(Bytes::from(response.bytes)).map_err(Error::storage)? {
        WatchResponse {
            compact_revision: at @ 1..,
            ..
        } => Err(Error::Compacted {
            compact_revision: revision(at),
        }),
        WatchResponse {
            canceled: true,
            cancel_reason,
            ..
        } => Err(Error::storage(cancel_reason)),
        response => Ok(response.events),
    }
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
        matches!(self.stream, Err(None))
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
