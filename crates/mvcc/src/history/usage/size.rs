//! Counts the versions of some keys, and measures their size.

use std::ops::AddAssign;

use prost::encoding::encoded_len_varint;

use super::sample_positions;
use crate::history::{Error, Figure};
use crate::key_index::{KeyChange, KeyEntry};
use crate::{ChangeId, View, work};

/// Counts and sizes of a group of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Part {
    pub(super) keys: u64,
    /// Number of puts whose key was changed or deleted since.
    pub(super) replaced: u64,
    pub(super) deletions: u64,
    /// Size of the existing keys and their values.
    pub(super) bytes: Figure,
    /// Size of the existing keys, as counted by the quota.
    pub(super) current_bytes: Figure,
    /// Size of all other versions, as counted by the quota.
    pub(super) history_bytes: Figure,
}

impl AddAssign for Part {
    fn add_assign(&mut self, other: Part) {
        self.keys += other.keys;
        self.replaced += other.replaced;
        self.deletions += other.deletions;
        self.bytes += other.bytes;
        self.current_bytes += other.current_bytes;
        self.history_bytes += other.history_bytes;
    }
}

impl Part {
    pub(super) fn puts(&self) -> u64 {
        self.keys + self.replaced
    }

    pub(super) fn versions(&self) -> u64 {
        self.puts() + self.deletions
    }

    pub(super) fn stored_bytes(&self) -> Figure {
        let mut stored = self.current_bytes;
        stored += self.history_bytes;
        stored
    }

    /// Adds the versions of a key, without their sizes.
    pub(super) fn count(&mut self, view: &View, entry: KeyEntry<'_>) {
        for (age, change) in counted(view, entry).enumerate() {
            *match (change.tombstone, age) {
                (true, _) => &mut self.deletions,
                (false, 0) => &mut self.keys,
                (false, _) => &mut self.replaced,
            } += 1;
        }
    }

    /// Sets the sizes of the `entries` that were counted. `reads` says how many of a number of puts may be read.
    pub(super) fn measure(
        &mut self,
        view: &View,
        entries: &mut dyn Iterator<Item = KeyEntry<'_>>,
        reads: &dyn Fn(u64) -> u64,
    ) -> Result<(), Error> {
        let current_reads = reads(self.keys);
        let replaced_reads = reads(self.replaced);
        let mut picks_current = picker(self.keys, current_reads);
        let mut picks_replaced = picker(self.replaced, replaced_reads);
        let mut bytes = 0;
        let mut current = 0;
        let mut replaced = 0;
        let mut deleted = 0;
        for entry in entries {
            for (age, KeyChange { id, tombstone }) in counted(view, entry).enumerate() {
                if tombstone {
                    deleted += tombstone_bytes(entry.key(), id);
                } else if age == 0 && picks_current() {
                    let record = view.record(id)?;
                    bytes += (entry.key().len() + record.pair()?.value.len()) as u64;
                    current += record.logical_bytes();
                } else if age > 0 && picks_replaced() {
                    replaced += view.record(id)?.logical_bytes();
                }
            }
        }
        self.bytes = extrapolate(bytes, current_reads, self.keys);
        self.current_bytes = extrapolate(current, current_reads, self.keys);
        self.history_bytes = extrapolate(replaced, replaced_reads, self.replaced);
        self.history_bytes.value += deleted;
        Ok(())
    }
}

/// Iterates over the changes of a key that count towards the quota once a compaction has finished, newest first. The
/// index may list older ones, whose records may be gone.
fn counted<'a>(view: &View, entry: KeyEntry<'a>) -> impl Iterator<Item = KeyChange> + use<'a> {
    let compacted = view.compacted().unwrap_or_default();
    let mut is_compacted = false;
    entry.changes().take_while(move |change| {
        work::add(work::KEY);
        let was_replaced = std::mem::replace(&mut is_compacted, change.id.revision <= compacted);
        !(was_replaced || is_compacted && change.tombstone)
    })
}

/// Returns [`Record::logical_bytes`](crate::Record::logical_bytes) of a deletion, whose pair has two fields.
fn tombstone_bytes(key: &[u8], id: ChangeId) -> u64 {
    let key_field = 1 + encoded_len_varint(key.len() as u64) + key.len();
    let revision_field = 1 + encoded_len_varint(id.revision.get().unsigned_abs());
    (id.to_bytes().len() + key_field + revision_field) as u64
}

/// Returns a function that says for each of `count` puts in turn whether it is in the sample.
fn picker(count: u64, reads: u64) -> impl FnMut() -> bool {
    let mut sample = sample_positions(count, reads).peekable();
    let mut positions = 0_u64..;
    move || {
        positions
            .next()
            .is_some_and(|position| sample.next_if_eq(&position).is_some())
    }
}

/// Scales the sum of a sample of at most `sampled` puts to all of them.
fn extrapolate(sum: u64, sampled: u64, puts: u64) -> Figure {
    let is_estimate = puts > sampled;
    Figure {
        value: if is_estimate {
            (sum as f64 * puts as f64 / sampled as f64) as u64
        } else {
            sum
        },
        is_estimate,
    }
}
