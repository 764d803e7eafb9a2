use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb;
use tokio::time::Instant;
use tracing::Span;

use crate::epochs::StoreState;
use crate::fault::OUTDATED_AUTH_DELAY;
use crate::keyspace::{KnownCluster, Migration, Namespace, revision};
use crate::kv::ReadPoint;
use crate::transport::{Purpose, spans};
use crate::watch::buffer::WatchBuffer;
use crate::watch::resume::progress::ProgressSchedule;
use crate::watch::resume::version::ServerKind;
use crate::{Batch, Endpoint, Error, Interruption, KeyRange, Revision, WatchEvent, WatchItem};

/// Id of a watcher within the client. It stays the same on every stream.
pub(crate) type WatcherId = u64;

/// Parameters of a watch.
#[derive(Clone, Debug)]
pub(crate) struct Spec {
    pub(crate) range: KeyRange,
    pub(crate) start: StartPoint,
    /// Cluster in which `start` was determined, if known.
    pub(crate) cluster: KnownCluster,
    /// An epoch whose history includes the revision before `start`; 0 if it is unknown.
    pub(crate) epoch: u64,
    pub(crate) prev_kv: bool,
    pub(crate) skip_puts: bool,
    pub(crate) skip_deletes: bool,
    /// Whether to ask for fragments, if the program has chosen.
    pub(crate) fragment: Option<bool>,
    pub(crate) own_stream: bool,
    /// The kind of connection, if the stream isn't read while the buffer is full. Requires `own_stream`.
    pub(crate) backpressure: Option<Purpose>,
    /// True if the server may send net changes, the last change of each key, in place of compacted events. Requires
    /// `backpressure`.
    pub(crate) net_changes: bool,
    /// True if the program also wants the server's messages.
    pub(crate) responses: bool,
}

impl Spec {
    /// Creates a specification for all changes of a range.
    pub(crate) fn new(range: KeyRange, start: StartPoint) -> Spec {
        let cluster = KnownCluster::default();
        Spec {
            range,
            start,
            cluster,
            epoch: 0,
            prev_kv: false,
            skip_puts: false,
            skip_deletes: false,
            fragment: None,
            own_stream: false,
            backpressure: None,
            net_changes: false,
            responses: false,
        }
    }

    fn first_distance(&self) -> StartDistance {
        if self.own_stream {
            StartDistance::Alone
        } else {
            StartDistance::Near
        }
    }
}

/// Start of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartPoint {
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
pub(crate) enum StartDistance {
    /// Up to date, or not known yet.
    Near,
    /// The watcher must first catch up with a long history.
    Behind,
    /// The watcher starts at a future revision.
    Ahead,
    /// The watcher needs a stream for itself, whatever its distance: the program wants that, or it is on a [`Detour`].
    Alone,
}

/// What a watcher needs to get past a large response of etcd. It has a stream of its own for that, until it has caught
/// up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Detour {
    /// True if the stream isn't read while the buffer is full.
    pub(crate) is_paced: bool,
    /// True if the server is asked for fragments, even if it isn't known to be Stentor.
    pub(crate) needs_fragments: bool,
}

/// A watcher that starts at least this many revisions back gets a separate stream. A server replays a shorter history
/// within seconds.
const LONG_HISTORY: i64 = 100_000;

/// State of a watcher, independent of its stream.
#[derive(Debug)]
pub(crate) struct Watcher {
    spec: Spec,
    pub(crate) buffer: WatchBuffer,
    /// The cursor: the lowest revision not delivered yet. `None` until the start of a watch from "now" is known.
    cursor: Option<Revision>,
    /// A revision that the store is known to have reached.
    seen_revision: Revision,
    cluster: KnownCluster,
    /// An [epoch](crate::epochs) whose history includes all revisions below the cursor; 0 if it is unknown.
    epoch: u64,
    pub(crate) phase: WatcherPhase,
    pub(crate) creation: Creation,
    pub(crate) compaction_check: CompactionCheck,
    pub(crate) distance: StartDistance,
    detour: Option<Detour>,
    /// True once the watcher has received everything up to the store's revision at its last read.
    has_caught_up: bool,
    /// Number of streams that have responded and then fallen silent since the watcher last made progress.
    pub(crate) stalled_streams: u32,
    /// Events of the newest revision, while more of them may follow.
    partial: PartialRevision,
    /// True if the watcher was refused and is retrying with a new token. A second refusal is final.
    pub(crate) token_replaced: bool,
    /// Number of refusals because of outdated credentials since the watcher was last served.
    outdated_auth_refusals: u32,
    /// Start of the current interruption; `None` while the watcher is served.
    interrupted_since: Option<Instant>,
    pub(crate) span: Span,
}

/// Phase of a watcher on its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatcherPhase {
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

/// The read that shows whether an old etcd still has all events of the revision at a watcher's cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionCheck {
    NotRequested,
    /// The watcher's read is at this revision, which precedes its cursor, or at an earlier one.
    At(Revision),
    /// The revision of that read was compacted.
    Failed,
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
    Failed(Violation),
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
    pub(crate) fn new(spec: Spec, buffer: WatchBuffer) -> Watcher {
        let (cursor, seen_revision) = match spec.start {
            StartPoint::Now => (None, Revision::ZERO),
            StartPoint::From(revision) => (Some(revision.max(Revision::FIRST)), Revision::ZERO),
            StartPoint::After(revision) => (Some(revision.next()), revision),
        };
        if let StartPoint::After(revision) = spec.start {
            buffer.set_start(revision);
            buffer.set_epoch(spec.epoch);
        }

        Watcher {
            span: spans::watch(&spec.range),
            cluster: spec.cluster,
            epoch: spec.epoch,
            distance: spec.first_distance(),
            spec,
            buffer,
            cursor,
            seen_revision,
            phase: WatcherPhase::NeedsRead,
            creation: Creation::default(),
            compaction_check: CompactionCheck::NotRequested,
            detour: None,
            has_caught_up: false,
            stalled_streams: 0,
            partial: PartialRevision::default(),
            token_replaced: false,
            outdated_auth_refusals: 0,
            interrupted_since: None,
        }
    }

    /// Returns whether the server delivers events to the watcher.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.phase, WatcherPhase::Active(_))
    }

    /// Returns the buffer if the stream must wait for room in it.
    pub(crate) fn backpressure(&self) -> Option<(&WatchBuffer, Purpose)> {
        let is_paced = self.detour.is_some_and(|detour| detour.is_paced);
        let of_detour = is_paced.then_some(Purpose::PacedWatch);
        Some((&self.buffer, self.spec.backpressure.or(of_detour)?))
    }

    /// Returns whether the program wants the server's messages.
    pub(crate) fn is_raw(&self) -> bool {
        self.spec.responses
    }

    pub(crate) fn detour(&self) -> Option<Detour> {
        self.detour
    }

    /// Starts, changes or ends a detour. The watcher must not be in a group, since it needs another one.
    pub(crate) fn set_detour(&mut self, detour: Option<Detour>) {
        self.detour = detour;
        self.has_caught_up = false;
        self.distance = match detour {
            Some(_) => StartDistance::Alone,
            None => self.spec.first_distance(),
        };
    }

    /// Returns whether the watcher is on a detour that it no longer needs.
    pub(crate) fn has_finished_detour(&self) -> bool {
        self.detour.is_some() && self.has_caught_up && self.partial.revision == Revision::ZERO
    }

    /// Returns whether to ask a server for fragments.
    fn asks_for_fragments(&self, server: ServerKind) -> bool {
        let by_default = server == ServerKind::Stentor || self.needs_fragments();
        self.spec.fragment.unwrap_or(by_default)
    }

    /// Returns whether a response was too large to be sent whole.
    pub(crate) fn needs_fragments(&self) -> bool {
        self.detour.is_some_and(|detour| detour.needs_fragments)
    }

    /// Returns whether a detour with fragments may help. The kind of server doesn't tell, since a watcher can be created
    /// before its stream has shown to be Stentor's.
    pub(crate) fn can_fall_back_on_fragments(&self) -> bool {
        self.spec.fragment.is_none() && !self.needs_fragments()
    }

    /// Returns a key that every user with permission to watch the range can read.
    pub(crate) fn readable_key(&self) -> Bytes {
        self.spec.range.covering().start().clone()
    }

    /// Returns the request to create the watcher at its cursor, or `None` if it has no cursor yet.
    pub(crate) fn create_request(&self, server: ServerKind) -> Option<WatchCreateRequest> {
        let start_revision = self.cursor?.get();
        let (key, range_end) = self.spec.range.covering().to_wire();

        let mut filters = Vec::new();
        if self.spec.skip_puts {
            filters.push(FilterType::Noput as i32);
        }
        if self.spec.skip_deletes {
            filters.push(FilterType::Nodelete as i32);
        }

        Some(WatchCreateRequest {
            key,
            range_end,
            start_revision,
            // Unrequested progress notifications are rare, but reliable even on old servers.
            progress_notify: true,
            filters,
            prev_kv: self.spec.prev_kv,
            watch_id: 0,
            fragment: self.asks_for_fragments(server),
            net_changes: self.spec.net_changes,
        })
    }

    /// Checks that a response comes from the same cluster as the previous ones, or from one that continues it.
    pub(crate) fn check_cluster(
        &mut self,
        cluster: u64,
        migration: Option<Migration>,
    ) -> Result<(), Error> {
        self.cluster
            .check_across(migration, cluster, self.seen_revision)
    }

    /// Returns a revision that the store is known to have reached.
    pub(crate) fn seen_revision(&self) -> Revision {
        self.seen_revision
    }

    /// Returns the point up to which the watcher has everything, unless it has no cursor yet.
    pub(crate) fn point(&self) -> Option<ReadPoint> {
        Some(ReadPoint {
            revision: self.cursor?.previous(),
            cluster: self.cluster,
            epoch: self.epoch,
        })
    }

    /// Checks the state of the store, and queues the watcher for creation. Fails if the store has lost revisions that
    /// the watcher knows of.
    pub(crate) fn accept_store(&mut self, store: &StoreState) -> Result<(), Error> {
        let store_revision = store.revision();
        if store_revision < self.seen_revision {
            let text = format!(
                "the store is at revision {store_revision}, but was at {} before",
                self.seen_revision
            );
            return Err(Error::history_reset(self.cluster.id(), text));
        }

        if let Some(point) = self.point() {
            store.check(point)?;
        }

        // Fix the start of a watch from "now" before the first create request. If the server chose the start and the
        // stream broke before its response, the next request would start later, and miss the events in between.
        if self.cursor.is_none() {
            self.cursor = Some(store_revision.next());
            self.buffer.set_start(store_revision);
        }

        if self.epoch == 0 && self.cursor <= Some(store_revision.next()) {
            self.set_epoch(store.header.epoch);
        }

        self.seen_revision = store_revision;
        self.has_caught_up = false;
        self.phase = WatcherPhase::Queued;
        Ok(())
    }

    /// Makes a queued watcher wait for a [`CompactionCheck`], unless it has had one or needs no past revision.
    pub(crate) fn request_compaction_check(&mut self) {
        // The first revision has no events.
        if let Some(cursor) = self.cursor
            && Revision::FIRST < cursor
            && cursor <= self.seen_revision
            && self.compaction_check == CompactionCheck::NotRequested
        {
            self.compaction_check = CompactionCheck::At(cursor.previous());
            self.phase = WatcherPhase::NeedsRead;
        }
    }

    /// Returns the revision at which the watcher needs its read, if that isn't the newest.
    pub(crate) fn revision_to_check(&self) -> Option<Revision> {
        match self.compaction_check {
            CompactionCheck::At(revision) => Some(revision),
            CompactionCheck::NotRequested | CompactionCheck::Failed => None,
        }
    }

    /// Returns the revision to report if the server has cancelled the watcher because it has `compacted` at one.
    ///
    /// Programs watch again from that revision. If the server has lost its deletes, they have to begin at the next.
    pub(crate) fn first_complete_revision(&self, compacted: Revision) -> Revision {
        if self.compaction_check == CompactionCheck::Failed && self.cursor == Some(compacted) {
            compacted.next()
        } else {
            compacted
        }
    }

    /// Updates the distance between the cursor and the store's revision. Returns true if the watcher must move to a
    /// separate stream.
    pub(crate) fn classify_distance(&mut self, store_revision: Revision) -> bool {
        let Some(cursor) = self.cursor else {
            return false;
        };
        // A watcher moves at most once. A resuming watcher doesn't move at all: the rest of its group was disconnected
        // at the same time, and is just as far behind.
        if self.distance != StartDistance::Near || self.interrupted_since.is_some() {
            return false;
        }

        if cursor > store_revision.next() {
            self.distance = StartDistance::Ahead;
        } else if store_revision.get() - cursor.get() >= LONG_HISTORY {
            self.distance = StartDistance::Behind;
        }
        self.distance != StartDistance::Near
    }

    /// Copies a response without the events that were delivered before. Returns `None` if the program didn't ask
    /// for raw responses, or if all events are repetitions.
    fn copy_raw_response(&self, response: &WatchResponse) -> Option<WatchResponse> {
        if !self.spec.responses {
            return None;
        }

        let mut copy = response.clone();
        // etcd's headers have no epoch, and the program hasn't asked for one.
        if let Some(header) = &mut copy.header {
            header.epoch = 0;
        }
        copy.events
            .retain(|event| revision_of(event) >= self.cursor);

        let has_only_repetitions = copy.events.is_empty() && !response.events.is_empty();
        if has_only_repetitions {
            None
        } else {
            Some(copy)
        }
    }

    /// Queues a response without events, if the program asked for raw responses.
    pub(crate) fn forward_raw_response(&self, response: &WatchResponse) {
        if let Some(copy) = self.copy_raw_response(response) {
            self.buffer.response(copy);
        }
    }

    /// Processes a response or fragment with events. Events below the cursor are dropped, and counted in
    /// `stale_events`.
    pub(crate) fn receive_events(
        &mut self,
        response: WatchResponse,
        stale_events: &mut u64,
    ) -> Delivery {
        // Copy first: the cursor filters the copy, and `assemble_revisions` moves the cursor.
        let copy = self.copy_raw_response(&response);
        let delivery = self.assemble_revisions(response, stale_events);

        if delivery == Delivery::Done
            && let Some(copy) = copy
        {
            self.buffer.response(copy);
        }
        delivery
    }

    /// Groups events by their revision. Only complete revisions go into the buffer.
    fn assemble_revisions(&mut self, response: WatchResponse, stale_events: &mut u64) -> Delivery {
        let Some(cursor) = self.cursor else {
            return Delivery::Failed(bug!(
                "received events of {:?} without a cursor",
                self.spec.range
            ));
        };

        let epoch = response.header.unwrap_or_default().epoch;
        let mut complete = CompleteRevisions::default();
        for event in response.events {
            let Some(event_revision) = revision_of(&event) else {
                return Delivery::Invalid("an event without a key");
            };
            if event_revision < cursor {
                // The member is behind the previous one, or the server repeats events.
                *stale_events += 1;
                continue;
            }
            if event_revision < self.partial.revision {
                return Delivery::Invalid("a revision after a higher one");
            }

            if event_revision > self.partial.revision {
                complete.add(std::mem::take(&mut self.partial));
                self.partial.revision = event_revision;
            }
            if let Some(event) = self.convert_event(event) {
                self.partial.bytes += event.bytes();
                self.partial.events.push(event);
            }
        }

        // Fragments can end within a revision. It is complete only when a later one begins, or with the last fragment.
        if !response.fragment {
            complete.add(std::mem::take(&mut self.partial));
        }

        // Check for room before `deliver` moves the cursor, so that the dropped events are requested again.
        if self.backpressure().is_none()
            && !self.buffer.has_room(complete.bytes + self.partial.bytes)
        {
            self.partial = PartialRevision::default();
            return Delivery::Overflow;
        }

        self.deliver(complete, epoch);
        Delivery::Done
    }

    /// Processes one part of a gap, in which the server sends net changes in place of compacted events. Only the end of
    /// the gap moves the cursor, so an interrupted gap starts again.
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
                let events: Vec<_> = events
                    .filter_map(|event| self.convert_event(event))
                    .collect();
                let bytes = events.iter().map(WatchEvent::bytes).sum();
                self.buffer.push_gap(WatchItem::NetChanges(events), bytes);
            }
            GapPart::End => {
                self.apply_progress(response.header.unwrap_or_default());
            }
            GapPart::None => return Delivery::Invalid("an unknown part of a gap"),
        }
        Delivery::Done
    }

    /// Moves complete revisions into the buffer, and the cursor past them.
    fn deliver(&mut self, complete: CompleteRevisions, epoch: u64) {
        let Some(last) = complete.last else { return };

        // The cursor follows the events. The header's revision can be ahead of events that are still to come, and
        // resuming there would lose the rest of a replay (gazette/core issue 337).
        self.advance_cursor_past(last, epoch);

        if complete.events.is_empty() {
            // All events were filtered out, but the watch's position still advances.
            self.buffer.progress(last);
        } else {
            self.buffer
                .push(Batch::new(complete.events, last), complete.bytes);
        }
    }

    /// Converts an event. Returns `None` for a key outside of the range, which is possible if the range consists of two
    /// intervals.
    fn convert_event(&self, event: mvccpb::Event) -> Option<WatchEvent> {
        let event = Namespace::default().event(event, self.spec.prev_kv)?;
        self.spec.range.contains(event.kv().key()).then_some(event)
    }

    /// Records that the server has delivered everything up to the revision of a header. The cursor never moves
    /// backwards, or past a future start. Returns true if it moved.
    pub(crate) fn apply_progress(&mut self, header: ResponseHeader) -> bool {
        let revision = revision(header.revision);

        // Moving past a partial revision would make its remaining events look like repetitions.
        let has_partial_revision = self.partial.revision != Revision::ZERO;
        if has_partial_revision || !self.is_active() {
            return false;
        }

        // Even if the store hasn't changed, the notification shows that no response is stuck.
        self.stalled_streams = 0;
        if self.cursor.is_none_or(|cursor| cursor > revision) {
            return false;
        }

        self.advance_cursor_past(revision, header.epoch);
        self.buffer.progress(revision);
        true
    }

    /// If the watcher was created before the store reached `revision`, returns the number of progress requests that
    /// were sent before its creation. A notification for `revision` must answer a later request.
    pub(crate) fn requests_if_created_before(&self, revision: Revision) -> Option<u64> {
        let created_at = self.creation.revision?;
        if self.is_active() && created_at < revision {
            Some(self.creation.requests)
        } else {
            None
        }
    }

    /// Returns whether the newest progress notification was certainly requested after the watcher's creation, and thus
    /// applies to the watcher.
    pub(crate) fn is_covered_by(&self, progress: &ProgressSchedule) -> bool {
        progress.is_notified_after(self.creation.requests)
    }

    fn set_epoch(&mut self, epoch: u64) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.buffer.set_epoch(epoch);
        }
    }

    /// Moves the cursor because of a response that has named `epoch`. Call it before queueing that response's items.
    fn advance_cursor_past(&mut self, revision: Revision, epoch: u64) {
        self.set_epoch(epoch);
        // Resuming at `revision` itself would deliver its events twice (etcd issue 15248).
        self.cursor = Some(revision.next());
        self.stalled_streams = 0;
        self.has_caught_up = revision >= self.seen_revision;
        self.seen_revision = self.seen_revision.max(revision);
    }

    /// Records that the server has created the watcher. Returns the duration of the interruption before that, if there
    /// was one.
    pub(crate) fn created(
        &mut self,
        id: i64,
        endpoint: &Endpoint,
        now: Instant,
    ) -> Option<Duration> {
        spans::served(&self.span, id, endpoint, self.cursor);
        self.phase = WatcherPhase::Active(id);
        self.token_replaced = false;
        self.outdated_auth_refusals = 0;
        self.buffer.created();

        let since = self.interrupted_since.take()?;
        Some(now.duration_since(since))
    }

    /// Returns the delay before the watcher is created again after a refusal because of outdated credentials.
    pub(crate) fn next_outdated_auth_delay(&mut self) -> Duration {
        const DOUBLINGS: u32 = 6;
        let pause = OUTDATED_AUTH_DELAY * (1 << self.outdated_auth_refusals.min(DOUBLINGS));
        self.outdated_auth_refusals += 1;
        pause
    }

    /// Detaches the watcher from its stream, on which events stopped arriving at `since`. Returns true if this dropped
    /// a partially received revision, which the server will send again.
    pub(crate) fn interrupt(&mut self, why: &Interruption, since: Instant) -> bool {
        let dropped = std::mem::take(&mut self.partial);
        let is_torn = dropped.revision > Revision::ZERO;
        self.compaction_check = CompactionCheck::NotRequested;

        if self.interrupted_since.is_none() && self.is_active() {
            self.interrupted_since = Some(since);
            spans::interrupted(&self.span, why);
            self.buffer.interrupted(why.clone());
        }

        if matches!(why, Interruption::SlowConsumer) {
            self.phase = WatcherPhase::Paused;
            return is_torn;
        }

        // The token may have expired again before the next stream opens.
        self.token_replaced = false;
        // A paused watcher stays paused until its buffer has room, whatever happens to the stream. It would only
        // overflow again.
        if self.phase != WatcherPhase::Paused {
            self.phase = WatcherPhase::NeedsRead;
        }
        is_torn
    }

    /// Resumes the watcher after its buffer has been emptied.
    pub(crate) fn unpause(&mut self) {
        if self.phase == WatcherPhase::Paused {
            self.phase = WatcherPhase::NeedsRead;
        }
    }
}

/// Returns the revision of an event, or `None` if the event lacks its pair.
fn revision_of(event: &mvccpb::Event) -> Option<Revision> {
    event.kv.as_ref().map(|kv| revision(kv.mod_revision))
}
