use std::time::Duration;

use bytes::Bytes;
use stentor_proto::bug;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb;
use tokio::time::Instant;
use tracing::Span;

use crate::fault::OUTDATED_PAUSE;
use crate::keyspace::{KnownCluster, Namespace, revision};
use crate::transport::Purpose;
use crate::transport::spans;
use crate::watch::buffer::Buffer;
use crate::watch::resume::progress::Progress;
use crate::{Batch, Endpoint, Error, Interruption, KeyRange, Revision, WatchEvent, WatchItem};

/// Id of a watcher within the client. It stays the same on every stream.
pub(crate) type WatcherId = u64;

/// Parameters of a watch.
#[derive(Clone, Debug)]
pub(crate) struct Spec {
    pub(crate) range: KeyRange,
    pub(crate) start: Start,
    /// Cluster in which `start` was determined, if known.
    pub(crate) cluster: KnownCluster,
    pub(crate) prev_kv: bool,
    pub(crate) skip_puts: bool,
    pub(crate) skip_deletes: bool,
    pub(crate) fragment: bool,
    pub(crate) own_stream: bool,
    /// The kind of connection, if the stream isn't read while the buffer is full. Requires `own_stream`.
    pub(crate) backpressure: Option<Purpose>,
    /// True if compacted events may be replaced by a gap. Requires `backpressure`.
    pub(crate) net_changes: bool,
    /// True if the program also wants the server's messages.
    pub(crate) responses: bool,
}

impl Spec {
    /// Creates a specification for all changes of a range.
    pub(crate) fn new(range: KeyRange, start: Start) -> Spec {
        let cluster = KnownCluster::default();
        Spec {
            range,
            start,
            cluster,
            prev_kv: false,
            skip_puts: false,
            skip_deletes: false,
            fragment: true,
            own_stream: false,
            backpressure: None,
            net_changes: false,
            responses: false,
        }
    }
}

/// Start of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Starts after the current revision of the store.
    Now,
    /// Starts at a revision, which may be in the future.
    From(Revision),
    /// Starts after a revision that the program has seen. If the store has not reached it, the store was replaced.
    After(Revision),
}

/// Distance between a watcher's start and the store's revision. Servers ignore progress requests while a watcher
/// of the stream is behind or starts in the future, so such watchers use separate streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Distance {
    /// Up to date, or not known yet.
    Near,
    /// The watcher must first catch up with a long history.
    Behind,
    /// The watcher starts at a future revision.
    Ahead,
    /// The program wants a stream for this watcher alone, whatever its distance.
    Alone,
}

/// Minimum number of revisions that justifies a separate stream. A server reads fewer within seconds.
const LONG_HISTORY: i64 = 100_000;

/// State of a watcher, independent of its stream.
#[derive(Debug)]
pub(crate) struct Watcher {
    spec: Spec,
    pub(crate) buffer: Buffer,
    /// The cursor: the lowest revision not delivered yet. `None` until the start of a watch from "now" is known.
    next: Option<Revision>,
    /// A revision that the store is known to have reached.
    seen: Revision,
    cluster: KnownCluster,
    pub(crate) phase: Phase,
    pub(crate) creation: Creation,
    pub(crate) distance: Distance,
    /// Events of the newest revision, while more of them may follow.
    partial: PartialRevision,
    /// True if its token was refused and its stream has a new one. Tokens are refreshed only once.
    pub(crate) refreshed: bool,
    /// Number of refusals because of outdated credentials since the watcher was last served.
    outdated: u32,
    /// Start of the current interruption; `None` while the watcher is served.
    interrupted: Option<Instant>,
    pub(crate) span: Span,
}

/// Phase of a watcher on its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waits for a linearizable read of the store's revision.
    NeedsRead,
    /// The read is in progress.
    Reading,
    /// Waits to be created on the stream.
    Queued,
    /// The create request was sent.
    Creating,
    /// The server delivers events under this id.
    Active(i64),
    /// Cancelled on the server until half of its buffer has been taken.
    Paused,
}

/// Time of a watcher's creation on its stream, relative to progress requests. It determines which progress
/// notifications cover the watcher.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Creation {
    /// Number of progress requests that the stream had sent before.
    pub(crate) requests: u64,
    /// Revision of the store when the server created the watcher; `None` until the server has responded.
    pub(crate) revision: Option<Revision>,
}

#[derive(Debug, Default)]
struct PartialRevision {
    events: Vec<WatchEvent>,
    revision: Revision,
    bytes: usize,
}

/// Result of processing a response with events.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    Done,
    /// The buffer is full. Events that didn't fit were dropped.
    Overflow,
    /// The response violates the protocol. The events must be requested again.
    Invalid(&'static str),
    /// The events can't be delivered, and neither can later ones.
    Failed,
}

/// Complete revisions for the buffer.
#[derive(Debug, Default)]
struct CompleteRevisions {
    events: Vec<WatchEvent>,
    bytes: usize,
    /// The last revision, even if all its events were filtered out.
    last: Option<Revision>,
}

impl CompleteRevisions {
    fn add(&mut self, partial: PartialRevision) {
        if partial.revision > Revision::ZERO {
            self.last = Some(partial.revision);
        }
        self.bytes += partial.bytes;
        self.events.extend(partial.events);
    }
}

impl Watcher {
    pub(crate) fn new(spec: Spec, buffer: Buffer) -> Watcher {
        let (next, seen) = match spec.start {
            Start::Now => (None, Revision::ZERO),
            Start::From(revision) => (Some(revision.max(Revision::FIRST)), Revision::ZERO),
            Start::After(revision) => (Some(revision.next()), revision),
        };
        if let Start::After(revision) = spec.start {
            buffer.set_start(revision);
        }
        let distance = if spec.own_stream {
            Distance::Alone
        } else {
            Distance::Near
        };
        Watcher {
            span: spans::watch(&spec.range),
            cluster: spec.cluster,
            spec,
            buffer,
            next,
            seen,
            phase: Phase::NeedsRead,
            creation: Creation::default(),
            distance,
            partial: PartialRevision::default(),
            refreshed: false,
            outdated: 0,
            interrupted: None,
        }
    }

    /// Returns the buffer if the stream must wait for room in it.
    pub(crate) fn backpressure(&self) -> Option<(&Buffer, Purpose)> {
        Some((&self.buffer, self.spec.backpressure?))
    }

    /// Returns a key that every user with permission to watch the range can read.
    pub(crate) fn readable_key(&self) -> Bytes {
        self.spec.range.covering().start().clone()
    }

    /// Returns the request to create the watcher at its cursor, or `None` if it has no cursor yet.
    pub(crate) fn create_request(&self) -> Option<WatchCreateRequest> {
        let start_revision = self.next?.get();
        let (key, range_end) = self.spec.range.covering().to_wire();
        let filters = [
            (self.spec.skip_puts, FilterType::Noput),
            (self.spec.skip_deletes, FilterType::Nodelete),
        ];
        Some(WatchCreateRequest {
            key,
            range_end,
            start_revision,
            // Unrequested progress notifications are rare, but reliable even on old servers.
            progress_notify: true,
            filters: filters
                .into_iter()
                .filter(|(skip, _)| *skip)
                .map(|(_, filter)| filter as i32)
                .collect(),
            prev_kv: self.spec.prev_kv,
            watch_id: 0,
            fragment: self.spec.fragment,
            net_changes: self.spec.net_changes,
        })
    }

    /// Checks that a response comes from the same cluster as the previous ones.
    pub(crate) fn check_cluster(&mut self, cluster: u64) -> Result<(), Error> {
        self.cluster.check(cluster)
    }

    /// Returns a revision that the store is known to have reached.
    pub(crate) fn seen(&self) -> Revision {
        self.seen
    }

    /// Takes the result of a linearizable read, which found the store at `current`.
    pub(crate) fn store_is_at(&mut self, current: Revision) -> Result<(), Error> {
        if current < self.seen {
            let text = format!(
                "the store is at revision {current}, but was at {} before",
                self.seen
            );
            return Err(Error::history_reset(self.cluster.id(), text));
        }
        // "Now" becomes a revision before the first create request. If the server chose the start and the stream broke
        // before its response, the next request would start later, and miss the events in between.
        if self.next.is_none() {
            self.next = Some(current.next());
            self.buffer.set_start(current);
        }
        self.seen = current;
        self.phase = Phase::Queued;
        Ok(())
    }

    /// Classifies the distance between the cursor and the store, which is at `current`. Returns true if the watcher
    /// needs a separate stream.
    pub(crate) fn becomes_distant(&mut self, current: Revision) -> bool {
        // A watcher that was served before has the same distance as the others, which were disconnected at the same
        // time.
        let (Some(next), Distance::Near, None) = (self.next, self.distance, self.interrupted)
        else {
            return false;
        };
        if next > current.next() {
            self.distance = Distance::Ahead;
        } else if current.get() - next.get() >= LONG_HISTORY {
            self.distance = Distance::Behind;
        }
        self.distance != Distance::Near
    }

    /// Returns a response without the events that were delivered before, if the program wants it and anything is left.
    pub(crate) fn for_program(&self, response: &WatchResponse) -> Option<WatchResponse> {
        let mut copy = self.spec.responses.then(|| response.clone())?;
        copy.events
            .retain(|event| event.kv.as_ref().map(|kv| revision(kv.mod_revision)) >= self.next);
        (response.events.is_empty() || !copy.events.is_empty()).then_some(copy)
    }

    /// Passes on a response without events, if the program wants it.
    pub(crate) fn pass_on(&self, response: &WatchResponse) {
        if let Some(copy) = self.for_program(response) {
            self.buffer.response(copy);
        }
    }

    /// Takes the events of a response or fragment. Only complete revisions go into the buffer.
    pub(crate) fn receive(
        &mut self,
        events: Vec<mvccpb::Event>,
        more_follows: bool,
        stale: &mut u64,
    ) -> Delivery {
        let Some(next) = self.next else {
            bug!("received events of {:?} without a cursor", self.spec.range);
            return Delivery::Failed;
        };
        let mut complete = CompleteRevisions::default();
        for event in events {
            let Some(at) = event.kv.as_ref().map(|kv| revision(kv.mod_revision)) else {
                return Delivery::Invalid("an event without a key");
            };
            if at < next {
                // The member is behind the previous one, or the server repeats events.
                *stale += 1;
                continue;
            }
            if at < self.partial.revision {
                return Delivery::Invalid("a revision after a higher one");
            }
            if at > self.partial.revision {
                complete.add(std::mem::take(&mut self.partial));
                self.partial.revision = at;
            }
            if let Some(event) = self.read(event) {
                self.partial.bytes += event.bytes();
                self.partial.events.push(event);
            }
        }
        // Fragments can end within a revision. It is complete only when a later one begins, or with the last fragment.
        if !more_follows {
            complete.add(std::mem::take(&mut self.partial));
        }
        // Check for room before `deliver` moves the cursor, so that the dropped events are requested again.
        if self.spec.backpressure.is_none()
            && !self.buffer.has_room(complete.bytes + self.partial.bytes)
        {
            self.partial = PartialRevision::default();
            return Delivery::Overflow;
        }
        self.deliver(complete);
        Delivery::Done
    }

    /// Takes a part of a gap. Only its end moves the cursor, so an interrupted gap starts again.
    pub(crate) fn receive_gap(&mut self, response: WatchResponse) -> Delivery {
        if !self.spec.net_changes {
            return Delivery::Invalid("a gap that was not requested");
        }

        match response.gap() {
            GapPart::Begin => {
                self.partial = PartialRevision::default();
                self.buffer.push_gap(WatchItem::Gap, 0);
            }
            GapPart::Changes => {
                let events = response.events.into_iter();
                let events: Vec<_> = events.filter_map(|event| self.read(event)).collect();
                let bytes = events.iter().map(WatchEvent::bytes).sum();
                self.buffer.push_gap(WatchItem::NetChanges(events), bytes);
            }
            GapPart::End => {
                self.progress(revision(response.header.unwrap_or_default().revision));
            }
            GapPart::None => return Delivery::Invalid("an unknown part of a gap"),
        }
        Delivery::Done
    }

    fn deliver(&mut self, complete: CompleteRevisions) {
        let Some(last) = complete.last else { return };
        // The cursor follows the events. The header's revision can be ahead of events that are still to come, and
        // resuming there would lose the rest of a replay (gazette/core issue 337).
        self.reached(last);
        if complete.events.is_empty() {
            // Only advances the position, since all events were filtered out.
            self.buffer.progress(last);
        } else {
            self.buffer
                .push(Batch::new(complete.events, last), complete.bytes);
        }
    }

    /// Converts an event. Returns `None` for a key outside of the range, which is possible if the range consists of two
    /// intervals.
    fn read(&self, event: mvccpb::Event) -> Option<WatchEvent> {
        let event = Namespace::default().event(event, self.spec.prev_kv)?;
        self.spec.range.contains(event.kv().key()).then_some(event)
    }

    /// Records that the server has delivered everything up to `revision`. The cursor never moves backwards, or past a
    /// future start. Returns true if it moved.
    pub(crate) fn progress(&mut self, revision: Revision) -> bool {
        let due = self.next.is_some_and(|next| next <= revision);
        // Moving past a partial revision would make its remaining events look like repetitions.
        let whole = self.partial.revision == Revision::ZERO;
        if !due || !whole || !matches!(self.phase, Phase::Active(_)) {
            return false;
        }
        self.reached(revision);
        self.buffer.progress(revision);
        true
    }

    /// Returns the number of progress requests sent before the watcher was created, if the store had not reached
    /// `revision` at that time. A progress notification for `revision` then certainly is newer than the watcher.
    pub(crate) fn requests_if_created_before(&self, revision: Revision) -> Option<u64> {
        let is_served = matches!(self.phase, Phase::Active(_));
        self.creation
            .revision
            .filter(|at| is_served && *at < revision)
            .map(|_| self.creation.requests)
    }

    /// Returns whether the newest progress notification is certainly newer than the watcher, and thus covers it.
    pub(crate) fn is_covered_by(&self, progress: &Progress) -> bool {
        progress.is_notified_after(self.creation.requests)
    }

    fn reached(&mut self, revision: Revision) {
        // Resuming at `revision` itself would deliver its events twice (etcd issue 15248).
        self.next = Some(revision.next());
        self.seen = self.seen.max(revision);
    }

    /// Records that the server has created the watcher. Returns the duration of the interruption before that, if there
    /// was one.
    pub(crate) fn created(
        &mut self,
        id: i64,
        endpoint: &Endpoint,
        now: Instant,
    ) -> Option<Duration> {
        spans::served(&self.span, id, endpoint, self.next);
        self.phase = Phase::Active(id);
        self.refreshed = false;
        self.outdated = 0;
        self.buffer.created();
        self.interrupted
            .take()
            .map(|since| now.duration_since(since))
    }

    /// Returns the delay before the watcher is created again after a refusal because of outdated credentials.
    pub(crate) fn outdated(&mut self) -> Duration {
        const DOUBLINGS: u32 = 6;
        let pause = OUTDATED_PAUSE * (1 << self.outdated.min(DOUBLINGS));
        self.outdated += 1;
        pause
    }

    /// Removes the watcher from its stream. Partially received revisions are dropped, since the server sends them
    /// again. Returns true if there was one. `since` is when events stopped arriving.
    pub(crate) fn interrupt(&mut self, why: &Interruption, since: Instant) -> bool {
        let lost = std::mem::take(&mut self.partial).revision > Revision::ZERO;
        if self.interrupted.is_none() && matches!(self.phase, Phase::Active(_)) {
            self.interrupted = Some(since);
            spans::interrupted(&self.span, why);
            self.buffer.interrupted(why.clone());
        }
        if matches!(why, Interruption::SlowConsumer) {
            self.phase = Phase::Paused;
            return lost;
        }
        // The token may have expired again before the next stream opens.
        self.refreshed = false;
        // A paused watcher waits for its program, whatever happens to the stream: it would only overflow again.
        if self.phase != Phase::Paused {
            self.phase = Phase::NeedsRead;
        }
        lost
    }

    /// Resumes the watcher after its buffer has been emptied.
    pub(crate) fn unpause(&mut self) {
        if self.phase == Phase::Paused {
            self.phase = Phase::NeedsRead;
        }
    }
}
