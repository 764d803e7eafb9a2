//! Reads the missing pairs of many leaves in one pass over history.
//!
//! History is in the order of writing, so the pairs arrive in any order. Each leaf collects its own in a buffer, which is
//! freed as soon as the leaf is in the answer. So a batch can be as large as the answer without doubling its memory.

use std::ops::Range;
use std::vec;

use prost::encoding::{encode_varint, encoded_len_varint};

use super::limits::Cancellable;
use crate::{ChangeId, Error};

/// Tag of field 2 of `RangeResponse`, a key-value pair.
const PAIR_TAG: u8 = 2 << 3 | 2;

/// Room for each pair beyond its expected size, in bytes. Equal values still have revisions of different lengths.
const SPARE_BYTES: usize = 8;

/// Changes whose pairs are read together, in groups.
#[derive(Default)]
pub(super) struct Batch {
    changes: Vec<ChangeId>,
    /// Position of each group in `changes`.
    groups: Vec<Range<usize>>,
}

/// The pairs of a group, encoded as fields of a `RangeResponse`.
#[derive(Default)]
pub(super) struct Pairs {
    /// The pairs in the order of their arrival.
    pub(super) bytes: Vec<u8>,
    /// Position of each pair in `bytes`, in the order of the group's changes.
    pub(super) spans: Vec<Range<usize>>,
}

impl Batch {
    /// Returns the number of changes.
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Adds a group, which may be empty.
    pub(super) fn push(&mut self, changes: impl Iterator<Item = ChangeId>) {
        let start = self.changes.len();
        self.changes.extend(changes);
        self.groups.push(start..self.changes.len());
    }

    /// Reads the groups, whose pairs are expected to have `pair_bytes` each. Leaves out the groups that follow after more
    /// than `max_bytes`.
    pub(super) fn read(
        self,
        source: Cancellable<'_>,
        pair_bytes: usize,
        max_bytes: usize,
    ) -> Result<vec::IntoIter<Pairs>, Error> {
        let mut read = Vec::with_capacity(self.groups.len());
        let mut group_of = Vec::with_capacity(self.len());
        for (group, n) in self.groups.iter().zip(0..u32::MAX) {
            let bytes = Vec::with_capacity(group.len() * (pair_bytes + SPARE_BYTES));
            read.push(Pairs { bytes, spans: vec![0..0; group.len()] });
            group_of.resize(group.end, n);
        }
        let mut held = 0;
        let mut wanted = self.len();
        source.visit_pairs(&self.changes, &mut |position, pair| {
            let n = group_of[position] as usize;
            held += read[n].insert(position - self.groups[n].start, pair);
            while let Some(last) = read.pop_if(|last| held - last.bytes.len() > max_bytes) {
                held -= last.bytes.len();
                wanted = self.groups[read.len()].start;
            }
            wanted
        })?;
        Ok(read.into_iter())
    }
}

impl Pairs {
    /// Adds the pair of the group's `n`th change, and returns its encoded length.
    fn insert(&mut self, n: usize, pair: &[u8]) -> usize {
        let start = self.bytes.len();
        let length = 1 + encoded_len_varint(pair.len() as u64) + pair.len();
        if start + length > self.bytes.capacity() {
            // Doubling would waste too much, since most buffers are only a little too small.
            self.bytes.reserve_exact(length + start / 4);
        }
        append_pair_head(pair, &mut self.bytes);
        self.bytes.extend_from_slice(pair);
        self.spans[n] = start..start + length;
        length
    }

    /// Returns whether the pairs have arrived in the order of their changes.
    pub(super) fn is_in_order(&self) -> bool {
        self.spans.is_sorted_by_key(|span| span.start)
    }
}

/// Appends what precedes a pair in a `RangeResponse`.
pub(super) fn append_pair_head(pair: &[u8], out: &mut Vec<u8>) {
    out.push(PAIR_TAG);
    encode_varint(pair.len() as u64, out);
}
