use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stentor_proto::{KeyInterval, Revision};

use super::edit::EditEffect;
use super::entry::{Edit, Head, KeyHistory};
use super::heap_bytes;
use super::keys::{PackedKeys, clone_with_room, fit, make_room};
use super::node::{Clip, Growth, SubtreeSummary};
use super::past::{OlderChanges, Packed};
use super::reached::{Point, reached};
use super::{Generation, KeyChange, Newest};
use crate::ChangeId;

/// Maximum number of earlier changes per key that are stored in the leaf itself.
const RECENT: usize = 8;

/// Keys and their changes, in order.
///
/// Most keys have few earlier changes. These are stored in the leaf, so that copying it accesses no other memory. For
/// keys that change often, older changes are moved to a separate list.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    pub(super) id: LeafId,
    pub(super) keys: PackedKeys,
    heads: Vec<Head>,
    /// Earlier changes of all keys, grouped by key.
    recent: Vec<Packed>,
    /// Older changes of each key; `None` if no key has any.
    past: Option<Arc<Vec<OlderChanges>>>,
}

/// Identifies a leaf for caches. Copies keep the id while their keys change, so it says nothing about the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeafId(u64);

impl Default for LeafId {
    /// Returns a new id, unique in this process.
    fn default() -> LeafId {
        static LAST: AtomicU64 = AtomicU64::new(0);
        LeafId(LAST.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

impl Leaf {
    pub(super) const EMPTY: &Leaf = &Leaf {
        id: LeafId(0),
        keys: PackedKeys::EMPTY,
        heads: Vec::new(),
        recent: Vec::new(),
        past: None,
    };

    /// Creates a leaf with the same capacity as `other`.
    pub(super) fn with_room_of(other: &Leaf) -> Leaf {
        Leaf {
            id: LeafId::default(),
            keys: PackedKeys::with_capacity(other.len(), other.keys.bytes()),
            heads: Vec::with_capacity(other.len()),
            recent: Vec::with_capacity(other.recent.len()),
            past: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.heads.len()
    }

    /// Returns the positions of the keys in `range`.
    pub(super) fn span(&self, range: &KeyInterval, clip: Clip) -> (usize, usize) {
        let from = if clip.left {
            self.keys.partition_point(|key| key < &range.start()[..])
        } else {
            0
        };
        let to = if clip.right {
            self.keys.partition_point(|key| !range.ends_before(key))
        } else {
            self.keys.len()
        };
        (from, to.max(from))
    }

    /// Returns the changes of the key at `i`, which must be in bounds.
    pub(super) fn entry(&self, i: usize) -> KeyHistory<'_> {
        let (from, to) = self.recent_span(i);
        let past = self.past.as_ref().map(|past| &past[i]);
        KeyHistory {
            head: &self.heads[i],
            recent: &self.recent[from..to],
            past,
        }
    }

    /// Returns the newest change of each existing key, or `None` if there are changes after `at`.
    pub(super) fn live_at(&self, at: Revision) -> Option<Vec<ChangeId>> {
        if self.heads.iter().any(|head| head.revision() > at) {
            return None;
        }

        let live = self.heads.iter().filter(|head| head.is_live());
        Some(live.map(|head| head.change().id).collect())
    }

    /// Returns the changes that a read at `at` finds at these positions. Looks only at the heads if possible.
    pub(super) fn changes_in(&self, from: usize, to: usize, at: Revision) -> Vec<ChangeId> {
        let mut changes = Vec::with_capacity(to - from);
        for (head, i) in self.heads[from..to].iter().zip(from..) {
            if head.revision() > at {
                changes.extend(self.entry(i).find(at).map(|found| found.change));
            } else if head.is_live() {
                changes.push(head.change().id);
            }
        }
        changes
    }

    /// Iterates over the existing keys at these positions, without looking at the keys or their earlier changes.
    pub(super) fn newest_in(&self, from: usize, to: usize) -> impl Iterator<Item = Newest> {
        self.heads[from..to].iter().filter_map(Head::live)
    }

    /// Iterates over the keys at these positions that have a change at or above `revision`.
    pub(super) fn changed_since(
        &self,
        from: usize,
        to: usize,
        revision: Revision,
    ) -> impl Iterator<Item = KeyHistory<'_>> {
        (from..to)
            .filter(move |i| self.heads[*i].revision() >= revision)
            .map(|i| self.entry(i))
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<KeyHistory<'_>> {
        self.keys.search(key).ok().map(|i| self.entry(i))
    }

    pub(super) fn summary_of(&self, i: usize) -> SubtreeSummary {
        let entry = self.entry(i);
        let live = u64::from(entry.head.is_live());
        let newest = entry.head.revision();
        SubtreeSummary {
            live,
            newest,
            oldest: entry.oldest().revision,
        }
    }

    pub(super) fn summary(&self) -> SubtreeSummary {
        (0..self.len())
            .map(|i| self.summary_of(i))
            .fold(SubtreeSummary::EMPTY, SubtreeSummary::add)
    }

    /// Adds a change. Also returns whether a new key was appended at the end.
    pub(super) fn change(&mut self, key: &[u8], at: ChangeId, edit: Edit) -> (EditEffect, Growth) {
        match self.keys.search(key) {
            Ok(i) => {
                let before = self.heads[i].change();
                let generation = self.heads[i].generation();
                let after = edit.apply(generation, at);
                self.push_recent(i, Packed::new(before));
                self.heads[i] = Head::new(at, after, self.heads[i].recent_end);

                let before = Some((before, generation));
                (EditEffect { before, after }, Growth::Inserted)
            }
            Err(i) => {
                let after = edit.apply(None, at);
                self.insert(i, key, at, after);

                let before = None;
                (EditEffect { before, after }, Growth::at(i, self.len()))
            }
        }
    }

    fn insert(&mut self, i: usize, key: &[u8], at: ChangeId, generation: Option<Generation>) {
        let recent_end = self.recent_before(i);
        self.keys.insert(i, key);
        make_room(&mut self.heads, 1);
        self.heads
            .insert(i, Head::new(at, generation, recent_end as u32));
        if let Some(past) = &mut self.past {
            Arc::make_mut(past).insert(i, OlderChanges::default());
        }
    }

    /// Appends a key, which must be above all others, with its newest change and the earlier ones from newest to
    /// oldest.
    pub(super) fn push(
        &mut self,
        key: &[u8],
        at: ChangeId,
        generation: Option<Generation>,
        before: &[KeyChange],
    ) {
        let i = self.len();
        self.insert(i, key, at, generation);
        for change in before.iter().rev() {
            self.push_recent(i, Packed::new(*change));
        }
    }

    /// Removes a key.
    pub(super) fn remove(&mut self, i: usize) {
        self.drain_recent(i, usize::MAX);
        self.keys.remove(i);
        self.heads.remove(i);
        if let Some(past) = &mut self.past {
            Arc::make_mut(past).remove(i);
        }
        self.shrink_if_sparse();
    }

    /// Removes the changes of a key below `bound`. Keeps the newest one.
    pub(super) fn trim(&mut self, i: usize, bound: ChangeId) {
        let (from, to) = self.recent_span(i);
        let removed = self.recent[from..to].partition_point(|change| change.id() < bound);
        self.drain_recent(i, removed);

        if let Some(past) = &mut self.past
            && !past[i].is_empty()
        {
            Arc::make_mut(past)[i].trim(bound);
        }
        self.shrink_if_sparse();
    }

    /// Removes and returns the keys from `at` on.
    pub(super) fn split_off(&mut self, at: usize) -> Leaf {
        let start = self.recent_before(at);
        let keys = self.keys.split_off(at);
        let mut heads = self.heads.split_off(at);
        for head in &mut heads {
            head.recent_end -= start as u32;
        }
        let recent = self.recent.split_off(start);
        let past = self
            .past
            .as_mut()
            .map(|past| Arc::new(Arc::make_mut(past).split_off(at)));

        let mut right = Leaf {
            id: LeafId::default(),
            keys,
            heads,
            recent,
            past,
        };
        right.shrink_if_sparse();
        self.shrink_if_sparse();
        self.fit();
        right
    }

    /// Appends all keys of `right`, which must be above.
    pub(super) fn append(&mut self, right: Leaf) {
        if self.past.is_some() || right.past.is_some() {
            let right_past = match right.past {
                Some(past) => Arc::unwrap_or_clone(past),
                None => vec![OlderChanges::default(); right.heads.len()],
            };
            self.past_mut().extend(right_past);
        }

        self.keys.append(&right.keys);
        let start = self.recent.len() as u32;
        make_room(&mut self.recent, right.recent.len());
        self.recent.extend(right.recent);

        make_room(&mut self.heads, right.heads.len());
        for mut head in right.heads {
            head.recent_end += start;
            self.heads.push(head);
        }
    }

    /// Appends a change to the recent changes of the key at `i`. If these are full, first moves them to `past`.
    fn push_recent(&mut self, i: usize, change: Packed) {
        let (from, to) = self.recent_span(i);
        if to - from >= RECENT {
            reached(Point::RecentSpilled);
            let spilled: Vec<Packed> = self.recent[from..to].to_vec();
            let past = &mut self.past_mut()[i];
            for change in spilled {
                past.push(change);
            }
            self.drain_recent(i, RECENT);
        }

        make_room(&mut self.recent, 1);
        self.recent
            .insert(self.heads[i].recent_end as usize, change);
        for head in &mut self.heads[i..] {
            head.recent_end += 1;
        }
    }

    /// Removes up to `n` of the oldest recent changes of a key.
    fn drain_recent(&mut self, i: usize, n: usize) {
        let (from, to) = self.recent_span(i);
        let n = n.min(to - from);
        self.recent.drain(from..from + n);
        for head in &mut self.heads[i..] {
            head.recent_end -= n as u32;
        }
    }

    fn recent_before(&self, i: usize) -> usize {
        if i == 0 {
            0
        } else {
            self.heads[i - 1].recent_end as usize
        }
    }

    fn recent_span(&self, i: usize) -> (usize, usize) {
        (self.recent_before(i), self.heads[i].recent_end as usize)
    }

    fn past_mut(&mut self) -> &mut Vec<OlderChanges> {
        let len = self.heads.len();
        Arc::make_mut(
            self.past
                .get_or_insert_with(|| Arc::new(vec![OlderChanges::default(); len])),
        )
    }

    /// Releases unused memory if it is worth it.
    fn shrink_if_sparse(&mut self) {
        if let Some(past) = &self.past
            && past.iter().all(OlderChanges::is_empty)
        {
            self.past = None;
        }

        if self.heads.len() * 2 < self.heads.capacity()
            || self.recent.len() * 2 < self.recent.capacity()
        {
            self.fit();
        }
    }

    /// Releases unused memory.
    pub(super) fn fit(&mut self) {
        self.keys.fit();
        fit(&mut self.heads);
        fit(&mut self.recent);
    }

    /// Returns the heap memory in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let past = self.past.as_ref().map_or(0, |past| {
            heap_bytes(past) + past.iter().map(OlderChanges::memory_bytes).sum::<usize>()
        });
        self.keys.memory_bytes() + heap_bytes(&self.heads) + heap_bytes(&self.recent) + past
    }
}

impl Clone for Leaf {
    fn clone(&self) -> Leaf {
        Leaf {
            id: self.id,
            keys: self.keys.clone(),
            heads: clone_with_room(&self.heads),
            recent: clone_with_room(&self.recent),
            past: self.past.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;

    use super::super::FoundPut;
    use super::super::entry::Compaction;
    use super::*;

    /// Creates a leaf with one key. Each change is `p` (put) or `d` (delete) with revision and sub-revision.
    fn leaf(changes: &[(char, i64, u32)]) -> Leaf {
        let mut leaf = Leaf::default();
        for &(kind, revision, sub) in changes {
            let edit = if kind == 'p' {
                Edit::Put
            } else {
                Edit::Set(None)
            };
            leaf.change(b"key", id(revision, sub), edit);
        }
        leaf
    }

    fn id(revision: i64, sub: u32) -> ChangeId {
        ChangeId {
            revision: Revision::new(revision).unwrap(),
            sub,
        }
    }

    /// Returns the changes that remain after a compaction.
    fn compacted(changes: &[(char, i64, u32)], at: i64) -> Vec<(char, i64, u32)> {
        let mut leaf = leaf(changes);
        match leaf.entry(0).compaction(Revision::new(at).unwrap()) {
            Compaction::Nothing => {}
            Compaction::Trim(bound) => leaf.trim(0, bound),
            Compaction::Remove => return Vec::new(),
        }

        let kind = |change: &KeyChange| if change.tombstone { 'd' } else { 'p' };
        let mut left: Vec<_> = leaf
            .entry(0)
            .changes()
            .map(|c| (kind(&c), c.id.revision.get(), c.id.sub))
            .collect();
        left.reverse();
        left
    }

    #[test]
    fn puts_after_a_tombstone_start_a_generation() {
        let leaf = leaf(&[
            ('p', 2, 0),
            ('p', 3, 0),
            ('d', 4, 0),
            ('p', 4, 1),
            ('p', 4, 2),
        ]);
        let entry = leaf.entry(0);
        assert_eq!(
            entry.head.generation(),
            Some(Generation {
                create: id(4, 0).revision,
                version: 2
            })
        );

        assert_eq!(
            entry.find(Revision::new(3).unwrap()),
            Some(FoundPut {
                change: id(3, 0),
                newest: None
            })
        );
        let newest = entry.head.generation();
        assert_eq!(
            entry.find(Revision::new(4).unwrap()),
            Some(FoundPut {
                change: id(4, 2),
                newest
            })
        );
        assert_eq!(entry.find(Revision::new(1).unwrap()), None);
    }

    #[test]
    fn compaction_keeps_the_newest_change_below() {
        let changes = [('p', 2, 0), ('p', 4, 0), ('p', 6, 0)];
        assert_eq!(compacted(&changes, 1), changes);
        assert_eq!(compacted(&changes, 3), changes);
        assert_eq!(compacted(&changes, 5), changes[1..]);
        assert_eq!(compacted(&changes, 7), changes[2..]);
    }

    #[test]
    fn compaction_removes_tombstones_below_but_not_at_its_revision() {
        let changes = [('p', 2, 0), ('d', 4, 0)];
        assert_eq!(compacted(&changes, 4), changes);
        assert_eq!(compacted(&changes, 5), []);
        let again = [('p', 2, 0), ('d', 4, 0), ('p', 8, 0)];
        assert_eq!(compacted(&again, 4), again);
        assert_eq!(compacted(&again, 5), again[2..]);
    }

    #[test]
    fn compaction_keeps_changes_for_watches_from_its_revision() {
        let changes = [
            ('p', 2, 0),
            ('p', 3, 0),
            ('d', 4, 0),
            ('p', 4, 1),
            ('d', 4, 2),
            ('p', 9, 0),
        ];
        assert_eq!(compacted(&changes, 4), changes[1..]);
        assert_eq!(compacted(&changes, 5), changes[5..]);
        // The key didn't exist before, so there is no previous value.
        let reborn = [('p', 2, 0), ('d', 3, 0), ('p', 4, 0)];
        assert_eq!(compacted(&reborn, 4), reborn[2..]);
    }
}
