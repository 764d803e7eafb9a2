//! Consecutive revisions of history in memory, from which events are delivered.

use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use stentor_conventions::audit;
use stentor_conventions::invariants::should_audit;
use stentor_mvcc::{ChangeId, Record};
use stentor_proto::Revision;

use super::outline::Outline;
use crate::collections::span::Span;
use crate::integrity::InternalError;
use crate::outbox::EncodedEvent;
use crate::watcher::WatcherOptions;

/// Maximum number of revisions in a chunk. A chunk also has a limit in bytes, which only a single revision may exceed.
const MAX_REVISIONS: usize = 4096;

/// Number of non-matching records that are scanned before switching to the index by key. Lower once the index exists.
const MAX_SCANNED: usize = 256;
const MAX_SCANNED_IF_SORTED: usize = 16;
const _: () = assert!(MAX_SCANNED_IF_SORTED <= MAX_SCANNED);

/// Consecutive revisions: a single commit, or a piece read from history. A *complete* chunk has all their changes, and a
/// *sparse* one has those of one range.
pub(crate) struct HistoryChunk {
    /// The first revision it covers.
    pub(crate) from: Revision,
    /// The last revision it covers.
    pub(crate) to: Revision,
    /// The range of a sparse chunk.
    span: Option<Span>,
    /// For a sparse chunk: later changes of its range that the index search found, but that didn't fit. Always whole
    /// revisions.
    pub(crate) next_changes: Box<[ChangeId]>,
    records: Arc<[Record]>,
    /// Set instead of `records` if the last revision is the only one with changes, and is too large for memory.
    outline: Option<Box<Outline>>,
    bytes: usize,
    /// Positions of the records, sorted by key, then position. Built on first use.
    by_key: OnceLock<Vec<u32>>,
    /// See [`HistoryChunk::prev_size`]. Allocated on first use.
    prev_sizes: OnceLock<Box<[AtomicU32]>>,
}

/// The key-value pair that a change replaced, for watchers with `prev_kv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PrevKv {
    /// The key didn't exist.
    Absent,
    /// The encoded pair.
    Pair(Bytes),
    /// Only the encoded size of the pair, in bytes: the pair was too large to be kept with the others.
    Size(usize),
}

impl PrevKv {
    /// Returns the size of the encoded pair in bytes; `None` if the key didn't exist.
    pub(crate) fn pair_len(&self) -> Option<usize> {
        match self {
            PrevKv::Absent => None,
            PrevKv::Pair(pair) => Some(pair.len()),
            PrevKv::Size(len) => Some(*len),
        }
    }

    /// Returns the encoded pair; `None` if the key didn't exist.
    ///
    /// # Errors
    /// Fails if only the size of the pair is known, since an event without the pair would be wrong.
    pub(crate) fn pair(&self) -> Result<Option<&[u8]>, InternalError> {
        match self {
            PrevKv::Absent => Ok(None),
            PrevKv::Pair(pair) => Ok(Some(pair)),
            PrevKv::Size(len) => Err(InternalError::report(format_args!(
                "a previous pair of {len} bytes was not read"
            ))),
        }
    }
}

/// Returns the event of a change, with the previous pair if one is given.
#[inline]
pub(crate) fn encode_event<'a>(
    record: &'a Record,
    prev_kv: Option<&'a PrevKv>,
) -> Result<EncodedEvent<'a>, InternalError> {
    let previous = match prev_kv {
        Some(prev_kv) => prev_kv.pair()?,
        None => None,
    };
    Ok(EncodedEvent::new(record, previous))
}

/// Positions of the records that match a watcher.
#[derive(Default)]
pub(crate) struct ChunkSelection {
    pub(crate) positions: Vec<u32>,
    /// The selection is complete up to this revision.
    pub(crate) to: Revision,
}

/// Selected changes of a chunk, with their previous key-value pairs if those were requested.
#[derive(Clone, Copy)]
pub(crate) struct Events<'a> {
    chunk: &'a HistoryChunk,
    positions: &'a [u32],
    prev_kvs: Option<&'a [PrevKv]>,
}

impl<'a> Events<'a> {
    /// Returns the changes at ascending positions, with the previous pair of each one if requested.
    ///
    /// # Errors
    /// Fails if the positions or the pairs don't belong to the changes of the chunk.
    pub(crate) fn new(
        chunk: &'a HistoryChunk,
        positions: &'a [u32],
        prev_kvs: Option<&'a [PrevKv]>,
    ) -> Result<Events<'a>, InternalError> {
        let is_out_of_bounds = positions
            .last()
            .is_some_and(|last| *last as usize >= chunk.records.len());
        let lengths_differ = prev_kvs.is_some_and(|prev_kvs| prev_kvs.len() != positions.len());
        if is_out_of_bounds || lengths_differ {
            return Err(InternalError::report(format_args!(
                "{} positions up to {:?} and {:?} previous pairs, in a chunk of {} changes",
                positions.len(),
                positions.last(),
                prev_kvs.map(<[PrevKv]>::len),
                chunk.records.len()
            )));
        }

        Ok(Events {
            chunk,
            positions,
            prev_kvs,
        })
    }

    pub(crate) fn len(self) -> usize {
        self.positions.len()
    }

    pub(crate) fn is_empty(self) -> bool {
        self.positions.is_empty()
    }

    /// Returns the record of the event with this index.
    pub(crate) fn record(self, index: usize) -> Option<&'a Record> {
        self.chunk.get(*self.positions.get(index)?)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = (&'a Record, Option<&'a PrevKv>)> {
        let prev_kvs = self.prev_kvs.unwrap_or_default();
        self.records()
            .enumerate()
            .map(move |(at, record)| (record, prev_kvs.get(at)))
    }

    /// Returns the size of the encoded events in bytes.
    pub(crate) fn encoded_len(self) -> usize {
        self.iter()
            .map(|(record, prev_kv)| {
                EncodedEvent::len_with(record, prev_kv.and_then(PrevKv::pair_len))
            })
            .sum()
    }

    pub(crate) fn records(self) -> impl Iterator<Item = &'a Record> {
        self.positions
            .iter()
            .map(|at| &self.chunk.records[*at as usize])
    }
}

impl HistoryChunk {
    /// Creates a chunk with all changes of revisions `from` to `to`.
    pub(crate) fn new(from: Revision, to: Revision, records: Arc<[Record]>) -> HistoryChunk {
        if should_audit(records.len()) {
            let is_covered = |record: &Record| (from..=to).contains(&record.id.revision);
            audit!(
                records.is_sorted_by(|a, b| a.id < b.id) && records.iter().all(is_covered),
                "the changes of revisions {from} to {to} are out of order or out of place"
            );
        }

        let bytes = records.iter().map(record_bytes).sum::<usize>() + size_of::<HistoryChunk>();
        HistoryChunk {
            from,
            to,
            span: None,
            next_changes: Box::default(),
            records,
            outline: None,
            bytes,
            by_key: OnceLock::new(),
            prev_sizes: OnceLock::new(),
        }
    }

    /// Creates a chunk that has only the outline of revision `to`. The other revisions have no changes.
    pub(crate) fn outlined(from: Revision, to: Revision, outline: Outline) -> HistoryChunk {
        let mut chunk = HistoryChunk::new(from, to, Arc::new([]));
        chunk.bytes += outline.bytes();
        chunk.outline = Some(Box::new(outline));
        chunk
    }

    /// Marks a chunk that has only the changes of `span`.
    pub(crate) fn sparse(mut self, span: Span) -> HistoryChunk {
        self.bytes += span.size_bytes();
        self.span = Some(span);
        self
    }

    /// Remembers the changes among `ids` that come after the chunk. `ids` are in ascending order.
    pub(crate) fn with_next_changes(mut self, ids: &[ChangeId]) -> HistoryChunk {
        let covered_count = ids.partition_point(|id| id.revision <= self.to);
        self.next_changes = ids[covered_count..].into();
        self.bytes += size_of_val(&*self.next_changes);
        self
    }

    /// Returns the range of a sparse chunk.
    pub(super) fn span(&self) -> Option<&Span> {
        self.span.as_ref()
    }

    pub(crate) fn is_sparse(&self) -> bool {
        self.span.is_some()
    }

    pub(crate) fn is_outlined(&self) -> bool {
        self.outline.is_some()
    }

    /// Returns the outline that stands in for the records, if there is one and its revision is not above `to`.
    pub(crate) fn outline(&self, to: Revision) -> Option<&Outline> {
        if self.to > to {
            return None;
        }
        self.outline.as_deref()
    }

    /// Returns the number of records.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the record at a position, or `None` beyond the end.
    pub(crate) fn get(&self, position: u32) -> Option<&Record> {
        self.records.get(position as usize)
    }

    /// Returns the cell that caches the encoded size of the pair that `record` replaced. 0 means unknown.
    ///
    /// A large response starts with its length. With this cache, only the first watcher reads all pairs to compute it.
    pub(crate) fn prev_size(&self, record: &Record) -> &AtomicU32 {
        let sizes = self
            .prev_sizes
            .get_or_init(|| self.records.iter().map(|_| AtomicU32::new(0)).collect());
        &sizes[self.position_of(record.id) as usize]
    }

    /// Returns the position of the first record at or after `id`.
    pub(crate) fn position_of(&self, id: ChangeId) -> u32 {
        self.records.partition_point(|r| r.id < id) as u32
    }

    /// Returns the records of revisions `from` to `to`.
    pub(crate) fn between(&self, from: Revision, to: Revision) -> &[Record] {
        let start = self.records.partition_point(|r| r.id.revision < from);
        let rest = &self.records[start..];
        &rest[..rest.partition_point(|r| r.id.revision <= to)]
    }

    /// Returns the commit time of the first change of revisions `from` to `to`, in milliseconds since the Unix epoch.
    pub(crate) fn first_unix_ms(&self, from: Revision, to: Revision) -> Option<u64> {
        match self.between(from, to).first() {
            Some(record) => Some(record.time_unix_ms),
            None => Some(self.outline(to)?.unix_ms),
        }
    }

    /// Returns whether the chunk has every change that `revision` made to `span`. `None` stands for all keys.
    pub(crate) fn covers(&self, revision: Revision, span: Option<&Span>) -> bool {
        self.from <= revision
            && revision <= self.to
            && self
                .span
                .as_ref()
                .is_none_or(|own_span| Some(own_span) == span)
    }

    /// Returns the approximate memory of the records, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Selects the changes of revisions `from` to `to` that lie in `span` and pass the filters. Stops after a whole
    /// revision once the selection has reached about `byte_budget`.
    pub(crate) fn select(
        &self,
        span: &Span,
        (from, to): (Revision, Revision),
        byte_budget: usize,
        options: WatcherOptions,
        selection: &mut ChunkSelection,
    ) {
        selection.positions.clear();
        selection.to = to.min(self.to);

        let start = self.records.partition_point(|r| r.id.revision < from);
        let max_unwanted = if self.by_key.get().is_some() {
            MAX_SCANNED_IF_SORTED
        } else {
            MAX_SCANNED
        };

        let mut bytes = 0;
        let mut unwanted = 0;
        let mut last_revision = Revision::ZERO;
        for (position, record) in self.records.iter().enumerate().skip(start) {
            if record.id.revision > to {
                return;
            }
            if bytes > byte_budget && record.id.revision != last_revision {
                selection.to = record.id.revision.previous();
                return;
            }

            // Few records match, so switch to the index by key instead of visiting the rest of the chunk.
            if unwanted >= max_unwanted {
                self.select_by_key(span, position, to, options, selection);
                return self.truncate_selection(byte_budget, selection);
            }

            last_revision = record.id.revision;
            if span.contains(record.key()) && options.allows(record) {
                bytes += record.encoded_pair().len();
                selection.positions.push(position as u32);
            } else {
                unwanted += 1;
            }
        }
    }

    /// Truncates the selection after the first whole revisions that reach about `byte_budget`.
    fn truncate_selection(&self, byte_budget: usize, selection: &mut ChunkSelection) {
        let mut bytes = 0;
        let mut last_revision = Revision::ZERO;
        for (taken, at) in selection.positions.iter().enumerate() {
            let record = &self.records[*at as usize];
            if bytes > byte_budget && record.id.revision != last_revision {
                selection.to = record.id.revision.previous();
                selection.positions.truncate(taken);
                return;
            }

            last_revision = record.id.revision;
            bytes += record.encoded_pair().len();
        }
    }

    /// Adds the matching changes from position `start` up to revision `to`, using the index by key.
    fn select_by_key(
        &self,
        span: &Span,
        start: usize,
        to: Revision,
        options: WatcherOptions,
        selection: &mut ChunkSelection,
    ) {
        let end = self
            .records
            .partition_point(|r| r.id.revision <= to)
            .max(start);
        let by_key = self.by_key.get_or_init(|| self.sort_by_key());
        let first_in_span = by_key.partition_point(|&position| self.key(position) < span.start());

        let selected_before = selection.positions.len();
        for &position in &by_key[first_in_span..] {
            if span.ends_before(self.key(position)) {
                break;
            }
            if (start..end).contains(&(position as usize))
                && options.allows(&self.records[position as usize])
            {
                selection.positions.push(position);
            }
        }

        // The index yields the changes in key order, but events must be in the order of history.
        selection.positions[selected_before..].sort_unstable();
    }

    fn sort_by_key(&self) -> Vec<u32> {
        let mut positions: Vec<u32> = (0..self.records.len() as u32).collect();
        positions.sort_by(|&a, &b| self.key(a).cmp(self.key(b)));
        positions
    }

    /// Returns the key at a position of `by_key`.
    fn key(&self, position: u32) -> &[u8] {
        self.records[position as usize].key()
    }
}

/// Builds a chunk from whole revisions.
#[derive(Default)]
pub(crate) struct ChunkBuilder {
    from: Revision,
    max_bytes: usize,
    records: Vec<Record>,
    bytes: usize,
    revisions: usize,
    /// Position and size in bytes of the revision that is being added.
    open_at: usize,
    open_bytes: usize,
    open_revision: Option<Revision>,
    is_full: bool,
}

impl ChunkBuilder {
    pub(crate) fn new(from: Revision, max_bytes: usize) -> ChunkBuilder {
        ChunkBuilder {
            from,
            max_bytes,
            ..ChunkBuilder::default()
        }
    }

    /// Announces the revision of the next record. Returns false once the chunk is full.
    pub(crate) fn advance_to(&mut self, revision: Revision) -> bool {
        if !self.is_full && self.open_revision != Some(revision) {
            self.close_revision();
            self.is_full = self.bytes >= self.max_bytes || self.revisions >= MAX_REVISIONS;
            self.open_revision = Some(revision);
        }
        !self.is_full
    }

    /// Adds the next record. Returns false if the chunk is full; then the record is not in it.
    pub(crate) fn push(&mut self, record: Record) -> bool {
        if !self.advance_to(record.id.revision) {
            return false;
        }

        self.open_bytes += record_bytes(&record);
        self.records.push(record);

        if self.revisions > 0 && self.bytes + self.open_bytes > self.max_bytes {
            // This revision exceeds the limit and isn't the first, so move all of it to the next chunk.
            self.records.truncate(self.open_at);
            self.is_full = true;
            return false;
        }
        true
    }

    /// Estimates how many more records fit, from the average size so far. Returns at least 1.
    pub(crate) fn expected_records(&self) -> usize {
        if self.records.is_empty() {
            return 1;
        }

        let bytes = self.bytes + self.open_bytes;
        let average_bytes = bytes / self.records.len();
        // The first revision is completed even beyond the limit, in steps of `max_bytes`.
        let free_bytes = self.max_bytes.checked_sub(bytes).unwrap_or(self.max_bytes);
        free_bytes / average_bytes + 1
    }

    /// Returns the first revision if it alone already exceeds `bytes`.
    pub(crate) fn first_revision_if_larger(&self, bytes: usize) -> Option<Revision> {
        if self.revisions == 0 && self.open_bytes > bytes {
            self.open_revision
        } else {
            None
        }
    }

    /// Completes the revision that is being added.
    fn close_revision(&mut self) {
        if self.open_revision.take().is_some() {
            self.revisions += 1;
            self.bytes += self.open_bytes;
        }
        self.open_at = self.records.len();
        self.open_bytes = 0;
    }

    /// Finishes the chunk. It covers the revisions up to `end`, or only up to its last record if it filled up.
    pub(crate) fn finish(self, end: Revision) -> HistoryChunk {
        let last = self
            .records
            .last()
            .map_or(self.from.previous(), |r| r.id.revision);
        let to = if self.is_full { last } else { end.max(last) };
        HistoryChunk::new(self.from, to, self.records.into())
    }
}

/// Returns the approximate memory of a record, in bytes.
pub(crate) fn record_bytes(record: &Record) -> usize {
    record.encoded_pair().len() + size_of::<Record>()
}

#[cfg(test)]
mod tests {
    use stentor_proto::KeyInterval;

    use super::*;
    use crate::tests::{empty_store, put_key};

    /// Returns a put of 1,000 bytes for each key, in a revision of its own.
    fn puts(keys: &[&'static str]) -> Vec<Record> {
        let store = empty_store();
        for &key in keys {
            put_key(&store, key, 1_000);
        }
        let view = store.view();
        view.history(Revision::FIRST, view.revision())
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }

    #[test]
    fn a_selection_among_many_other_keys_ends_when_it_has_enough() {
        let mut keys = vec!["other"; MAX_SCANNED];
        keys.extend(["k"; 10]);
        let records = puts(&keys);
        let third = records[MAX_SCANNED + 2].id.revision;
        let last = records.last().unwrap().id.revision;
        let chunk = HistoryChunk::new(Revision::FIRST, last, records.into());

        let span = Span::of(&KeyInterval::key("k"));
        let mut selection = ChunkSelection::default();
        chunk.select(
            &span,
            (chunk.from, chunk.to),
            2_500,
            WatcherOptions::default(),
            &mut selection,
        );

        assert_eq!(selection.positions.len(), 3);
        assert_eq!(selection.to, third);
    }

    #[test]
    fn the_first_records_tell_how_many_more_will_fill_a_chunk() {
        let records = puts(&["k"; 3]);
        let mut builder = ChunkBuilder::new(Revision::FIRST, 10 * record_bytes(&records[0]));
        assert_eq!(builder.expected_records(), 1);
        for record in records {
            builder.push(record);
        }
        // Seven fit, and one more shows that the chunk is full.
        assert_eq!(builder.expected_records(), 8);
    }
}
