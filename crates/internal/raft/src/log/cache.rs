//! Cache of the newest entries. Most reads are for these, to replicate or to apply them.

use std::collections::VecDeque;

use super::Entry;

/// Consecutive entries up to the end of the log. May be empty.
#[derive(Debug)]
pub(super) struct Cache {
    entries: VecDeque<Entry>,
    bytes: u64,
    max_bytes: u64,
}

impl Cache {
    /// Creates a cache of at most `max_bytes` bytes.
    pub(super) fn new(max_bytes: u64) -> Cache {
        Cache {
            entries: VecDeque::new(),
            bytes: 0,
            max_bytes,
        }
    }

    /// Index of the first cached entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.position.index)
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.first()?)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Returns the entries from `from`, which must be cached, up to `to` (exclusive).
    pub(super) fn range(&self, from: u64, to: u64) -> impl Iterator<Item = Entry> {
        (from..to).map_while(|index| self.get(index).cloned())
    }

    /// Appends entries, replacing all from the first new index on.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self
            .entries
            .back()
            .is_some_and(|entry| entry.position.index >= first.position.index)
        {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, weight);
        }
        for entry in entries {
            self.bytes += weight(entry);
            self.entries.push_back(entry.clone());
            while self.bytes > self.max_bytes
                && let Some(old) = self.entries.pop_front()
            {
                self.bytes -= weight(&old);
            }
        }
    }

    /// Removes the entries up to this index.
    pub(super) fn purge(&mut self, through: u64) {
        while self.first().is_some_and(|first| first <= through) {
            self.bytes -= self.entries.pop_front().as_ref().map_or(0, weight);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Cache::new(self.max_bytes);
    }
}

fn weight(entry: &Entry) -> u64 {
    size_of::<Entry>() as u64 + entry.bytes()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::LogPosition;
    use super::*;

    fn entries(indexes: std::ops::Range<u64>, data: usize) -> Vec<Entry> {
        let entry = |index| Entry {
            position: LogPosition { term: 1, index },
            data: Bytes::from(vec![0; data]),
            ..Entry::default()
        };
        indexes.map(entry).collect()
    }

    #[test]
    fn the_cache_keeps_the_newest_entries() {
        let one = weight(&entries(0..1, 10)[0]);
        let mut cache = Cache::new(3 * one);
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
