//! The running checksum of the changes that a store has committed.
//!
//! It is a sum with one term for each change, so it doesn't depend on how writes are grouped, or on the order in which
//! an extension visits its tables. Reclaiming space doesn't change it. It leaves out the time of a change, and the link
//! to its predecessor, which depends on how far space has been reclaimed.

use stentor_proto::Revision;

use crate::engine::BatchOp;
use crate::{ChangeKind, Record};

/// The sums over all changes since the store was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    /// Changes of keys. They have a sum of their own, which ties a checkpoint of the index to its history.
    pub(crate) history: u64,
    /// Changes of the extension's records.
    pub(crate) extension: u64,
}

impl Sums {
    pub(crate) fn add_change(&mut self, record: &Record) {
        self.add_pair(record.id.sub, record.kind, record.encoded_pair());
    }

    /// Adds a change by its sub-revision and its encoded pair, which contains the revision.
    pub(crate) fn add_pair(&mut self, sub: u32, kind: ChangeKind, pair: &[u8]) {
        let pair = crc32c::crc32c_append(u32::from(kind == ChangeKind::Delete), pair);
        self.history = self.history.wrapping_add(term(sub, pair));
    }

    pub(crate) fn add_op(&mut self, op: BatchOp<'_>) {
        let (key, value) = match op {
            BatchOp::Put(_, key, value) => (key, crc32c::crc32c_append(1, value)),
            BatchOp::Delete(_, key) => (key, 0),
        };
        self.extension = self
            .extension
            .wrapping_add(term(crc32c::crc32c(key), value));
    }

    /// Returns the checksum of a store with these sums and revisions.
    pub(crate) fn checksum(self, revision: Revision, compacted: Option<Revision>) -> u64 {
        let parts = [
            self.history,
            self.extension,
            revision.get() as u64,
            compacted.map_or(-1, Revision::get) as u64,
        ];
        parts
            .into_iter()
            .fold(0, |checksum, part| mix(checksum ^ part))
    }
}

fn term(high: u32, low: u32) -> u64 {
    mix(u64::from(high) << 32 | u64::from(low))
}

/// Applies one step of SplitMix64. CRCs are linear, so the same error in two changes could otherwise cancel out.
fn mix(n: u64) -> u64 {
    let n = n.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}
