//! Selects and encodes the events of a watcher.
//!
//! Keeps the events that were encoded last. If they were sent to a synced watcher, other watchers with the same range
//! and options receive the same bytes after their own head. This module doesn't decide which watcher is served next.

use std::sync::Arc;

use prost::Message;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchResponse;

use super::Stop;
use super::chunks::Chunks;
use super::large::LargeResponse;
use super::output::Output;
use crate::collections::span::Span;
use crate::engine::{Outbox, StreamOptions};
use crate::history::chunk::{Chunk, Events, PrevKv, Selection};
use crate::integrity::InternalError;
use crate::outbox::{EncodedEvent, EventRange, MAX_EVENTS_BYTES, PIECE_BYTES, append_head};
use crate::read::Request;
use crate::watcher::{Options, Watcher, WatcherKey};

/// The next events of a watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct Selected {
    /// The watcher needs nothing below this revision any more.
    pub(super) next: Revision,
    /// The events of the next response, in whole revisions; `None` if there are none below `next`.
    pub(super) events: Option<EventRange>,
}

impl Selected {
    /// Returns false if the events exceed the largest message, and the watcher doesn't accept fragments.
    fn can_be_sent_to(&self, watcher: &Watcher) -> bool {
        self.events
            .is_none_or(|events| events.bytes <= MAX_EVENTS_BYTES)
            || watcher.options.fragment()
    }
}

/// Encodes the responses that have events, and keeps the last one.
#[derive(Default)]
pub(super) struct Encoder {
    /// The last header, as an encoded field.
    header: Vec<u8>,
    header_revision: Revision,
    /// The encoded events that were selected last. Incomplete if they exceed [`PIECE_BYTES`], or if their
    /// revision is outlined.
    events: Vec<u8>,
    /// Set if `events` can be sent to other watchers.
    shared: Option<(Content, Selected)>,
    /// Reused memory.
    selection: Selection,
    head: Vec<u8>,
}

/// Equal for watchers that get the same events.
struct Content {
    span: Span,
    options: Options,
    from: Revision,
    to: Revision,
}

impl Encoder {
    /// Returns the encoded events that were selected last.
    pub(super) fn events(&self) -> &[u8] {
        &self.events
    }

    /// Releases the memory for selecting, which grows with the size of a revision.
    pub(super) fn release_selection(&mut self) {
        self.selection = Selection::default();
    }

    /// Releases the encoded events.
    pub(super) fn release(&mut self) {
        let header = std::mem::take(&mut self.header);
        *self = Encoder {
            header,
            header_revision: self.header_revision,
            ..Encoder::default()
        };
    }

    /// Returns the last events if a watcher gets the same ones from the revisions `from` to `to`.
    pub(super) fn shared(
        &self,
        watcher: &Watcher,
        from: Revision,
        to: Revision,
    ) -> Option<Selected> {
        let (content, selected) = self.shared.as_ref()?;
        let is_same = content.from == from
            && content.to == to
            && content.options == watcher.options.of_content()
            && content.span == watcher.span;
        (is_same && selected.can_be_sent_to(watcher)).then_some(*selected)
    }

    /// Allows sending the events that were selected last to other watchers like this one.
    pub(super) fn share(
        &mut self,
        watcher: &Watcher,
        from: Revision,
        to: Revision,
        selected: Selected,
    ) {
        let content = Content {
            span: watcher.span.clone(),
            options: watcher.options.of_content(),
            from,
            to,
        };
        self.shared = Some((content, selected));
    }

    /// Selects and encodes the next events of a watcher among the revisions `from` to `to` of a chunk.
    pub(super) fn select(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        chunk: &Arc<Chunk>,
        (from, to): (Revision, Revision),
        response_bytes: usize,
        chunks: &mut Chunks,
    ) -> Result<Selected, Stop> {
        let checked = |selected: Selected| {
            if selected.can_be_sent_to(watcher) {
                Ok(selected)
            } else {
                Err(Stop::TooLarge(key))
            }
        };
        if let Some(outline) = chunk.outline(to) {
            let events = chunks.measure((key, watcher), chunk.to, outline)?;
            self.shared = None;
            self.events.clear();
            return checked(Selected {
                next: chunk.to.next(),
                events,
            });
        }
        let options = watcher.options;
        let selection = &mut self.selection;
        chunk.select(
            &watcher.span,
            (from, to),
            response_bytes,
            options,
            selection,
        );
        let mut known = None;
        if options.prev_kv() {
            let mut prev_kvs: Vec<_> = chunks
                .prev_kvs(Events::new(chunk, &selection.positions, None)?, PIECE_BYTES)
                .collect();
            if prev_kvs.len() < selection.positions.len()
                && !truncate_to_known(chunk, selection, &mut prev_kvs, response_bytes)?
            {
                // Reads ahead for the next responses: a disk serves many pairs at once almost as fast as one.
                let enough = chunks.read_ahead_bytes().max(response_bytes);
                chunk.select(&watcher.span, (from, to), enough, options, selection);
                let watcher = Some(key);
                let chunk = chunk.clone();
                let positions = selection.positions.clone();
                return Err(Stop::Read(chunks.read(Request::PrevKvs {
                    watcher,
                    chunk,
                    positions,
                    enough,
                })));
            }
            known = Some(prev_kvs);
        }
        let events = Events::new(chunk, &selection.positions, known.as_deref())?;
        self.shared = None;
        checked(pack(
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
        output: &mut Output,
        out: &mut dyn Outbox,
    ) {
        if self.header_revision != revision || self.header.is_empty() {
            let header = Some((options.header)(revision));
            self.header = WatchResponse {
                header,
                ..Default::default()
            }
            .encode_to_vec();
            self.header_revision = revision;
        }
        watcher.count(events.count as u64, events.bytes as u64);
        self.head.clear();
        append_head(&mut self.head, &self.header, watcher.id);
        let is_fragmented = watcher.options.fragment()
            && events.count > 1
            && self.head.len() + events.bytes >= options.fragment_bytes;
        if !is_fragmented && events.bytes == self.events.len() {
            return output.send(&self.head, &self.events, out);
        }
        let fragment_bytes = is_fragmented.then_some(options.fragment_bytes);
        output.begin_large(
            LargeResponse::new(watcher, self.head.clone(), events, fragment_bytes),
            out,
        );
    }
}

/// Truncates the selection to complete revisions for which all previous pairs are known. Returns false if they don't
/// fill a response.
fn truncate_to_known(
    chunk: &Chunk,
    selection: &mut Selection,
    known: &mut Vec<PrevKv>,
    response_bytes: usize,
) -> Result<bool, InternalError> {
    let changes = Events::new(chunk, &selection.positions, None)?;
    let Some(unknown) = changes.records().nth(known.len()) else {
        return Ok(true);
    };
    let revision = unknown.id.revision;
    let start = chunk.position_of(revision.into());
    let whole = selection.positions.partition_point(|at| *at < start);
    let events = Events::new(chunk, &selection.positions[..whole], Some(&known[..whole]))?;
    if whole == 0 || events.encoded_len() < response_bytes {
        return Ok(false);
    }
    selection.positions.truncate(whole);
    selection.to = revision.previous();
    known.truncate(whole);
    Ok(true)
}

/// Encodes events up to the size of a response, in whole revisions and at least one. They are complete up to `to`.
fn pack(
    events: Events<'_>,
    to: Revision,
    response_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<Selected, InternalError> {
    out.clear();
    // Growing step by step would copy everything once more.
    out.reserve_exact(events.encoded_len().min(PIECE_BYTES));
    let mut packed: Option<EventRange> = None;
    // The events before the current revision.
    let mut whole: Option<EventRange> = None;
    for (record, prev_kv) in events.iter() {
        if packed.is_some_and(|packed| packed.last.revision != record.id.revision) {
            whole = packed;
        }
        let range = EventRange::extended(packed, record, prev_kv.and_then(PrevKv::pair_len));
        if let Some(whole) = whole.filter(|_| range.bytes > response_bytes) {
            out.truncate(whole.bytes);
            return Ok(Selected {
                next: record.id.revision,
                events: Some(whole),
            });
        }
        if range.bytes <= PIECE_BYTES {
            EncodedEvent::new(record, prev_kv.map_or(Ok(None), PrevKv::pair)?).append_to(out);
        }
        packed = Some(range);
    }
    Ok(Selected {
        next: to.next(),
        events: packed,
    })
}
