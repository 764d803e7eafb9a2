//! Provides the history from which a stream's events are taken.
//!
//! Uses chunks in memory if possible. Otherwise the stream needs a [`HistoryRead`], and sends no events until its result
//! arrives. Releases all history while the outbox is full, so that a slow client uses no memory for it.

use std::collections::HashMap;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};
use stentor_proto::Revision;

use crate::catch_up::{self, CatchUpPhase, MissedRevisions, ReadStrategy};
use crate::collections::span::Span;
use crate::engine::{HistoryRead, Hub, StoreRevisions};
use crate::history::chunk::{Events, HistoryChunk, PrevKv};
use crate::history::excerpt::{Excerpt, RemainingEvents};
use crate::history::origin::EventOrigin;
use crate::history::outline::{Measurement, Outline};
use crate::history::read_ahead::{ReadAhead, ReadAheadWindow, Upcoming};
use crate::outbox::{EncodedEvent, EventRange};
use crate::read::{MeasureRequest, ReadRequest, is_creation};
use crate::watcher::{Watcher, WatcherKey};

/// The history that a stream currently holds. Where a method returns a [`HistoryRead`] as its `Err`, nothing has
/// failed: the caller runs that read and tries again.
pub(super) struct HeldHistory {
    hub: Arc<Hub>,
    /// True while the stream waits for a [`HistoryRead`].
    pub(super) is_reading: bool,
    /// Number of unsynced watchers that divide the stream's share of the cache, as of the last turn; at least 1.
    readers: u32,
    /// Where the events of the current response are read.
    pub(super) origin: EventOrigin,
    /// The chunk that events are taken from.
    pub(super) chunk: Option<Arc<HistoryChunk>>,
    /// The chunks for the next turns of unsynced watchers.
    read_ahead: HashMap<WatcherKey, Arc<HistoryChunk>>,
    read_ahead_window: ReadAheadWindow,
    /// Events of the large response, if no chunk has them.
    pub(super) excerpt: Option<Excerpt>,
    /// Previous key-value pairs from the last read.
    prev_kvs: HashMap<ChangeId, PrevKv>,
    /// The result of the last read for an outlined revision. It isn't released, since it may have taken many reads.
    pub(super) measurement: Option<Box<Measurement>>,
    /// Set to the hub's tip when a read finds that history ends before the wanted revision, because the store was just
    /// replaced by an older one. The stream reads no further until the hub reports a new tip.
    pub(super) exhausted_at: Option<StoreRevisions>,
}

impl HeldHistory {
    pub(super) fn new(hub: Arc<Hub>) -> HeldHistory {
        HeldHistory {
            hub,
            is_reading: false,
            readers: 1,
            origin: EventOrigin::History,
            chunk: None,
            read_ahead: HashMap::new(),
            read_ahead_window: ReadAheadWindow::default(),
            excerpt: None,
            prev_kvs: HashMap::new(),
            measurement: None,
            exhausted_at: None,
        }
    }

    /// Returns whether reading is pointless until the hub reports a new tip; see [`HeldHistory::exhausted_at`].
    pub(super) fn is_exhausted(&self, tip: StoreRevisions) -> bool {
        // The older store may have reached the same tip since.
        self.exhausted_at == Some(tip) && self.hub.history.view().revision() < tip.revision
    }

    /// Returns a chunk with the next changes of an unsynced watcher. If the chunk isn't in memory, the `Err` is what has
    /// to be [read](HeldHistory::read_changes).
    pub(super) fn for_unsynced(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        tip: Revision,
        phase: CatchUpPhase,
        strategy: &mut ReadStrategy,
        unsynced_count: usize,
    ) -> Result<Arc<HistoryChunk>, MissedRevisions> {
        self.readers = unsynced_count as u32;

        if let Some(chunk) = self.read_ahead.remove(&key) {
            self.chunk = Some(chunk);
        }
        let chunk = match self.take_held(watcher.from(), Some(&watcher.span)) {
            Some(held) => held,
            None => catch_up::from_memory(&self.hub, watcher, tip, phase, strategy)?,
        };
        Ok(self.hold(chunk))
    }

    /// Returns the read that fetches a watcher's missed changes. The next watchers, in `queued`, may share the read.
    pub(super) fn read_changes<'a>(
        &mut self,
        (key, watcher): (WatcherKey, &'a Watcher),
        missed: MissedRevisions,
        queued: impl Iterator<Item = (WatcherKey, &'a Watcher)>,
    ) -> HistoryRead {
        let sharing = self
            .read_ahead_window
            .for_next_read()
            .min(self.readers as usize);
        let may_share = sharing > 1 && self.origin == EventOrigin::History;
        let upcoming = std::iter::once((key, watcher))
            .chain(queued)
            .take(if may_share { sharing } else { 0 })
            .map(|(key, watcher)| Upcoming::of(key, watcher))
            .collect();

        // Divide the cache among the unsynced watchers, so that each one's sparse chunk stays cached until its next
        // turn.
        let chunk_bytes = self.hub.chunk_bytes_among(self.readers as usize);
        let read = self.read(ReadRequest::Changes {
            watcher: key,
            missed,
            upcoming,
        });
        HistoryRead {
            chunk_bytes,
            ..read
        }
    }

    /// Holds what was read for the next turns.
    pub(super) fn hold_read_ahead(&mut self, read_ahead: ReadAhead) {
        self.read_ahead = read_ahead.chunks;
        self.prev_kvs = read_ahead.prev_kvs;
    }

    /// Lets go of the held chunk, and returns it if it [covers](HistoryChunk::covers) `revision`.
    fn take_held(&mut self, revision: Revision, span: Option<&Span>) -> Option<Arc<HistoryChunk>> {
        let held = self.chunk.take()?;
        held.covers(revision, span).then_some(held)
    }

    /// Keeps a chunk for the next responses, even if the cache evicts it.
    fn hold(&mut self, chunk: Arc<HistoryChunk>) -> Arc<HistoryChunk> {
        self.chunk = Some(chunk.clone());
        chunk
    }

    /// Returns a complete chunk with the records of `revision`, if that is among the recent commits.
    pub(super) fn for_synced(&mut self, revision: Revision) -> Option<Arc<HistoryChunk>> {
        let chunk = self.with_records(revision)?;
        let is_recent = revision >= self.hub.oldest_in_memory();
        is_recent.then_some(chunk)
    }

    /// Returns a complete chunk with the records of `revision`, if it is in memory. Only unsynced watchers use outlines.
    pub(super) fn with_records(&mut self, revision: Revision) -> Option<Arc<HistoryChunk>> {
        self.in_memory(revision, None)
            .filter(|chunk| !chunk.is_outlined())
    }

    /// Returns a chunk that [covers](HistoryChunk::covers) `revision` if it is in memory, and holds on to it.
    pub(super) fn in_memory(
        &mut self,
        revision: Revision,
        span: Option<&Span>,
    ) -> Option<Arc<HistoryChunk>> {
        let chunk = match self.take_held(revision, span) {
            Some(held) => held,
            None => self.hub.chunk_in_memory(revision, span)?,
        };
        Some(self.hold(chunk))
    }

    /// Returns a chunk with the next events of a large response, and the change before which it is complete. If the
    /// chunk isn't in memory, the `Err` is the read that fetches it.
    pub(super) fn next_events(
        &mut self,
        remaining: RemainingEvents,
    ) -> Result<(Arc<HistoryChunk>, ChangeId), HistoryRead> {
        if let Some(excerpt) = &self.excerpt
            && excerpt.serves(&remaining)
        {
            return Ok((excerpt.chunk.clone(), excerpt.end));
        }
        self.excerpt = None;

        if let Some(chunk) = self.in_memory(remaining.from.revision, Some(&remaining.span))
            && !chunk.is_outlined()
        {
            let end = chunk.to.next().into();
            return Ok((chunk, end));
        }

        Err(self.read(ReadRequest::Excerpt(remaining)))
    }

    /// Returns the position and size of a watcher's events in a revision that is too large for memory. Until all of
    /// them are measured, the `Err` is the read that measures the next ones.
    pub(super) fn measure(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        revision: Revision,
        outline: &Outline,
    ) -> Result<Option<EventRange>, HistoryRead> {
        let measured = match self.measurement.take() {
            Some(unfinished)
                if unfinished.watcher == key && unfinished.next.revision == revision =>
            {
                *unfinished
            }
            _ => Measurement {
                watcher: key,
                next: revision.into(),
                events: None,
            },
        };

        let Some((next, last)) = outline.next_part(&watcher.span, measured.next) else {
            return Ok(measured.events);
        };

        let request = MeasureRequest {
            measurement: Box::new(Measurement { next, ..measured }),
            span: watcher.span.clone(),
            options: watcher.options,
            last,
        };
        Err(self.read(ReadRequest::Measure(request)))
    }

    /// Returns the previous key-value pairs of changes, stopping at the first pair that isn't in memory.
    ///
    /// The first `piece_bytes` of events are encoded now, and need their pairs. For later events, the size of the pair
    /// is sufficient.
    pub(super) fn prev_kvs(
        &self,
        changes: Events<'_>,
        piece_bytes: usize,
    ) -> impl Iterator<Item = PrevKv> {
        let mut bytes = 0;
        changes.records().map_while(move |record| {
            let prev_kv = self.prev_kv(record)?;
            bytes += EncodedEvent::len_with(record, prev_kv.pair_len());
            match prev_kv {
                PrevKv::Size(_) if bytes <= piece_bytes => None,
                _ => Some(prev_kv),
            }
        })
    }

    fn prev_kv(&self, record: &Record) -> Option<PrevKv> {
        if is_creation(record) {
            return Some(PrevKv::Absent);
        }
        self.prev_kvs
            .get(&record.id)
            .cloned()
            .or_else(|| self.hub.prev_kv_in_memory(record))
    }

    /// Returns how many bytes of previous pairs are worth reading ahead. They are wasted unless the cache keeps them.
    pub(super) fn read_ahead_bytes(&self) -> usize {
        self.hub.chunk_bytes_among(self.readers as usize) / 4
    }

    /// Creates a read, and marks the stream as waiting for its result.
    pub(super) fn read(&mut self, request: ReadRequest) -> HistoryRead {
        self.is_reading = true;
        HistoryRead {
            hub: self.hub.clone(),
            prev_kvs: self.hub.prev_kvs(),
            chunk_bytes: self.hub.chunk_bytes(),
            origin: self.origin,
            request: Box::new(request),
        }
    }

    /// Holds previous pairs that were read for changes of `chunk`.
    pub(super) fn hold_prev_kvs(
        &mut self,
        chunk: Arc<HistoryChunk>,
        found: Vec<(ChangeId, PrevKv)>,
    ) {
        self.prev_kvs = found.into_iter().collect();
        if self.excerpt.is_none() {
            self.chunk = Some(chunk);
        }
    }

    /// Releases everything that was read.
    pub(super) fn release(&mut self) {
        self.readers = 1;
        self.chunk = None;
        self.read_ahead_window.end_fill(self.read_ahead.len());
        self.read_ahead = HashMap::new();
        self.excerpt = None;
        self.prev_kvs = HashMap::new();
    }
}
