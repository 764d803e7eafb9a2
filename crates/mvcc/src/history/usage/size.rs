//! Counts the versions of some keys, and measures their size.

use std::ops::AddAssign;

use prost::encoding::encoded_len_varint;

use super::sample_positions;
use crate::history::{Error, Figure};
use crate::key_index::{KeyChange, KeyEntry};
use crate::{ChangeId, View, work};

/// Determines how many puts of a group of keys are read.
#[derive(Clone, Copy)]
pub(super) enum SampleSize {
    All,
    /// Each group gets `equal` reads, and a part of `proportional` that matches its part of `all_puts`.
    Share {
        equal: u64,
        proportional: u64,
        all_puts: u64,
    },
}

impl SampleSize {
    fn reads(self, puts: u64) -> u64 {
        match self {
            SampleSize::All => puts,
            SampleSize::Share {
                equal,
                proportional,
                all_puts,
            } => equal + proportional.saturating_mul(puts) / all_puts,
        }
    }
}

/// Counts and sizes of a group of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowSize {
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

impl AddAssign for RowSize {
    fn add_assign(&mut self, other: RowSize) {
        self.keys += other.keys;
        self.replaced += other.replaced;
        self.deletions += other.deletions;
        self.bytes += other.bytes;
        self.current_bytes += other.current_bytes;
        self.history_bytes += other.history_bytes;
    }
}

impl RowSize {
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

    /// Subtracts a subset of this group's keys. Neither side may have estimates.
    pub(super) fn subtract(&mut self, other: &RowSize) {
        self.keys -= other.keys;
        self.replaced -= other.replaced;
        self.deletions -= other.deletions;
        self.bytes.value -= other.bytes.value;
        self.current_bytes.value -= other.current_bytes.value;
        self.history_bytes.value -= other.history_bytes.value;
    }

    /// Adds the versions of a key, without their sizes.
    pub(super) fn count(&mut self, view: &View, entry: KeyEntry<'_>) {
        for (age, change) in counted_changes(view, entry).enumerate() {
            if change.tombstone {
                self.deletions += 1;
            } else if age == 0 {
                self.keys += 1;
            } else {
                self.replaced += 1;
            }
        }
    }

    /// Sets the sizes from a sample of the puts in `entries`. These must be the entries that were passed to
    /// [`RowSize::count`].
    pub(super) fn measure(
        &mut self,
        view: &View,
        entries: &mut dyn Iterator<Item = KeyEntry<'_>>,
        sample: SampleSize,
    ) -> Result<(), Error> {
        let current_reads = sample.reads(self.keys);
        let replaced_reads = sample.reads(self.replaced);
        let mut is_current_sampled = picker(self.keys, current_reads);
        let mut is_replaced_sampled = picker(self.replaced, replaced_reads);

        let mut bytes = 0;
        let mut current_bytes = 0;
        let mut replaced_bytes = 0;
        let mut deletion_bytes = 0;
        for entry in entries {
            // Changes come newest first, so a put of age 0 is the key's current value.
            for (age, KeyChange { id, tombstone }) in counted_changes(view, entry).enumerate() {
                if tombstone {
                    deletion_bytes += tombstone_bytes(entry.key(), id);
                } else if age == 0 && is_current_sampled() {
                    let record = view.record(id)?;
                    bytes += (entry.key().len() + record.pair()?.value.len()) as u64;
                    current_bytes += record.logical_bytes();
                } else if age > 0 && is_replaced_sampled() {
                    replaced_bytes += view.record(id)?.logical_bytes();
                }
            }
        }

        self.bytes = extrapolate(bytes, current_reads, self.keys);
        self.current_bytes = extrapolate(current_bytes, current_reads, self.keys);
        self.history_bytes = extrapolate(replaced_bytes, replaced_reads, self.replaced);
        self.history_bytes.value += deletion_bytes;
        Ok(())
    }
}

/// Iterates over the changes of a key that count towards the quota once a compaction has finished, newest first. The
/// index may list older ones, whose records may be gone.
fn counted_changes<'a>(
    view: &View,
    entry: KeyEntry<'a>,
) -> impl Iterator<Item = KeyChange> + use<'a> {
    let compacted = view.compacted().unwrap_or_default();
    let mut has_reached_compacted = false;
    entry.changes().take_while(move |change| {
        work::add(work::KEY);
        if change.id.revision > compacted {
            return true;
        }

        // At or below the compacted revision, only the newest change counts, and only if it is a put.
        let is_newest = !has_reached_compacted;
        has_reached_compacted = true;
        is_newest && !change.tombstone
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
    if puts <= sampled {
        return Figure::exact(sum);
    }

    Figure {
        value: (sum as f64 * puts as f64 / sampled as f64) as u64,
        is_estimate: true,
    }
}
