//! Provides the history from which a stream's events are taken.
//!
//! Uses chunks in memory if possible. Otherwise the stream needs a [`Read`], and sends no events until its result
//! arrives. Releases all history while the outbox is full, so that a slow client uses no memory for it.

use std::collections::HashMap;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};
use stentor_proto::Revision;

use crate::catch_up::{self, Phase, Way};
use crate::collections::span::Span;
use crate::engine::{Hub, Read, StoreRevisions};
use crate::history::chunk::{Chunk, Events, PrevKv};
use crate::history::excerpt::{Excerpt, Remaining};
use crate::history::origin::Origin;
use crate::history::outline::{Measurement, Outline};
use crate::outbox::{EncodedEvent, EventRange};
use crate::read::{Request, is_creation};
use crate::watcher::{Watcher, WatcherKey};

pub(super) struct Chunks {
    hub: Arc<Hub>,
    /// True while the stream waits for a [`Read`].
    pub(super) is_reading: bool,
    /// Number of watchers that take turns with chunks of their own, as far as known; at least 1.
    readers: u32,
    /// Where the events of the current response are read.
    pub(super) origin: Origin,
    /// The chunk that events are taken from.
    pub(super) chunk: Option<Arc<Chunk>>,
    /// Events of the large response, if no chunk has them.
    pub(super) excerpt: Option<Excerpt>,
    /// Previous key-value pairs from the last read.
    prev_kvs: HashMap<ChangeId, PrevKv>,
    /// The result of the last read for an outlined revision. It isn't released, since it may have taken many reads.
    pub(super) measurement: Option<Box<Measurement>>,
    /// The tip at which the last read found that history ends before the wanted revision: an older store has just
    /// replaced this one. The stream reads no further until the hub reports a new tip.
    pub(super) exhausted_at: Option<StoreRevisions>,
}

impl Chunks {
    pub(super) fn new(hub: Arc<Hub>) -> Chunks {
        Chunks {
            hub,
            is_reading: false,
            readers: 1,
            origin: Origin::History,
            chunk: None,
            excerpt: None,
            prev_kvs: HashMap::new(),
            measurement: None,
            exhausted_at: None,
        }
    }

    /// Returns a chunk with the next changes of a watcher, or the read that provides one. `unsynced` is the number of
    /// such watchers in the stream.
    pub(super) fn for_unsynced(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        tip: Revision,
        phase: Phase,
        way: &mut Way,
        unsynced: usize,
    ) -> Result<Arc<Chunk>, Read> {
        self.readers = unsynced as u32;
        let held = self
            .chunk
            .take()
            .filter(|chunk| chunk.covers(watcher.from, Some(&watcher.span)));
        match held.map_or_else(
            || catch_up::from_memory(&self.hub, watcher, tip, phase, way),
            Ok,
        ) {
            Ok(chunk) => Ok(self.chunk.insert(chunk).clone()),
            Err(missed) => {
                // Watchers take turns, and the sparse chunk of each one should stay in the cache until its next turn.
                let chunk_bytes = self.hub.chunk_bytes_among(unsynced);
                Err(Read {
                    chunk_bytes,
                    ..self.read(Request::Changes {
                        watcher: key,
                        missed,
                    })
                })
            }
        }
    }

    /// Returns a complete chunk with the records of `revision`, if that is among the recent commits.
    pub(super) fn for_synced(&mut self, revision: Revision) -> Option<Arc<Chunk>> {
        self.with_records(revision)
            .filter(|_| revision >= self.hub.oldest_in_memory())
    }

    /// Returns a complete chunk with the records of `revision`, if it is in memory. Only unsynced watchers use outlines.
    pub(super) fn with_records(&mut self, revision: Revision) -> Option<Arc<Chunk>> {
        self.in_memory(revision, None)
            .filter(|chunk| chunk.outline(chunk.to).is_none())
    }

    /// Returns a chunk that [covers](Chunk::covers) `revision` if it is in memory, and holds on to it.
    pub(super) fn in_memory(
        &mut self,
        revision: Revision,
        span: Option<&Span>,
    ) -> Option<Arc<Chunk>> {
        let held = self
            .chunk
            .take()
            .filter(|chunk| chunk.covers(revision, span));
        self.chunk = held.or_else(|| self.hub.chunk_in_memory(revision, span));
        self.chunk.clone()
    }

    /// Returns a chunk with the next events of a large response, and the change up to which it is complete; or the read
    /// that provides one.
    pub(super) fn next_events(
        &mut self,
        remaining: Remaining,
    ) -> Result<(Arc<Chunk>, ChangeId), Read> {
        if let Some(excerpt) = self
            .excerpt
            .as_ref()
            .filter(|excerpt| excerpt.serves(&remaining))
        {
            return Ok((excerpt.chunk.clone(), excerpt.end));
        }
        self.excerpt = None;
        match self
            .in_memory(remaining.from.revision, Some(&remaining.span))
            .filter(|chunk| chunk.outline(chunk.to).is_none())
        {
            Some(chunk) => {
                let end = chunk.to.next().into();
                Ok((chunk, end))
            }
            None => Err(self.read(Request::Excerpt(remaining))),
        }
    }

    /// Returns the events of a watcher in an outlined revision, or the next read that measures them.
    pub(super) fn measure(
        &mut self,
        (key, watcher): (WatcherKey, &Watcher),
        revision: Revision,
        outline: &Outline,
    ) -> Result<Option<EventRange>, Read> {
        let known = self
            .measurement
            .take()
            .filter(|known| known.watcher == key && known.next.revision == revision);
        let known = known.map_or(
            Measurement {
                watcher: key,
                next: revision.into(),
                events: None,
            },
            |known| *known,
        );
        let Some((next, last)) = outline.next_part(&watcher.span, known.next) else {
            return Ok(known.events);
        };
        let measurement = Box::new(Measurement { next, ..known });
        Err(self.read(Request::Measure {
            measurement,
            span: watcher.span.clone(),
            options: watcher.options,
            last,
        }))
    }

    /// Returns the previous key-value pairs of changes, up to the first one that has to be read from history. Beyond
    /// `piece` bytes of events the size of a pair is sufficient, since those events are encoded later.
    pub(super) fn prev_kvs(
        &self,
        changes: Events<'_>,
        piece: usize,
    ) -> impl Iterator<Item = PrevKv> {
        let mut bytes = 0;
        changes.records().map_while(move |record| {
            let prev_kv = self.prev_kv(record)?;
            bytes += EncodedEvent::len_with(record, prev_kv.pair_len());
            (bytes > piece || !matches!(prev_kv, PrevKv::Size(_))).then_some(prev_kv)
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

    /// Creates a read. The stream waits for it.
    pub(super) fn read(&mut self, request: Request) -> Read {
        self.is_reading = true;
        Read {
            hub: self.hub.clone(),
            prev_kvs: self.hub.prev_kvs(),
            chunk_bytes: self.hub.chunk_bytes(),
            origin: self.origin,
            request: Box::new(request),
        }
    }

    /// Holds previous pairs that were read for changes of `chunk`.
    pub(super) fn hold_prev_kvs(&mut self, chunk: Arc<Chunk>, found: Vec<(ChangeId, PrevKv)>) {
        self.prev_kvs = found.into_iter().collect();
        if self.excerpt.is_none() {
            self.chunk = Some(chunk);
        }
    }

    /// Releases everything that was read.
    pub(super) fn release(&mut self) {
        self.readers = 1;
        self.chunk = None;
        self.excerpt = None;
        self.prev_kvs = HashMap::new();
    }
}
