//! Previous key-value pairs that were read for one watcher, and that others are about to need.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use stentor_mvcc::ChangeId;

use crate::sync::Mutex;

/// Approximate memory of an entry beside its pair, in bytes.
const ENTRY_BYTES: usize = 128;

/// Maps a change to the encoded pair that it replaced. Evicts in insertion order, since a watcher needs each pair only
/// once.
pub(crate) struct PrevKvCache {
    pub(super) max_bytes: usize,
    /// No other lock is taken while this one is held.
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    pairs: BTreeMap<ChangeId, Bytes>,
    /// The changes in the order of their insertion, with the memory of each.
    order: VecDeque<(ChangeId, usize)>,
    bytes: usize,
}

impl PrevKvCache {
    pub(crate) fn new(max_bytes: usize) -> PrevKvCache {
        PrevKvCache {
            max_bytes,
            entries: Mutex::default(),
        }
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.lock().bytes
    }

    pub(crate) fn get(&self, change: ChangeId) -> Option<Bytes> {
        self.entries.lock().pairs.get(&change).cloned()
    }

    pub(crate) fn insert(&self, change: ChangeId, pair: Bytes) {
        let Entries {
            pairs,
            order,
            bytes,
        } = &mut *self.entries.lock();

        let entry_bytes = pair.len() + ENTRY_BYTES;
        if pairs.insert(change, pair).is_none() {
            order.push_back((change, entry_bytes));
            *bytes += entry_bytes;
        }

        while *bytes > self.max_bytes
            && let Some((oldest, entry_bytes)) = order.pop_front()
        {
            pairs.remove(&oldest);
            *bytes -= entry_bytes;
        }
    }
}
