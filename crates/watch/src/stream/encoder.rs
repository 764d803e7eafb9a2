//! Selects and encodes the events of a watcher.
//!
//! Keeps the events that were encoded last. If they were sent to a synced watcher, other watchers with the same range
//! and options receive the same bytes, after their own *head*: the response header and the watch id. This module
//! doesn't decide which watcher is served next.

use std::sync::Arc;

use prost::Message;
use stentor_conventions::invariants::{Violation, should_audit};
use stentor_conventions::{audit, invariant};
use stentor_proto::Revision;

use super::Stop;
use super::chunks::HeldHistory;
use super::large::LargeResponse;
use super::output::ResponseOutput;
use super::reply::empty_response;
use crate::collections::span::Span;
use crate::engine::{HeaderFn, Outbox, StreamOptions};
use crate::history::chunk::{ChunkSelection, Events, HistoryChunk, PrevKv, encode_event};
use crate::integrity::InternalError;
use crate::outbox::{EventRange, MAX_EVENTS_BYTES, PIECE_BYTES, append_head};
use crate::read::{PrevKvsRequest, ReadRequest};
use crate::watcher::{Watcher, WatcherKey, WatcherOptions};

/// The next events of a watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct SelectedEvents {
    /// The watcher's cursor after these events.
    pub(super) next: Revision,
    /// The events of the next response, in whole revisions; `None` if there are none below `next`.
    pub(super) events: Option<EventRange>,
}

impl SelectedEvents {
    /// Returns the encoded size of the events.
    pub(super) fn bytes(&self) -> u64 {
        self.events.map_or(0, |events| events.bytes as u64)
    }

    /// Returns false if the events exceed the largest message, and the watcher doesn't accept fragments.
    fn can_be_sent_to(&self, watcher: &Watcher) -> bool {
        self.bytes() <= MAX_EVENTS_BYTES as u64 || watcher.options.fragment()
    }

    /// Checks that the cursor advances, and passes no event that isn't sent. The events were selected among the
    /// revisions `from` to `to` of `chunk`.
    fn check(
        &self,
        watcher: &Watcher,
        chunk: &HistoryChunk,
        (from, to): (Revision, Revision),
    ) -> Result<(), Violation> {
        let last = self.next.previous();
        invariant!(
            chunk.from <= from && from <= last && last <= to.min(chunk.to),
            "watcher {} wants revisions {from} to {to}, and gets up to {last} from a chunk of {} to {}",
            watcher.id,
            chunk.from,
            chunk.to
        )?;

        if should_audit(chunk.len()) && !chunk.is_outlined() {
            let passed = chunk.between(from, last);
            let wanted = passed.iter().filter(|record| watcher.wants(record)).count();
            audit!(
                chunk.covers(from, Some(&watcher.span))
                    && wanted == self.events.map_or(0, |events| events.count),
                "watcher {} has {wanted} events from revision {from} on, but gets {self:?}",
                watcher.id
            );
        }
        Ok(())
    }
}

/// Encodes the responses that have events, and keeps the last one.
#[derive(Default)]
pub(super) struct EventEncoder {
    /// The last header, as an encoded field.
    header: Vec<u8>,
    header_revision: Revision,
    /// The encoded events that were selected last. Incomplete if they exceed [`PIECE_BYTES`], or if their
    /// revision is outlined.
    events: Vec<u8>,
    /// Set if `events` can be sent to other watchers.
    shared: Option<(SharingKey, SelectedEvents)>,
    /// Buffers that are reused between responses.
    selection: ChunkSelection,
    head: Vec<u8>,
}

/// Everything that determines the events of a response. Watchers for which it is equal get the same bytes.
struct SharingKey {
    span: Span,
    options: WatcherOptions,
    from: Revision,
    to: Revision,
}

impl EventEncoder {
    /// Returns the encoded events that were selected last.
    pub(super) fn events(&self) -> &[u8] {
        &self.events
    }

    /// Releases the memory for selecting, which grows with the size of a revision.
    pub(super) fn release_selection(&mut self) {
        self.selection = ChunkSelection::default();
    }

    /// Releases the encoded events.
    pub(super) fn release(&mut self) {
        let header = std::mem::take(&mut self.header);
        *self = EventEncoder {
            header,
            header_revision: self.header_revision,
            ..EventEncoder::default()
        };
    }

    /// Returns the events that were encoded last, if `watcher` would get exactly the same from revisions `from..=to`.
    pub(super) fn shared(
        &self,
        watcher: &Watcher,
        from: Revision,
        to: Revision,
    ) -> Option<SelectedEvents> {
        let (sharing_key, selected) = self.shared.as_ref()?;
        let is_same = sharing_key.from == from
            && sharing_key.to == to
            && sharing_key.options == watcher.options.of_content()
            && sharing_key.span == watcher.span;
        (is_same && selected.can_be_sent_to(watcher)).then_some(*selected)
    }

    /// Offers the events that were selected last to other watchers with the same range, options and revisions.
    pub(super) fn share(
        &mut self,
        watcher: &Watcher,
        from: Revision,
        to: Revision,
        selected: SelectedEvents,
    ) {
        let sharing_key = SharingKey {
            span: watcher.span.clone(),
            options: watcher.options.of_content(),
            from,
            to,
        };
        self.shared = Some((sharing_key, selected));
    }

    /// Selects and encodes the next events of a watcher among the revisions `from` to `to` of a chunk.
    pub(super) fn select(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        chunk: &Arc<HistoryChunk>,
        (from, to): (Revision, Revision),
        response_bytes: usize,
        held_history: &mut HeldHistory,
    ) -> Result<SelectedEvents, Stop> {
        let selected = match chunk.outline(to) {
            Some(outline) => {
                // Revision `chunk.to` is too large for memory, so the chunk has an outline instead of its records. Only
                // measure the events now. A `LargeResponse` reads and encodes them piece by piece.
                let events = held_history.measure((key, watcher), chunk.to, outline)?;
                self.shared = None;
                self.events.clear();
                SelectedEvents {
                    next: chunk.to.next(),
                    events,
                }
            }
            None => self.select_records(
                (key, watcher),
                chunk,
                (from, to),
                response_bytes,
                held_history,
            )?,
        };

        selected.check(watcher, chunk, (from, to))?;

        if !selected.can_be_sent_to(watcher) {
            return Err(Stop::TooLarge(key));
        }
        Ok(selected)
    }

    /// Like [`EventEncoder::select`], for revisions whose records are in the chunk.
    fn select_records(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        chunk: &Arc<HistoryChunk>,
        revisions: (Revision, Revision),
        response_bytes: usize,
        held_history: &mut HeldHistory,
    ) -> Result<SelectedEvents, Stop> {
        let options = watcher.options;
        let selection = &mut self.selection;
        chunk.select(&watcher.span, revisions, response_bytes, options, selection);

        let mut prev_kvs = None;
        if options.prev_kv() {
            let Some(known) = known_prev_kvs(held_history, chunk, selection, response_bytes)?
            else {
                // Some previous pairs must be read first. Select more changes, to read ahead for the next responses: a
                // disk serves many pairs at once almost as fast as one.
                let byte_budget = held_history.read_ahead_bytes().max(response_bytes);
                chunk.select(&watcher.span, revisions, byte_budget, options, selection);
                let request = PrevKvsRequest {
                    watcher: Some(key),
                    chunk: chunk.clone(),
                    positions: selection.positions.clone(),
                    byte_budget,
                };
                return Err(Stop::Read(held_history.read(ReadRequest::PrevKvs(request))));
            };
            prev_kvs = Some(known);
        }

        let events = Events::new(chunk, &selection.positions, prev_kvs.as_deref())?;
        self.shared = None;
        Ok(pack_revisions(
            events,
            selection.to,
            response_bytes,
            &mut self.events,
        )?)
    }

    /// Sends the events that were selected last to a watcher.
    pub(super) fn send(
        &mut self,
        events: EventRange,
        watcher: &mut Watcher,
        revision: Revision,
        options: &StreamOptions,
        output: &mut ResponseOutput,
        out: &mut dyn Outbox,
    ) -> Result<(), Violation> {
        self.encode_head(watcher.id, revision, &options.header);
        watcher.count(events.count as u64, events.bytes as u64);

        let is_fragmented = watcher.options.fragment()
            && events.count > 1
            && self.head.len() + events.bytes >= options.fragment_bytes;
        let is_fully_encoded = events.bytes == self.events.len();

        if is_fully_encoded && !is_fragmented {
            output.send(&self.head, &self.events, out)
        } else {
            let fragment_bytes = is_fragmented.then_some(options.fragment_bytes);
            let response = LargeResponse::new(watcher, self.head.clone(), events, fragment_bytes);
            output.begin_large(response, out)
        }
    }

    /// Encodes the fields that precede the events of a response.
    fn encode_head(&mut self, watch_id: i64, revision: Revision, header: &HeaderFn) {
        if self.header_revision != revision || self.header.is_empty() {
            self.header = empty_response(header, revision).encode_to_vec();
            self.header_revision = revision;
        }

        self.head.clear();
        append_head(&mut self.head, &self.header, watch_id);
    }
}

/// Returns the previous pairs of the selected changes, or `None` if they have to be read first.
///
/// If only the pairs of the first revisions are in memory, and those fill a response, the selection is truncated to them.
fn known_prev_kvs(
    held_history: &HeldHistory,
    chunk: &HistoryChunk,
    selection: &mut ChunkSelection,
    response_bytes: usize,
) -> Result<Option<Vec<PrevKv>>, InternalError> {
    let changes = Events::new(chunk, &selection.positions, None)?;
    let mut known: Vec<_> = held_history.prev_kvs(changes, PIECE_BYTES).collect();
    let Some(first_unknown) = changes.record(known.len()) else {
        return Ok(Some(known));
    };

    // A response has only whole revisions, so it must end before the revision with the unknown pair.
    let incomplete_revision = first_unknown.id.revision;
    let end = chunk.position_of(incomplete_revision.into());
    let usable_count = selection.positions.partition_point(|at| *at < end);

    let events = Events::new(
        chunk,
        &selection.positions[..usable_count],
        Some(&known[..usable_count]),
    )?;
    if usable_count == 0 || events.encoded_len() < response_bytes {
        return Ok(None);
    }

    selection.positions.truncate(usable_count);
    selection.to = incomplete_revision.previous();
    known.truncate(usable_count);
    Ok(Some(known))
}

/// Encodes as many whole revisions as fit into `response_bytes`, but at least one. `events` contains all events of the
/// watcher up to revision `to`.
fn pack_revisions(
    events: Events<'_>,
    to: Revision,
    response_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<SelectedEvents, InternalError> {
    out.clear();
    // Growing step by step would copy everything once more.
    out.reserve_exact(events.encoded_len().min(PIECE_BYTES));

    // `packed` covers all events so far. `earlier_revisions` omits the current revision, so a response can end there.
    let mut packed: Option<EventRange> = None;
    let mut earlier_revisions: Option<EventRange> = None;
    for (record, prev_kv) in events.iter() {
        if packed.is_some_and(|packed| packed.last.revision != record.id.revision) {
            earlier_revisions = packed;
        }

        // A revision that doesn't fit goes into the next response, unless it is the first.
        let extended = EventRange::extended(packed, record, prev_kv.and_then(PrevKv::pair_len));
        if extended.bytes > response_bytes
            && let Some(fitting) = earlier_revisions
        {
            out.truncate(fitting.bytes);
            return Ok(SelectedEvents {
                next: record.id.revision,
                events: Some(fitting),
            });
        }

        // Beyond `PIECE_BYTES`, events are only measured. A `LargeResponse` encodes them later.
        if extended.bytes <= PIECE_BYTES {
            encode_event(record, prev_kv)?.append_to(out);
        }
        packed = Some(extended);
    }

    Ok(SelectedEvents {
        next: to.next(),
        events: packed,
    })
}
