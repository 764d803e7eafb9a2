//! Cache of the newest entries. Most reads are for these, to replicate or to apply them.

use std::collections::VecDeque;

use super::RaftLogEntry;

/// Consecutive entries up to the end of the log. May be empty.
#[derive(Debug)]
pub(super) struct EntryCache {
    entries: VecDeque<RaftLogEntry>,
    bytes: u64,
    max_bytes: u64,
}

impl EntryCache {
    /// Creates a cache of at most `max_bytes` bytes.
    pub(super) fn new(max_bytes: u64) -> EntryCache {
        EntryCache {
            entries: VecDeque::new(),
            bytes: 0,
            max_bytes,
        }
    }

    /// Index of the first cached entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.position.index)
    }

    pub(super) fn get(&self, index: u64) -> Option<&RaftLogEntry> {
        let at = index.checked_sub(self.first()?)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Returns the entries from `from`, which must be cached, up to `to` (exclusive).
    pub(super) fn range(&self, from: u64, to: u64) -> impl Iterator<Item = RaftLogEntry> {
        (from..to).map_while(|index| self.get(index).cloned())
    }

    /// Appends entries. Cached entries at or after the first new index are replaced.
    pub(super) fn append(&mut self, entries: &[RaftLogEntry]) {
        let Some(first) = entries.first() else { return };

        while let Some(last) = self.entries.back()
            && last.position.index >= first.position.index
        {
            self.bytes -= memory_bytes(last);
            self.entries.pop_back();
        }

        for entry in entries {
            self.bytes += memory_bytes(entry);
            self.entries.push_back(entry.clone());
            while self.bytes > self.max_bytes
                && let Some(old) = self.entries.pop_front()
            {
                self.bytes -= memory_bytes(&old);
            }
        }
    }

    /// Removes the entries up to this index.
    pub(super) fn purge(&mut self, through: u64) {
        while let Some(first) = self.entries.front()
            && first.position.index <= through
        {
            self.bytes -= memory_bytes(first);
            self.entries.pop_front();
        }
    }

    pub(super) fn clear(&mut self) {
        *self = EntryCache::new(self.max_bytes);
    }
}

/// Returns the memory that a cached entry occupies, in bytes.
fn memory_bytes(entry: &RaftLogEntry) -> u64 {
    size_of::<RaftLogEntry>() as u64 + entry.bytes()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::LogPosition;
    use super::*;

    fn entries(indexes: std::ops::Range<u64>, data: usize) -> Vec<RaftLogEntry> {
        let entry = |index| RaftLogEntry {
            position: LogPosition { term: 1, index },
            data: Bytes::from(vec![0; data]),
            ..RaftLogEntry::default()
        };
        indexes.map(entry).collect()
    }

    #[test]
    fn the_cache_keeps_the_newest_entries() {
        let one = memory_bytes(&entries(0..1, 10)[0]);
        let mut cache = EntryCache::new(3 * one);
        cache.append(&entries(5..10, 10));
        assert_eq!((cache.first(), cache.bytes), (Some(7), 3 * one));
        cache.append(&entries(8..9, 10));
        assert_eq!(
            (cache.first(), cache.bytes, cache.get(9)),
            (Some(7), 2 * one, None)
        );
        cache.purge(7);
        assert_eq!((cache.first(), cache.bytes), (Some(8), one));
        // Exceeds the capacity.
        cache.append(&entries(9..10, 1_000));
        assert_eq!((cache.first(), cache.bytes), (None, 0));
        cache.append(&entries(10..11, 0));
        assert_eq!(cache.get(10), Some(&entries(10..11, 0)[0]));
        cache.append(&entries(2..3, 0));
        assert_eq!((cache.first(), cache.get(10)), (Some(2), None));
    }
}
