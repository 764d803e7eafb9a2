//! Proposed entries that wait for the next batch.

use bytes::Bytes;

/// Size in bytes at which a batch takes no more entries.
const MAX_BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    entries: Vec<Bytes>,
    bytes: usize,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.bytes < MAX_BATCH_BYTES
    }

    pub(super) fn propose(&mut self, entry: Bytes) {
        self.bytes += entry.len();
        self.entries.push(entry);
    }

    pub(super) fn retain(&mut self, is_wanted: &dyn Fn(&Bytes) -> bool) {
        self.entries.retain(is_wanted);
        self.bytes = self.entries.iter().map(Bytes::len).sum();
    }

    /// Removes all entries, for the next batch.
    pub(super) fn take(&mut self) -> Vec<Bytes> {
        std::mem::take(self).entries
    }

    /// Requeues the entries of a batch that will never be in the journal, ahead of newer ones.
    pub(super) fn put_back(&mut self, entries: Vec<Bytes>) {
        self.bytes += entries.iter().map(Bytes::len).sum::<usize>();
        self.entries.splice(..0, entries);
    }
}
