//! Caches the encoded key-value pairs of lists, so that repeated lists of a range that has hardly changed are copies.
//!
//! The unit is a leaf of the key index. Each pair is identified by the change that wrote it, so an entry never has to be
//! invalidated: a reader takes the pairs that it finds at its revision, and reads only the others from the engine.

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::key_index::LeafId;
use crate::{ChangeId, Segments};

/// Approximate overhead of an entry in bytes.
const OVERHEAD_BYTES: usize = 200;

/// Maximum share of the cache that a leaf with large values may take: one in this many.
const MIN_LEAVES: usize = 128;

/// Minimum share of a leaf's bytes that a response refers to without copying them: one in this many. Otherwise a slow
/// client could keep much more in memory than it has asked for.
const MIN_SHARE: usize = 4;

/// An LRU-like cache, limited by the size of the pairs in bytes.
pub(crate) struct ListCache {
    leaves: Option<Cache<LeafId, Arc<CachedLeaf>, ByBytes>>,
    max_leaf_bytes: usize,
    evicted: EvictedBytes,
}

/// Counts the bytes that were evicted from the cache of lists, but are still in memory because responses refer to them.
#[derive(Clone, Debug, Default)]
pub struct EvictedBytes(Arc<AtomicUsize>);

impl EvictedBytes {
    /// Returns the current number of bytes.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A leaf that is or was in the cache.
pub(crate) struct CachedLeaf {
    leaf: EncodedLeaf,
    evicted: EvictedBytes,
}

impl Deref for CachedLeaf {
    type Target = EncodedLeaf;

    fn deref(&self) -> &EncodedLeaf {
        &self.leaf
    }
}

impl Drop for CachedLeaf {
    /// Counts the bytes as evicted. If no response refers to them, dropping them corrects this at once.
    fn drop(&mut self) {
        self.evicted.0.fetch_add(self.leaf.bytes.len(), Ordering::Relaxed);
    }
}

/// The bytes of a [`CachedLeaf`], which may live longer than the leaf.
struct CachedBytes {
    bytes: Bytes,
    evicted: EvictedBytes,
}

impl AsRef<[u8]> for CachedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CachedBytes {
    fn drop(&mut self) {
        self.evicted.0.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// Encoded pairs of a leaf, in key order. Some of the leaf's pairs may be missing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EncodedLeaf {
    /// The changes that wrote the pairs.
    changes: Vec<ChangeId>,
    /// End of each pair in `bytes`.
    ends: Vec<usize>,
    bytes: Bytes,
}

/// A leaf without pairs.
pub(crate) static EMPTY: EncodedLeaf = EncodedLeaf { changes: Vec::new(), ends: Vec::new(), bytes: Bytes::new() };

#[derive(Clone)]
struct ByBytes;

impl Weighter<LeafId, Arc<CachedLeaf>> for ByBytes {
    fn weight(&self, _: &LeafId, leaf: &Arc<CachedLeaf>) -> u64 {
        (leaf.bytes.len() + leaf.changes.len() * size_of::<(ChangeId, usize)>() + OVERHEAD_BYTES) as u64
    }
}

impl ListCache {
    /// Creates a cache of `bytes` bytes. With 0 it stores nothing.
    pub(crate) fn new(bytes: usize, evicted: EvictedBytes) -> ListCache {
        // A leaf has up to 64 pairs, which are rarely smaller than 128 bytes.
        let leaves = bytes / (8 << 10);
        ListCache {
            leaves: (leaves > 0).then(|| Cache::with_weighter(leaves, bytes as u64, ByBytes)),
            max_leaf_bytes: bytes / MIN_LEAVES,
            evicted,
        }
    }

    pub(crate) fn get(&self, leaf: LeafId) -> Option<Arc<CachedLeaf>> {
        self.leaves.as_ref()?.get(&leaf)
    }

    /// Returns whether the leaf is small enough.
    pub(crate) fn accepts(&self, leaf: &EncodedLeaf) -> bool {
        self.leaves.is_some() && leaf.bytes.len() <= self.max_leaf_bytes
    }

    /// Adds a leaf and returns it, unless it is too large.
    pub(crate) fn insert(&self, id: LeafId, mut leaf: EncodedLeaf) -> Option<Arc<CachedLeaf>> {
        let leaves = self.leaves.as_ref().filter(|_| self.accepts(&leaf))?;
        leaf.bytes = Bytes::from_owner(CachedBytes { bytes: leaf.bytes, evicted: self.evicted.clone() });
        let leaf = Arc::new(CachedLeaf { leaf, evicted: self.evicted.clone() });
        leaves.insert(id, leaf.clone());
        Some(leaf)
    }
}

impl EncodedLeaf {
    /// Creates a leaf from the encoded pairs of these changes, which must be in key order.
    pub(crate) fn new(changes: Vec<ChangeId>, ends: Vec<usize>, bytes: Bytes) -> EncodedLeaf {
        debug_assert!(changes.len() == ends.len() && ends.last().is_none_or(|end| *end == bytes.len()));
        EncodedLeaf { changes, ends, bytes }
    }

    /// Returns whether it has exactly the pairs of these changes.
    pub(crate) fn has_all(&self, changes: &[ChangeId]) -> bool {
        self.changes == changes
    }

    fn span(&self, i: usize) -> Range<usize> {
        let start = if i == 0 { 0 } else { self.ends[i - 1] };
        start..self.ends[i]
    }

    /// Returns the position of the pairs of exactly these changes, if all of them are here one after the other.
    pub(crate) fn run(&self, changes: &[ChangeId]) -> Option<Range<usize>> {
        let from = self.changes.iter().position(|change| Some(change) == changes.first())?;
        if self.changes.get(from..from + changes.len())? != changes {
            return None;
        }
        Some(self.span(from).start..self.span(from + changes.len() - 1).end)
    }

    /// Returns the pair of each change, or `None` if it is not here. `changes` must be in key order.
    pub(crate) fn pairs<'a>(&'a self, changes: &'a [ChangeId]) -> impl Iterator<Item = Option<&'a [u8]>> {
        let mut next = 0;
        changes.iter().map(move |wanted| {
            let found = next + self.changes[next..].iter().position(|change| change == wanted)?;
            next = found + 1;
            Some(&self.bytes[self.span(found)])
        })
    }

    /// Returns a leaf with the pairs of `changes` that are in either leaf.
    pub(crate) fn merge(&self, other: &EncodedLeaf, changes: &[ChangeId]) -> EncodedLeaf {
        let mut found = Vec::new();
        let mut ends = Vec::new();
        let mut bytes = Vec::new();
        for ((change, ours), theirs) in changes.iter().zip(self.pairs(changes)).zip(other.pairs(changes)) {
            if let Some(pair) = ours.or(theirs) {
                bytes.extend_from_slice(pair);
                found.push(*change);
                ends.push(bytes.len());
            }
        }
        bytes.shrink_to_fit();
        EncodedLeaf::new(found, ends, bytes.into())
    }
}

impl CachedLeaf {
    /// Appends the pairs of a [run](EncodedLeaf::run) to a response. Refers to them, unless they are a small part of the
    /// leaf.
    pub(crate) fn append_run(&self, run: Range<usize>, out: &mut Segments) {
        if run.len() * MIN_SHARE >= self.bytes.len() {
            out.push_cached(self.bytes.slice(run));
        } else {
            out.tail().extend_from_slice(&self.bytes[run]);
        }
    }

    /// Appends all pairs to a response.
    pub(crate) fn append_all(&self, out: &mut Segments) {
        out.push_cached(self.bytes.clone());
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;

    use super::*;

    fn ids(revisions: &[i64]) -> Vec<ChangeId> {
        revisions.iter().map(|n| ChangeId { revision: Revision::new(*n).unwrap(), sub: 0 }).collect()
    }

    /// Creates a leaf with the revisions as the text of its pairs.
    fn leaf(revisions: &[i64]) -> EncodedLeaf {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for revision in revisions {
            bytes.extend(revision.to_string().bytes());
            ends.push(bytes.len());
        }
        EncodedLeaf::new(ids(revisions), ends, bytes.into())
    }

    #[test]
    fn runs_contain_exactly_the_wanted_pairs() {
        let leaf = leaf(&[30, 7, 100, 9]);
        assert_eq!(leaf.run(&ids(&[30, 7, 100, 9])), Some(0..7));
        assert_eq!(leaf.run(&ids(&[7, 100])), Some(2..6));
        for missing in [&[7, 9][..], &[9, 8], &[5], &[]] {
            assert_eq!(leaf.run(&ids(missing)), None, "{missing:?}");
        }
    }

    #[test]
    fn evicted_bytes_are_counted_while_responses_refer_to_them() {
        const LEAF: usize = 16 << 10;
        let evicted = EvictedBytes::default();
        let cache = ListCache::new(4 << 20, evicted.clone());
        let id = LeafId::default();
        let respond = |pairs: usize| {
            let ends: Vec<usize> = (1..=16).map(|n| n * LEAF / 16).collect();
            let leaf = EncodedLeaf::new(ids(&(1..=16).collect::<Vec<_>>()), ends, vec![0; LEAF].into());
            let leaf = cache.insert(id, leaf).unwrap();
            let mut response = Segments::default();
            leaf.append_run(leaf.run(&ids(&(1..=pairs as i64).collect::<Vec<_>>())).unwrap(), &mut response);
            assert_eq!(response.len(), pairs * LEAF / 16);
            response
        };
        let first = respond(16);
        assert_eq!((first.cached_len(), evicted.get()), (LEAF, 0));
        // Each leaf replaces the previous one.
        let half = respond(8);
        assert_eq!((half.cached_len(), evicted.get()), (LEAF / 2, LEAF));
        let small = respond(2);
        assert_eq!((small.cached_len(), evicted.get()), (0, 2 * LEAF));
        respond(1);
        assert_eq!(evicted.get(), 2 * LEAF, "small responses don't keep the leaf in memory");
        drop(first);
        assert_eq!(evicted.get(), LEAF);
        drop((half, cache));
        assert_eq!(evicted.get(), 0);
    }

    #[test]
    fn merging_keeps_current_pairs_in_key_order() {
        let wanted = ids(&[30, 8, 100, 11, 9]);
        let merged = leaf(&[30, 7, 100, 9]).merge(&leaf(&[8, 100]), &wanted);
        assert_eq!(merged, leaf(&[30, 8, 100, 9]));
        let pairs: Vec<_> = merged.pairs(&wanted).collect();
        assert_eq!(pairs, [Some(&b"30"[..]), Some(b"8"), Some(b"100"), None, Some(b"9")]);
    }

    #[test]
    fn the_list_cache_is_bounded() {
        let cache = ListCache::new(1 << 20, EvictedBytes::default());
        let id = LeafId::default;
        let large = |bytes| EncodedLeaf::new(ids(&[1]), vec![bytes], vec![0; bytes].into());
        let fits = id();
        let too_large = id();
        cache.insert(fits, large(8 << 10));
        cache.insert(too_large, large((8 << 10) + 1));
        assert!(cache.get(fits).is_some() && cache.get(too_large).is_none());
        for _ in 0..1000 {
            cache.insert(id(), large(8 << 10));
        }
        let weight = cache.leaves.as_ref().map(|leaves| leaves.weight());
        assert!(weight.is_some_and(|bytes| bytes > 512 << 10 && bytes <= 1 << 20), "{weight:?}");
        let none = ListCache::new(0, EvictedBytes::default());
        none.insert(fits, large(1));
        assert!(none.get(fits).is_none());
    }
}
