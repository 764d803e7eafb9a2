//! Encodes a response of any size in as much memory as its caller can spare; see docs/design/memory.md.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_proto::debug_fields;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::cursor::{Cursor, End, Field};
use super::footprint::{Footprint, Moment};
use super::pairs::encode_head;
use super::range::CHUNK;
use super::state::Pinned;
use crate::write::txn;
use crate::{Error, View, work};

/// [Work](crate::work) after which a step ends, even if it has read few bytes.
const STEP_WORK: u64 = 64 << 20;

/// Encodes a response as protobuf, copying its pairs from history without decoding them.
///
/// The length of a message precedes it, so the first pass [measures](Encoder::measure) it, and keeps what it has read. If that
/// takes too much memory, tell it to [forget](Encoder::shrink_to) the pairs. It then [reads them again](Encoder::read_ahead)
/// while you [take](Encoder::take) the message.
///
/// ```
/// # use stentor_mvcc::internal::Encoder;
/// # use stentor_mvcc::{Store, engine::memory::MemoryEngine};
/// # use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};
/// # let store = Store::open(MemoryEngine::default(), Default::default())?;
/// store.put(PutRequest { key: "k".into(), value: vec![0; 5_000].into(), ..Default::default() })?;
/// let request = RangeRequest { key: "k".into(), ..Default::default() };
/// let mut encoder = Encoder::range(&store.view(), &request, &Default::default())?;
/// while !encoder.is_measured() {
///     encoder.measure(1_000)?;
///     encoder.shrink_to(1_000);
/// }
/// let mut message = Vec::new();
/// while encoder.remaining() > 0 {
///     encoder.read_ahead(1_000)?;
///     encoder.take(1_000, &mut message);
/// }
/// assert!(message.len() > 5_000);
/// # Ok::<(), stentor_mvcc::Error>(())
/// ```
#[derive(Default)]
pub struct Encoder {
    /// What hasn't been measured yet.
    steps: VecDeque<Step>,
    /// The nested messages that are being measured: the place of each head in `parts`, and the length before its content.
    open: Vec<(usize, u64)>,
    /// What was measured. During the first pass, the `Read` pairs of an operation are followed by an `Unread` cursor
    /// for the same pairs. Only one of the two is sent.
    parts: VecDeque<Part>,
    /// Number of bytes at the start of the first part that were taken.
    taken: usize,
    remaining: u64,
    /// Size of the `Read` parts.
    read_bytes: usize,
    /// Memory of the cursor that was read last.
    cursor_bytes: usize,
    has_forgotten: bool,
    /// True once it is too late to forget.
    is_settled: bool,
    pinned: Option<(Arc<Pinned>, Moment)>,
}

pub(crate) enum Step {
    Fields(Vec<u8>),
    /// Begins a nested message.
    Open,
    /// Ends a nested message, which is this field.
    Close(u32),
    Pairs(Box<Cursor>),
}

enum Part {
    Fields(Vec<u8>),
    Read(Bytes),
    /// Pairs, without so many bytes of the first one.
    Unread(Box<Cursor>, usize),
}

impl Step {
    fn cursor(&mut self) -> Option<&mut Cursor> {
        if let Step::Pairs(cursor) = self {
            Some(cursor)
        } else {
            None
        }
    }
}

impl Part {
    fn cursor(&mut self) -> Option<&mut Cursor> {
        if let Part::Unread(cursor, _) = self {
            Some(cursor)
        } else {
            None
        }
    }
}

/// The first pairs of a range.
#[derive(Debug)]
pub struct FirstPairs {
    /// A measured `RangeResponse` that has only the pairs.
    pub encoder: Encoder,
    /// Number of pairs.
    pub keys: usize,
    /// Key of the last pair, if the range has more.
    pub continues_after: Option<Bytes>,
}

impl FirstPairs {
    /// Reads the first pairs of a range in key order, up to its limit and `max_bytes`, but at least one.
    ///
    /// # Errors
    /// Returns the errors of [`View::range`].
    pub fn read(
        view: &View,
        request: &RangeRequest,
        max_bytes: usize,
    ) -> Result<FirstPairs, Error> {
        let mut cursor = Box::new(Cursor::range(view.clone(), Field::Kvs, request)?);
        let mut piece = cursor.read(max_bytes)?;
        while cursor.position.end.is_none() && piece.len < piece.room() {
            let before = cursor.position.clone();
            let more = cursor.read(piece.room())?;
            if more.len > piece.room() {
                cursor.position = before;
                break;
            }
            more.buffers
                .into_iter()
                .for_each(|buffer| piece.push(buffer));
        }
        let keys = cursor.position.pairs;
        let continues_after = cursor
            .position
            .last_key
            .take()
            .filter(|_| cursor.position.end != Some(End::Range));
        cursor.selection.limit = keys;
        cursor.rewind();
        let parts = piece
            .buffers
            .into_iter()
            .map(Part::Read)
            .chain([Part::Unread(cursor, 0)])
            .collect();
        let encoder = Encoder {
            parts,
            remaining: piece.len as u64,
            read_bytes: piece.len,
            ..Encoder::default()
        };
        Ok(FirstPairs {
            encoder,
            keys,
            continues_after,
        })
    }
}

debug_fields!(Encoder { remaining });

impl Encoder {
    /// Like [`View::range`], but prepares to encode the `RangeResponse`, with `header` and the view's revision.
    ///
    /// # Errors
    /// Returns the errors of [`View::range`].
    pub fn range(
        view: &View,
        request: &RangeRequest,
        header: &ResponseHeader,
    ) -> Result<Encoder, Error> {
        let header = Some(ResponseHeader {
            revision: view.revision().get(),
            ..*header
        });
        let mut encoder = Encoder::default();
        encoder.add_fields(&RangeResponse {
            header,
            ..RangeResponse::default()
        });
        encoder
            .steps
            .extend(txn::cursor(view, request)?.map(|cursor| Step::Pairs(Box::new(cursor))));
        Ok(encoder)
    }

    pub(crate) fn add(&mut self, step: Step) {
        self.steps.push_back(step);
    }

    /// Adds fields to the current message. Concatenating encoded protobuf messages merges them.
    pub(crate) fn add_fields(&mut self, fields: &impl Message) {
        self.add(Step::Fields(fields.encode_to_vec()));
    }

    fn push_fields(&mut self, fields: Vec<u8>) {
        self.remaining += fields.len() as u64;
        self.parts.push_back(Part::Fields(fields));
    }

    /// Appends `fields` to a measured message, and makes it the only `field` of another one.
    pub fn nest(&mut self, fields: &impl Message, field: u32) {
        self.push_fields(fields.encode_to_vec());
        let mut head = Vec::new();
        encode_head(field, self.remaining, &mut head);
        self.push_fields(head);
        self.parts.rotate_right(1);
    }

    /// Guesses how many bytes the first pass reads, or afterwards, what the next step reads to sort a range again. It can be
    /// far off, so use it only to order a queue.
    pub fn estimate(&self) -> u64 {
        if let Some(Part::Unread(cursor, _)) = self.parts.front() {
            return if cursor.needs_sorting(CHUNK) {
                cursor.estimate()
            } else {
                0
            };
        }
        let estimate = |step: &Step| {
            if let Step::Pairs(cursor) = step {
                cursor.estimate()
            } else {
                0
            }
        };
        self.steps.iter().map(estimate).fold(0, u64::saturating_add)
    }

    /// Returns whether the first pass is complete.
    pub fn is_measured(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the number of bytes that were measured, and not taken yet.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Returns the memory in bytes for pairs and their order. The rest is proportional to the request.
    pub fn memory_bytes(&self) -> usize {
        self.read_bytes + self.cursor_bytes
    }

    /// Continues the first pass, until it has read about `max_bytes` or has worked for some time.
    ///
    /// # Errors
    /// Returns an error of the storage engine, or `Canceled` at the [limit of work](work::within). The pass can continue
    /// afterwards.
    pub fn measure(&mut self, max_bytes: usize) -> Result<(), Error> {
        let end_of_step = work::done() + STEP_WORK;
        let mut room = max_bytes.max(1);
        loop {
            if let Some(Step::Pairs(cursor)) = self.steps.front_mut()
                && cursor.position.end.is_none()
            {
                if room == 0 || work::done() > end_of_step {
                    return Ok(());
                }
                let piece = cursor.read(room)?;
                room = room.saturating_sub(piece.len);
                self.cursor_bytes = cursor.memory_bytes();
                self.remaining += piece.len as u64;
                if !self.has_forgotten {
                    self.read_bytes += piece.len;
                    self.parts.extend(piece.buffers.into_iter().map(Part::Read));
                }
                continue;
            }
            match self.steps.pop_front() {
                None => return Ok(()),
                Some(Step::Fields(fields)) => self.push_fields(fields),
                Some(Step::Open) => {
                    self.open.push((self.parts.len(), self.remaining));
                    self.push_fields(Vec::new());
                }
                Some(Step::Close(field)) => {
                    let (place, start) = self
                        .open
                        .pop()
                        .ok_or_else(|| Error::bug("a message ends twice"))?;
                    let mut head = Vec::new();
                    encode_head(field, self.remaining - start, &mut head);
                    self.remaining += head.len() as u64;
                    self.parts[place] = Part::Fields(head);
                }
                Some(Step::Pairs(mut cursor)) => {
                    let totals = if cursor.field == Field::Kvs {
                        cursor.totals().encode_to_vec()
                    } else {
                        Vec::new()
                    };
                    cursor.rewind();
                    self.cursor_bytes = 0;
                    self.parts.push_back(Part::Unread(cursor, 0));
                    self.push_fields(totals);
                }
            }
        }
    }

    /// Forgets all pairs if they take more than `max_bytes` of memory. Call it after each step of the first pass. If the
    /// whole message fits, the encoder lets go of the store. Later calls have no effect.
    pub fn shrink_to(&mut self, max_bytes: usize) {
        if self.read_bytes > max_bytes && !self.is_settled {
            // The parts keep their places, to which `open` refers.
            let read = self
                .parts
                .iter_mut()
                .filter(|part| matches!(part, Part::Read(_)));
            read.for_each(|part| *part = Part::Fields(Vec::new()));
            self.read_bytes = 0;
            self.has_forgotten = true;
        }
        if self.is_measured() {
            self.is_settled = true;
            self.pinned.take_if(|_| !self.has_forgotten);
            self.parts.retain(|part| match part {
                Part::Fields(fields) => !fields.is_empty(),
                Part::Read(_) => true,
                Part::Unread(..) => self.has_forgotten,
            });
            self.parts.shrink_to_fit();
        }
    }

    /// Keeps only `max_bytes` of the order of a sorted range. The range is sorted again when that part runs out.
    pub fn shrink_order_to(&mut self, max_bytes: usize) {
        let cursor = match self.steps.front_mut() {
            Some(step) => step.cursor(),
            None => self.parts.iter_mut().find_map(Part::cursor),
        };
        if let Some(cursor) = cursor {
            cursor.shrink_to(max_bytes);
            self.cursor_bytes = cursor.memory_bytes();
        }
    }

    /// Appends up to `max_bytes` of a measured message to `out`, as far as they are in memory.
    pub fn take(&mut self, max_bytes: usize, out: &mut Vec<u8>) {
        assert!(
            self.is_measured(),
            "a message is taken before it was measured"
        );
        self.is_settled = true;
        let mut room = max_bytes;
        loop {
            let bytes = match self.parts.front() {
                Some(Part::Fields(fields)) => &fields[self.taken..],
                Some(Part::Read(pairs)) => &pairs[self.taken..],
                Some(Part::Unread(..)) if !self.has_forgotten => &[],
                Some(Part::Unread(..)) | None => return,
            };
            let length = bytes.len().min(room);
            out.extend_from_slice(&bytes[..length]);
            room -= length;
            self.remaining -= length as u64;
            self.taken += length;
            if length < bytes.len() {
                return;
            }
            self.taken = 0;
            if let Some(Part::Read(pairs)) = self.parts.pop_front() {
                self.read_bytes -= pairs.len();
            }
        }
    }

    /// Reads up to `max_bytes` of forgotten pairs again. Call it when [`Encoder::take`] yields nothing.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails. The encoder is of no use afterwards.
    pub fn read_ahead(&mut self, max_bytes: usize) -> Result<(), Error> {
        let end_of_step = work::done() + STEP_WORK;
        let mut ready = Vec::new();
        let mut length = 0;
        // A pair that doesn't fit would be read in vain, so stop once the buffer is half full.
        while self.has_forgotten && length <= max_bytes / 2 && work::done() <= end_of_step {
            let (mut cursor, skipped) = match self.parts.pop_front() {
                Some(Part::Unread(cursor, skipped)) => (cursor, skipped),
                Some(other) => {
                    ready.push(other);
                    continue;
                }
                None if length == 0 && ready.is_empty() => {
                    return Err(Error::bug("a response ends before its length"));
                }
                None => break,
            };
            let room = max_bytes - length;
            let before = cursor.position.clone();
            let mut piece = cursor.read(if skipped > 0 { 0 } else { room })?;
            let mut sent = 0;
            if piece.len > skipped + room {
                // A single pair exceeds the room, so it is read again for its next part.
                cursor.position = before;
                sent = skipped + room;
            }
            piece.keep(skipped, room);
            length += piece.len;
            self.read_bytes += piece.len;
            ready.extend(piece.buffers.into_iter().map(Part::Read));
            self.cursor_bytes = 0;
            if cursor.position.end.is_none() {
                self.cursor_bytes = cursor.memory_bytes();
                self.parts.push_front(Part::Unread(cursor, sent));
            }
        }
        ready
            .into_iter()
            .rev()
            .for_each(|part| self.parts.push_front(part));
        Ok(())
    }

    /// Lets go of the views from which the pairs are read, so that a slow reader neither delays compaction nor keeps an old
    /// copy of the key index. The message stays the same. Call it regularly with the store's newest view.
    ///
    /// Returns what the encoder still keeps. Pairs need their old index if their revision was compacted, or if they were
    /// selected in the middle of a transaction.
    pub fn follow(&mut self, newest: &View) -> Footprint {
        let measured = self.parts.iter_mut().filter_map(Part::cursor);
        let others = self.steps.iter_mut().filter_map(Step::cursor);
        let mut footprint = Footprint::default();
        let mut shared = None;

        for cursor in measured.chain(others) {
            // The engine is pinned while the first view still keeps compaction from deleting its records.
            let (pinned, _) = self
                .pinned
                .get_or_insert_with(|| (cursor.view.state().pin(), Moment::of(&cursor.view)));
            if cursor.can_read(newest) {
                cursor.view = shared
                    .get_or_insert_with(|| View::new(newest.state().detached(pinned.clone())))
                    .clone();
            } else {
                if cursor.view.state().pinned.is_none() {
                    cursor.view = View::new(cursor.view.state().detached(pinned.clone()));
                }
                footprint.add_index(&cursor.view);
            }
        }

        footprint.pinned_at = self.pinned.as_ref().map(|(_, moment)| *moment);
        footprint
    }

    /// Returns the whole message of a new encoder.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn into_vec(mut self) -> Result<Vec<u8>, Error> {
        while !self.is_measured() {
            self.measure(usize::MAX)?;
        }
        let mut message = Vec::with_capacity(self.remaining as usize);
        self.take(usize::MAX, &mut message);
        Ok(message)
    }
}
