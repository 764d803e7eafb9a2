//! Encodes a response of any size in as much memory as its caller can spare; see docs/design/memory.md.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::cursor::{CursorEnd, Field, PairCursor};
use super::footprint::{Footprint, Moment};
use super::pairs::encode_head;
use super::range::CHUNK;
use super::state::Pinned;
use crate::{Error, View, work};

/// [Work](crate::work) after which a step ends, even if it has read few bytes.
const STEP_WORK: u64 = 64 << 20;

/// Encodes a response as protobuf, copying its pairs from history without decoding them.
///
/// The length of a message precedes it, so the first pass [measures](TwoPassEncoder::measure) the message, and keeps
/// the pairs that it reads. If they take too much memory, tell the encoder to [forget](TwoPassEncoder::shrink_to) them.
/// A second pass then [reads them again](TwoPassEncoder::read_ahead) while you [take](TwoPassEncoder::take) the
/// message.
///
/// ```
/// # use stentor_mvcc::internal::TwoPassEncoder;
/// # use stentor_mvcc::{Store, engine::memory::MemoryEngine};
/// # use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};
/// # let store = Store::open(MemoryEngine::default(), Default::default())?;
/// store.put(PutRequest { key: "k".into(), value: vec![0; 5_000].into(), ..Default::default() })?;
/// let request = RangeRequest { key: "k".into(), ..Default::default() };
/// let mut encoder = TwoPassEncoder::range(&store.view(), &request, &Default::default())?;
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
pub struct TwoPassEncoder {
    /// The steps that haven't been measured yet.
    steps: VecDeque<EncodingStep>,
    /// The unfinished nested messages: the index of each head in `parts`, and the value of `remaining` at its start.
    open_messages: Vec<(usize, u64)>,
    /// The measured parts. During the first pass, the `Read` pairs of an operation are followed by an `Unread` cursor
    /// for the same pairs. Only one of the two is sent.
    parts: VecDeque<MeasuredPart>,
    /// Number of bytes at the start of the first part that were taken.
    taken: usize,
    remaining: u64,
    /// Size of the `Read` parts.
    read_bytes: usize,
    /// Memory of the cursor that was read last.
    cursor_bytes: usize,
    /// True if pairs of the first pass were dropped, so that they have to be read again.
    has_forgotten: bool,
    /// True once the pairs can no longer be dropped.
    is_settled: bool,
    pinned: Option<(Arc<Pinned>, Moment)>,
}

/// An element of a response that is still to be measured.
pub(crate) enum EncodingStep {
    Fields(Vec<u8>),
    /// Begins a nested message.
    Open,
    /// Ends a nested message, which is this field.
    Close(u32),
    Pairs(Box<PairCursor>),
}

/// A measured element of a response.
enum MeasuredPart {
    Fields(Vec<u8>),
    Read(Bytes),
    /// Pairs to read again, and the number of bytes of the first pair that were passed on already.
    Unread(Box<PairCursor>, usize),
}

impl EncodingStep {
    /// Guesses the number of bytes that the step reads.
    fn estimate(&self) -> u64 {
        match self {
            EncodingStep::Pairs(cursor) => cursor.estimate(),
            EncodingStep::Fields(_) | EncodingStep::Open | EncodingStep::Close(_) => 0,
        }
    }

    fn cursor(&mut self) -> Option<&mut PairCursor> {
        if let EncodingStep::Pairs(cursor) = self {
            Some(cursor)
        } else {
            None
        }
    }
}

impl MeasuredPart {
    fn cursor(&mut self) -> Option<&mut PairCursor> {
        if let MeasuredPart::Unread(cursor, _) = self {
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
    pub encoder: TwoPassEncoder,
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
        let mut cursor = Box::new(PairCursor::range(view.clone(), Field::Kvs, request)?);
        let mut piece = cursor.read(max_bytes)?;
        // The cursor only guesses how many pairs fit, so keep reading while the piece is less than half full.
        while cursor.position.end.is_none() && piece.len < piece.room() {
            let saved_position = cursor.position.clone();
            let next_piece = cursor.read(piece.room())?;
            if next_piece.len > piece.room() {
                cursor.position = saved_position;
                break;
            }
            for buffer in next_piece.buffers {
                piece.push(buffer);
            }
        }

        let keys = cursor.position.pairs;
        let continues_after = match cursor.position.end {
            Some(CursorEnd::Range) => None,
            Some(CursorEnd::Limit) | None => cursor.position.last_key.take(),
        };

        // If the encoder forgets the pairs, the cursor must read exactly the same ones again.
        cursor.selection.limit = keys;
        cursor.rewind();
        let parts = piece
            .buffers
            .into_iter()
            .map(MeasuredPart::Read)
            .chain([MeasuredPart::Unread(cursor, 0)])
            .collect();
        let encoder = TwoPassEncoder {
            parts,
            remaining: piece.len as u64,
            read_bytes: piece.len,
            ..TwoPassEncoder::default()
        };
        Ok(FirstPairs {
            encoder,
            keys,
            continues_after,
        })
    }
}

debug_fields!(TwoPassEncoder { remaining });

impl TwoPassEncoder {
    /// Like [`View::range`], but prepares to encode the `RangeResponse`, with `header` and the view's revision.
    ///
    /// # Errors
    /// Returns the errors of [`View::range`].
    pub fn range(
        view: &View,
        request: &RangeRequest,
        header: &ResponseHeader,
    ) -> Result<TwoPassEncoder, Error> {
        let header = Some(ResponseHeader {
            revision: view.revision().get(),
            ..*header
        });
        let mut encoder = TwoPassEncoder::default();
        encoder.add_fields(&RangeResponse {
            header,
            ..RangeResponse::default()
        });

        if let Some(cursor) = PairCursor::unless_missing(view, request)? {
            encoder.add(EncodingStep::Pairs(Box::new(cursor)));
        }
        Ok(encoder)
    }

    pub(crate) fn add(&mut self, step: EncodingStep) {
        self.steps.push_back(step);
    }

    /// Adds fields to the current message. Concatenating encoded protobuf messages merges them.
    pub(crate) fn add_fields(&mut self, fields: &impl Message) {
        self.add(EncodingStep::Fields(fields.encode_to_vec()));
    }

    fn push_fields(&mut self, fields: Vec<u8>) {
        self.remaining += fields.len() as u64;
        self.parts.push_back(MeasuredPart::Fields(fields));
    }

    /// Appends `fields` to a measured message, and wraps the result in an outer message as its field number `field`.
    pub fn nest(&mut self, fields: &impl Message, field: u32) {
        self.push_fields(fields.encode_to_vec());

        let mut head = Vec::new();
        encode_head(field, self.remaining, &mut head);
        self.push_fields(head);
        // Move the head, which was pushed last, to the front.
        self.parts.rotate_right(1);
    }

    /// Guesses how many bytes will be read: by the first pass, or after that pass, by the next step if it has to sort a
    /// range again. The guess can be far off, so use it only to order a queue.
    pub fn estimate(&self) -> u64 {
        if let Some(MeasuredPart::Unread(cursor, _)) = self.parts.front() {
            return if cursor.needs_sorting(CHUNK) {
                cursor.estimate()
            } else {
                0
            };
        }

        self.steps
            .iter()
            .map(EncodingStep::estimate)
            .fold(0, u64::saturating_add)
    }

    /// Returns whether the first pass is complete.
    pub fn is_measured(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the number of bytes that were measured, and not taken yet.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Returns the memory in bytes for pairs and their sort order. All other memory is proportional to the request.
    pub fn memory_bytes(&self) -> usize {
        self.read_bytes + self.cursor_bytes
    }

    /// Continues the first pass, until it has read about `max_bytes` or has worked for some time.
    ///
    /// # Errors
    /// Returns an error of the storage engine, or `Canceled` at the [limit of work](work::within). The pass can continue
    /// afterwards.
    pub fn measure(&mut self, max_bytes: usize) -> Result<(), Error> {
        let work_deadline = work::done() + STEP_WORK;
        let mut bytes_left = max_bytes.max(1);

        loop {
            if let Some(EncodingStep::Pairs(cursor)) = self.steps.front_mut()
                && cursor.position.end.is_none()
            {
                if bytes_left == 0 || work::done() > work_deadline {
                    return Ok(());
                }

                let piece = cursor.read(bytes_left)?;
                bytes_left = bytes_left.saturating_sub(piece.len);
                self.cursor_bytes = cursor.memory_bytes();
                self.remaining += piece.len as u64;
                if !self.has_forgotten {
                    self.read_bytes += piece.len;
                    self.parts
                        .extend(piece.buffers.into_iter().map(MeasuredPart::Read));
                }
                continue;
            }

            match self.steps.pop_front() {
                None => return Ok(()),
                Some(EncodingStep::Fields(fields)) => self.push_fields(fields),
                Some(EncodingStep::Open) => self.open_message(),
                Some(EncodingStep::Close(field)) => self.close_message(field)?,
                Some(EncodingStep::Pairs(cursor)) => self.finish_pairs(cursor),
            }
        }
    }

    /// Begins a nested message. Its length isn't known yet, so an empty part is a placeholder for its head.
    fn open_message(&mut self) {
        self.open_messages.push((self.parts.len(), self.remaining));
        self.push_fields(Vec::new());
    }

    /// Ends the innermost nested message, and fills in its head.
    fn close_message(&mut self, field: u32) -> Result<(), Error> {
        let Some((head_index, start)) = self.open_messages.pop() else {
            return Err(Error::bug("a message ends twice"));
        };

        let mut head = Vec::new();
        encode_head(field, self.remaining - start, &mut head);
        self.remaining += head.len() as u64;
        self.parts[head_index] = MeasuredPart::Fields(head);
        Ok(())
    }

    /// Keeps an exhausted cursor for the second pass, and adds the fields that follow its pairs.
    fn finish_pairs(&mut self, mut cursor: Box<PairCursor>) {
        let totals = if cursor.field == Field::Kvs {
            cursor.totals().encode_to_vec()
        } else {
            Vec::new()
        };

        cursor.rewind();
        self.cursor_bytes = 0;
        self.parts.push_back(MeasuredPart::Unread(cursor, 0));
        self.push_fields(totals);
    }

    /// Forgets all pairs if they take more than `max_bytes` of memory. Call it after each step of the first pass. If
    /// the whole message fits, the encoder drops its views of the store. Calls after the end of the first pass have no
    /// further effect.
    pub fn shrink_to(&mut self, max_bytes: usize) {
        if self.read_bytes > max_bytes && !self.is_settled {
            // Empty the parts instead of removing them, because `open_messages` has indexes into `parts`.
            for part in &mut self.parts {
                if matches!(part, MeasuredPart::Read(_)) {
                    *part = MeasuredPart::Fields(Vec::new());
                }
            }
            self.read_bytes = 0;
            self.has_forgotten = true;
        }

        // The first pass is over. Keep either the pairs or the cursors that can read them again.
        if self.is_measured() {
            self.is_settled = true;
            if !self.has_forgotten {
                self.pinned = None;
            }
            self.parts.retain(|part| match part {
                MeasuredPart::Fields(fields) => !fields.is_empty(),
                MeasuredPart::Read(_) => true,
                MeasuredPart::Unread(..) => self.has_forgotten,
            });
            self.parts.shrink_to_fit();
        }
    }

    /// Keeps only `max_bytes` of the order of a sorted range. The range is sorted again when that part runs out.
    pub fn shrink_order_to(&mut self, max_bytes: usize) {
        let cursor = match self.steps.front_mut() {
            Some(step) => step.cursor(),
            None => self.parts.iter_mut().find_map(MeasuredPart::cursor),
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

        let mut bytes_left = max_bytes;
        loop {
            let bytes = match self.parts.front() {
                Some(MeasuredPart::Fields(fields)) => &fields[self.taken..],
                Some(MeasuredPart::Read(pairs)) => &pairs[self.taken..],
                // The pairs of this cursor were kept in the preceding parts, so skip it.
                Some(MeasuredPart::Unread(..)) if !self.has_forgotten => &[],
                Some(MeasuredPart::Unread(..)) | None => return,
            };

            let length = bytes.len().min(bytes_left);
            out.extend_from_slice(&bytes[..length]);
            bytes_left -= length;
            self.remaining -= length as u64;
            self.taken += length;
            if length < bytes.len() {
                return;
            }

            self.taken = 0;
            if let Some(MeasuredPart::Read(pairs)) = self.parts.pop_front() {
                self.read_bytes -= pairs.len();
            }
        }
    }

    /// Reads up to `max_bytes` of forgotten pairs again. Call it when [`TwoPassEncoder::take`] yields nothing.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails. The encoder is of no use afterwards.
    pub fn read_ahead(&mut self, max_bytes: usize) -> Result<(), Error> {
        let work_deadline = work::done() + STEP_WORK;
        let mut ready = Vec::new();
        let mut ready_bytes = 0;

        // A pair that doesn't fit would be read in vain, so stop once the buffer is half full.
        while self.has_forgotten && ready_bytes <= max_bytes / 2 && work::done() <= work_deadline {
            let (mut cursor, sent_bytes) = match self.parts.pop_front() {
                Some(MeasuredPart::Unread(cursor, sent_bytes)) => (cursor, sent_bytes),
                Some(other) => {
                    ready.push(other);
                    continue;
                }
                None if ready_bytes == 0 && ready.is_empty() => {
                    return Err(Error::bug("a response ends before its length"));
                }
                None => break,
            };

            let bytes_left = max_bytes - ready_bytes;
            let saved_position = cursor.position.clone();
            // A limit of 0 reads exactly one pair: the large pair that was partly sent.
            let mut piece = cursor.read(if sent_bytes > 0 { 0 } else { bytes_left })?;
            let mut resume_offset = 0;
            if piece.len > sent_bytes + bytes_left {
                // A single pair doesn't fit. Rewind, so that it is read again for its next part.
                cursor.position = saved_position;
                resume_offset = sent_bytes + bytes_left;
            }

            piece.keep(sent_bytes, bytes_left);
            ready_bytes += piece.len;
            self.read_bytes += piece.len;
            ready.extend(piece.buffers.into_iter().map(MeasuredPart::Read));

            self.cursor_bytes = 0;
            if cursor.position.end.is_none() {
                self.cursor_bytes = cursor.memory_bytes();
                self.parts
                    .push_front(MeasuredPart::Unread(cursor, resume_offset));
            }
        }

        for part in ready.into_iter().rev() {
            self.parts.push_front(part);
        }
        Ok(())
    }

    /// Switches the cursors to the store's `newest` view where possible, so that a slow reader neither delays
    /// compaction nor keeps an old copy of the key index. Their records then come from a pinned snapshot of the engine,
    /// so the message stays the same. Call this regularly.
    ///
    /// Returns the data that the encoder still keeps alive. A cursor needs its old index if its revision was compacted.
    pub fn follow(&mut self, newest: &View) -> Footprint {
        let measured = self.parts.iter_mut().filter_map(MeasuredPart::cursor);
        let unmeasured = self.steps.iter_mut().filter_map(EncodingStep::cursor);
        let mut footprint = Footprint::default();
        let mut newest_detached = None;

        for cursor in measured.chain(unmeasured) {
            // Pin the engine before replacing any view. Until then, the views keep compaction from deleting records.
            let (pinned, _) = self
                .pinned
                .get_or_insert_with(|| (cursor.view.state().pin(), Moment::of(&cursor.view)));

            if cursor.can_read(newest) {
                cursor.view = newest_detached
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
