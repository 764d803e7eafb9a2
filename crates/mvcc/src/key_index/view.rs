use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};

use super::count::count;
use super::entry::KeyHistory;
use super::leaf::{Leaf, LeafId};
use super::log::Log;
use super::node::{IndexNode, SubtreeSummary};
use super::reached::{Point, reached};
use super::walk::{Direction, Skip, Walk};
use super::{FoundPut, Generation, KeyChange, Newest};
use crate::ChangeId;

/// Maximum number of leaves that [`IndexView::changes_since`] visits: up to half a million keys.
const MAX_CHANGED_LEAVES: usize = 8192;

/// An immutable view of the key index. Cloning is O(1).
///
/// It can be read at any revision that was not compacted. If a key has several changes in a revision, reads see the
/// last one. Results at compacted revisions are unspecified.
#[derive(Clone, Debug)]
pub struct IndexView {
    pub(super) root: Arc<IndexNode>,
    pub(super) summary: SubtreeSummary,
    pub(super) keys: u64,
    pub(super) log: Log,
}

impl IndexView {
    /// Looks up `key` at revision `at`. Returns `None` if it didn't exist. O(log n), plus O(versions / 64) for old
    /// revisions.
    pub fn get(&self, key: &[u8], at: Revision) -> Option<FoundPut> {
        self.entry(key)?.find(at)
    }

    /// Returns the newest change of `key` at or below `at`, including tombstones.
    pub fn change_at(&self, key: &[u8], at: Revision) -> Option<KeyChange> {
        self.entry(key)?.change_at(at)
    }

    /// Returns the newest change of `key` below `id`, including tombstones.
    pub(crate) fn change_before(&self, key: &[u8], id: ChangeId) -> Option<ChangeId> {
        self.entry(key)?
            .changes()
            .map(|change| change.id)
            .find(|change| *change < id)
    }

    /// Iterates over the keys of `range` that exist at `at`, in ascending order. Starting costs O(log n). Each key
    /// costs O(1) unless many keys without relevant changes lie in between; subtrees in which no key exists at `at` are
    /// skipped.
    pub fn range<'a>(
        &'a self,
        range: &KeyInterval,
        at: Revision,
    ) -> impl Iterator<Item = (&'a [u8], FoundPut)> + use<'a> {
        self.range_in(Direction::Ascending, range, Revision::ZERO..=at)
    }

    /// Like [`IndexView::range`], but returns the keys leaf by leaf.
    pub(crate) fn leaves(
        &self,
        range: &KeyInterval,
        at: Revision,
    ) -> impl Iterator<Item = LeafRange<'_>> {
        let skip = Skip::Outside(Revision::ZERO, at);
        let mut walk = Walk::new(&self.root, range, skip, Direction::Ascending);
        std::iter::from_fn(move || {
            let (leaf, from, to) = walk.next_leaf()?;
            Some(LeafRange { leaf, from, to, at })
        })
    }

    /// Iterates over the newest changes of the existing keys of `range`, in key order. Faster than [`IndexView::range`].
    pub(crate) fn newest(&self, range: &KeyInterval) -> impl Iterator<Item = Newest> {
        self.leaves(range, Revision::MAX)
            .flat_map(|part| part.leaf.newest_in(part.from, part.to))
    }

    /// Like [`IndexView::range`] at the end of `period`, in either direction. Skips the subtrees that haven't changed since
    /// its start.
    pub(crate) fn range_in<'a>(
        &'a self,
        direction: Direction,
        range: &KeyInterval,
        period: RangeInclusive<Revision>,
    ) -> impl Iterator<Item = (&'a [u8], FoundPut)> + use<'a> {
        let (since, at) = period.into_inner();
        Walk::new(&self.root, range, Skip::Outside(since, at), direction)
            .filter_map(move |(key, entry)| Some((key, entry.find(at)?)))
    }

    /// Like [`IndexView::range_in`], just before a change. The keys that it passes over are included without a put, so
    /// that the caller can give up among them.
    pub(crate) fn range_before<'a>(
        &'a self,
        direction: Direction,
        range: &KeyInterval,
        since: Revision,
        id: ChangeId,
    ) -> impl Iterator<Item = (&'a [u8], Option<FoundPut>)> + use<'a> {
        let skip = Skip::OutsideAllOf(since, id.revision);
        Walk::new(&self.root, range, skip, direction)
            .map(move |(key, entry)| (key, entry.find_before(id)))
    }

    /// Counts the keys of `range` that exist at `at`.
    ///
    /// O(log n) at the newest revision. For an older one, later creations and deletions are subtracted: a log has the
    /// newest 131,072 of them (fewer if their keys exceed 32 MiB), which takes up to some 50 binary searches. Beyond
    /// the log, all nodes with later changes are scanned.
    pub fn count(&self, range: &KeyInterval, at: Revision) -> u64 {
        if self.summary.newest <= at {
            return count(&self.root, self.summary, range, Revision::MAX);
        }

        if at < self.log.complete_above() || range.single().is_some() {
            reached(Point::CountedByScan);
            return count(&self.root, self.summary, range, at);
        }

        reached(Point::CountedByLog);
        let now = count(&self.root, self.summary, range, Revision::MAX);
        now.saturating_add_signed(-self.log.sum_after(range, at))
    }

    /// Returns [`IndexView::count`] if that needs no scan, and otherwise an upper bound.
    pub(crate) fn count_at_most(&self, range: &KeyInterval, at: Revision) -> u64 {
        if at >= self.log.complete_above() {
            return self.count(range, at);
        }
        self.count(range, Revision::MAX) + (self.keys - self.summary.live)
    }

    /// Visits all keys in order until `visit` fails, and releases each node as soon as it was visited.
    pub(crate) fn drain(
        self,
        visit: &mut dyn FnMut(KeyEntry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut nodes = vec![self.root];
        while let Some(node) = nodes.pop() {
            match &*node {
                IndexNode::Inner(inner) => {
                    nodes.extend(inner.children.iter().rev().map(|child| child.node.clone()))
                }
                IndexNode::Leaf(leaf) => {
                    for entry in entries_of(leaf) {
                        visit(entry)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Iterates over the keys of `range` with all of their changes, in ascending order. Includes deleted keys.
    pub fn entries_in<'a>(
        &'a self,
        range: &KeyInterval,
    ) -> impl Iterator<Item = KeyEntry<'a>> + use<'a> {
        Walk::new(&self.root, range, Skip::Nothing, Direction::Ascending)
            .map(|(key, entry)| KeyEntry { key, entry })
    }

    /// Returns the changes of `range` from revision `from` on, including tombstones, in no particular order. `from` must
    /// not be below the compacted revision.
    ///
    /// Visits only the ends of the range and the leaves with such changes. Gives up and returns `None` if there are more
    /// than `limit` changes, or if they are scattered over more than 8,192 leaves.
    pub fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Option<Vec<ChangeId>> {
        let skip = Skip::OlderThan(from);
        let mut walk = Walk::new(&self.root, range, skip, Direction::Ascending);

        let mut found = Vec::new();
        for _ in 0..=MAX_CHANGED_LEAVES {
            let Some((leaf, start, end)) = walk.next_leaf() else {
                return Some(found);
            };
            for entry in leaf.changed_since(start, end, from) {
                for change in entry.changes() {
                    if change.id.revision < from {
                        break;
                    }
                    if found.len() == limit {
                        return None;
                    }
                    found.push(change.id);
                }
            }
        }
        None
    }

    /// Iterates over the keys of `range` that have a change from revision `from` on, in ascending order. Below the
    /// compacted revision, the index keeps a key's last change only if that is a put.
    pub(crate) fn changed_since<'a>(
        &'a self,
        range: &KeyInterval,
        from: Revision,
    ) -> impl Iterator<Item = KeyEntry<'a>> + use<'a> {
        let skip = Skip::OlderThan(from);
        Walk::new(&self.root, range, skip, Direction::Ascending)
            .filter(move |(_, entry)| entry.head.revision() >= from)
            .map(|(key, entry)| KeyEntry { key, entry })
    }

    /// Returns the key at position `n` among all keys that exist at the newest revision, starting at 0. O(log n).
    pub fn nth_live(&self, mut n: u64) -> Option<KeyEntry<'_>> {
        let mut node = &*self.root;
        loop {
            match node {
                IndexNode::Leaf(leaf) => {
                    return entries_of(leaf)
                        .filter(|found| found.entry.head.is_live())
                        .nth(usize::try_from(n).ok()?);
                }
                IndexNode::Inner(inner) => {
                    let mut children = inner.children.iter();
                    node = loop {
                        let child = children.next()?;
                        match n.checked_sub(child.summary.live) {
                            Some(rest) => n = rest,
                            None => break &child.node,
                        }
                    };
                }
            }
        }
    }

    /// Returns the number of keys, including deleted ones that were not compacted.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the number of keys that exist at the newest revision.
    pub fn live_keys(&self) -> u64 {
        self.summary.live
    }

    /// Returns the memory use in bytes, accurate to a few percent. Visits every node, and includes nodes shared with
    /// other views.
    pub fn memory_bytes(&self) -> usize {
        self.root.memory_bytes(None) + self.log.memory_bytes(None)
    }

    /// Like [`IndexView::memory_bytes`], but neither visits nor counts the nodes that are shared with `other`.
    pub(crate) fn memory_bytes_beside(&self, other: &IndexView) -> usize {
        self.root.memory_bytes(Some(&other.root)) + self.log.memory_bytes(Some(&other.log))
    }

    pub(super) fn entry(&self, key: &[u8]) -> Option<KeyHistory<'_>> {
        let mut node = &*self.root;
        loop {
            match node {
                IndexNode::Leaf(leaf) => return leaf.find(key),
                IndexNode::Inner(inner) => node = &inner.children.get(inner.route(key))?.node,
            }
        }
    }
}

fn entries_of(leaf: &Leaf) -> impl Iterator<Item = KeyEntry<'_>> {
    (0..leaf.len()).map(|i| KeyEntry {
        key: leaf.keys.get(i),
        entry: leaf.entry(i),
    })
}

/// The keys of a range that are in the same leaf.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafRange<'a> {
    leaf: &'a Leaf,
    from: usize,
    to: usize,
    at: Revision,
}

impl<'a> LeafRange<'a> {
    pub(crate) fn leaf_id(self) -> LeafId {
        self.leaf.id
    }

    /// Iterates over the keys that exist at the revision of the read.
    pub(crate) fn keys(self) -> impl Iterator<Item = &'a [u8]> {
        (self.from..self.to)
            .filter(move |&i| self.leaf.entry(i).find(self.at).is_some())
            .map(move |i| self.leaf.keys.get(i))
    }

    /// Returns the changes of the keys that exist at the revision of the read.
    pub(crate) fn changes(self) -> Vec<ChangeId> {
        self.leaf.changes_in(self.from, self.to, self.at)
    }

    /// Returns the changes that the read finds in the whole leaf, or `None` if the leaf has newer ones.
    pub(crate) fn whole_leaf(self) -> Option<Vec<ChangeId>> {
        self.leaf.live_at(self.at)
    }
}

/// A key with all of its changes.
#[derive(Clone, Copy, Debug)]
pub struct KeyEntry<'a> {
    key: &'a [u8],
    entry: KeyHistory<'a>,
}

impl<'a> KeyEntry<'a> {
    /// Returns the key.
    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Iterates over the changes of the key, newest first. There is at least one.
    pub fn changes(&self) -> impl Iterator<Item = KeyChange> + use<'a> {
        self.entry.changes()
    }

    /// Returns the last change of the key in a period.
    pub(crate) fn last_change_in(&self, period: Range<Revision>) -> Option<KeyChange> {
        let last = self.entry.change_at(period.end.previous())?;
        (last.id.revision >= period.start).then_some(last)
    }

    /// Iterates over the revisions in a period that have deleted the key, newest first.
    pub(crate) fn deletes_in(
        &self,
        period: &Range<Revision>,
    ) -> impl Iterator<Item = Revision> + use<'a> {
        let Range { start, end } = *period;
        // A key that has existed since before the period has no delete in it, so skip its versions.
        let may_be_deleted = self.generation().is_none_or(|life| life.create >= start);
        self.changes()
            .take_while(move |change| may_be_deleted && change.id.revision >= start)
            .filter(move |change| change.tombstone && change.id.revision < end)
            .map(|change| change.id.revision)
    }

    /// Returns the generation after the newest change, or `None` if that is a tombstone.
    pub fn generation(&self) -> Option<Generation> {
        self.entry.head.generation()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl IndexView {
        /// Iterates over all keys, including the empty one.
        pub(in crate::key_index) fn entries(&self) -> impl Iterator<Item = KeyEntry<'_>> {
            let empty = self.entry(b"").map(|entry| KeyEntry { key: b"", entry });
            empty
                .into_iter()
                .chain(self.entries_in(&KeyInterval::all()))
        }
    }
}
