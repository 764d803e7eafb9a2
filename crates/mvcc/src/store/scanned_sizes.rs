//! Remembers the sizes of records, so that compaction can delete them without reading them.
//!
//! To account for the space that it frees, compaction needs the size of each record that it deletes. These records are
//! scattered over all of history, so in a large store each one would cost a read from disk. But compaction has scanned
//! every one of them before, on its way to the change that replaced it.
//!
//! This is only a cache, of 8 to 16 bytes for each key. After a restart, older records are read again.

use std::collections::BTreeMap;

use crate::ChangeId;

/// Maximum number of entries in a chunk. Removing an entry moves those after it.
const CHUNK: usize = 2_048;

/// Sizes of the records that compaction has scanned and not deleted yet.
#[derive(Default)]
pub(super) struct ScannedSizes {
    /// Entries in the order of history, by the first change that was added to their chunk. No chunk is empty.
    chunks: BTreeMap<ChangeId, Vec<ScannedSize>>,
}

#[derive(Clone, Copy)]
struct ScannedSize {
    offset: Offset,
    bytes: u32,
}

/// A change within its chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Offset {
    revisions: u16,
    /// In the chunk's first revision: the distance to its first change. In later revisions: the sub-revision.
    sub: u16,
}

impl Offset {
    const FIRST: Offset = Offset {
        revisions: 0,
        sub: 0,
    };

    /// Returns `None` if `id` is too far from `first`, or before it.
    fn new(first: ChangeId, id: ChangeId) -> Option<Offset> {
        let revisions = u16::try_from(id.revision.get() - first.revision.get()).ok()?;
        let sub = if revisions == 0 {
            id.sub.checked_sub(first.sub)?
        } else {
            id.sub
        };
        Some(Offset {
            revisions,
            sub: sub.try_into().ok()?,
        })
    }
}

impl ScannedSizes {
    /// Adds a record that comes after all others.
    pub(super) fn push(&mut self, id: ChangeId, bytes: u64) {
        let Ok(bytes) = u32::try_from(bytes) else {
            return;
        };

        if let Some(mut last) = self.chunks.last_entry()
            && last.get().len() < CHUNK
            && let Some(offset) = Offset::new(*last.key(), id)
        {
            last.get_mut().push(ScannedSize { offset, bytes });
        } else {
            let offset = Offset::FIRST;
            self.chunks.insert(id, vec![ScannedSize { offset, bytes }]);
        }
    }

    pub(super) fn get(&self, id: ChangeId) -> Option<u64> {
        let (first, entries) = self.chunks.range(..=id).next_back()?;
        Some(entries[position(entries, *first, id)?].bytes.into())
    }

    pub(super) fn remove(&mut self, id: ChangeId) {
        let Some((&first, entries)) = self.chunks.range_mut(..=id).next_back() else {
            return;
        };
        let Some(at) = position(entries, first, id) else {
            return;
        };

        entries.remove(at);
        if entries.is_empty() {
            self.chunks.remove(&first);
        } else if entries.len() < entries.capacity() / 2 {
            entries.shrink_to_fit();
        }
    }
}

fn position(entries: &[ScannedSize], first: ChangeId, id: ChangeId) -> Option<usize> {
    entries
        .binary_search_by_key(&Offset::new(first, id)?, |entry| entry.offset)
        .ok()
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;

    use super::*;

    fn id(revision: i64, sub: u32) -> ChangeId {
        ChangeId {
            revision: Revision::new(revision).unwrap(),
            sub,
        }
    }

    fn capacity(sizes: &ScannedSizes) -> usize {
        sizes.chunks.values().map(Vec::capacity).sum()
    }

    #[test]
    fn finds_exactly_the_records_that_are_left() {
        // Adjacent revisions, a huge one, and gaps that would wrap around in an offset.
        let ids = (1..5_000)
            .map(|revision| id(revision, 0))
            .chain((0..70_000).map(|sub| id(5_000, sub)));
        let ids: Vec<_> = ids
            .chain([
                id(5_001, 1 << 16),
                id(5_001, 2 << 16),
                id(5_001 + (1 << 16), 0),
            ])
            .collect();

        let mut sizes = ScannedSizes::default();
        for (id, bytes) in ids.iter().zip(0..) {
            sizes.push(*id, bytes);
        }
        assert!(capacity(&sizes) < ids.len() + CHUNK);

        let absent = [
            id(0, 0),
            id(1, 1),
            id(1, 1 << 16),
            id(5_000, 70_000),
            id(5_001, 0),
            id(1 << 40, 0),
        ];
        for id in absent {
            assert_eq!(sizes.get(id), None, "{id}");
            sizes.remove(id);
        }

        let is_kept = |n: u64| n.is_multiple_of(100) || n > 74_990;
        for (id, n) in ids.iter().zip(0..) {
            if !is_kept(n) {
                sizes.remove(*id);
            }
        }
        for (id, n) in ids.iter().zip(0..) {
            assert_eq!(sizes.get(*id), is_kept(n).then_some(n), "{id}");
        }
        assert!(
            capacity(&sizes) < 2 * ids.len() / 100,
            "removed entries free their memory"
        );

        ids.iter().for_each(|id| sizes.remove(*id));
        assert!(sizes.chunks.is_empty());
    }
}
