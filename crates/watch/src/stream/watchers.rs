//! The watchers of a stream, indexed by key, id and range.
//!
//! Each index refers to slots in use. If one refers to an empty slot, the violation is reported,
//! [`Watchers::is_damaged`] returns true from then on, and the stream ends. So the functions here may drop such errors.
//! This module doesn't track which events watchers have received.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use stentor_mvcc::{ChangeKind, Record};
use stentor_proto::Revision;

use super::slots::{LinkedSlot, Slots};
use crate::collections::span::{Span, SpanKind};
use crate::collections::tree::{IntervalTree, Spans as _};
use crate::hub::filter::PrefixLengths;
use crate::hub::inbox::NotifiedRevisions;
use crate::integrity::InternalError;
use crate::watcher::{Interest, SyncState, Watcher, WatcherKey};

/// The local watchers of a stream.
///
/// Watchers with the same range that want the same kinds of change form a *ring*: a circular list, which the indexes
/// identify by its first slot. A change that interests none of them therefore costs one lookup, regardless of their
/// number. Watchers with filters that exclude every event are in no ring.
pub(super) struct Watchers {
    slots: Slots,
    /// Slots by watch id.
    ids: HashTable<u32>,
    /// The first slot of each ring for a single key or a prefix.
    exact: HashTable<u32>,
    /// Prefix lengths in use.
    lengths: PrefixLengths,
    /// The first slot of each ring for any other range, by [`Interest`].
    intervals: [IntervalTree; 4],
    /// Watchers that start at a future revision, sorted by it.
    future: BTreeSet<(Revision, u32)>,
    hasher: RandomState,
    /// Number of watchers visited, for tests of cost.
    #[cfg(test)]
    pub(super) visits: usize,
}

/// Start revision and slot of each watcher in a ring that starts after the change being matched.
type LateStarters = Vec<(Revision, u32)>;

impl Watchers {
    pub(super) fn new(hasher: RandomState) -> Watchers {
        Watchers {
            slots: Slots::default(),
            ids: HashTable::new(),
            exact: HashTable::new(),
            lengths: PrefixLengths::default(),
            intervals: Default::default(),
            future: BTreeSet::new(),
            hasher,
            #[cfg(test)]
            visits: 0,
        }
    }

    /// Returns whether an invariant was found violated. The stream must then end, since it might miss events.
    pub(super) fn is_damaged(&self) -> bool {
        self.slots.integrity().is_violated()
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns a watcher, or `None` if it was removed.
    pub(super) fn get(&self, key: WatcherKey) -> Option<&Watcher> {
        self.slots.get(key)
    }

    /// Like [`Watchers::get`], but returns a mutable reference.
    pub(super) fn get_mut(&mut self, key: WatcherKey) -> Option<&mut Watcher> {
        self.slots.get_mut(key)
    }

    /// Returns a watcher that must still exist. Reports a violated invariant otherwise.
    pub(super) fn existing(&self, key: WatcherKey) -> Result<&Watcher, InternalError> {
        self.slots.existing(key)
    }

    /// Like [`Watchers::existing`], but returns a mutable reference.
    pub(super) fn existing_mut(&mut self, key: WatcherKey) -> Result<&mut Watcher, InternalError> {
        self.slots.existing_mut(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WatcherKey, &Watcher)> {
        self.slots.iter()
    }

    /// Returns the keys of the selected watchers.
    pub(super) fn select(&self, is_selected: impl Fn(&Watcher) -> bool) -> Vec<WatcherKey> {
        self.iter()
            .filter(|(_, watcher)| is_selected(watcher))
            .map(|(key, _)| key)
            .collect()
    }

    pub(super) fn by_id(&self, id: i64) -> Option<WatcherKey> {
        let slot = self.ids.find(self.hasher.hash_one(id), |slot| {
            self.slots
                .linked(*slot)
                .is_ok_and(|watcher| watcher.id == id)
        })?;
        self.slots.key(*slot).ok()
    }

    /// Adds a watcher. Also returns whether it is the first watcher of its range that can receive events.
    pub(super) fn insert(&mut self, watcher: Watcher) -> (WatcherKey, bool) {
        let id = watcher.id;
        let receives_events = !watcher.options.excludes_all_events();

        let key = self.slots.insert(watcher);
        self.ids
            .insert_unique(self.hasher.hash_one(id), key.slot, |slot| {
                hash_of_id(&self.slots, &self.hasher, *slot)
            });
        if receives_events {
            self.link(key.slot).ok();
        }

        let is_first = receives_events && !self.shares_range(key.slot);
        (key, is_first)
    }

    /// Removes a watcher, if it still exists. Also returns whether it was the last watcher of its range that could
    /// receive events.
    pub(super) fn remove(&mut self, key: WatcherKey) -> Option<(Watcher, bool)> {
        let watcher = self.get(key)?;
        let id = watcher.id;
        let receives_events = !watcher.options.excludes_all_events();

        let hash = self.hasher.hash_one(id);
        if let Ok(entry) = self.ids.find_entry(hash, |slot| *slot == key.slot) {
            entry.remove();
        } else {
            self.slots
                .integrity()
                .report(format_args!("watch id {id} is missing from its index"));
        }

        let was_last = receives_events && !self.shares_range(key.slot);
        if receives_events {
            self.unlink(key.slot).ok();
        }

        self.shrink();
        Some((self.slots.remove(key)?, was_last))
    }

    /// Marks a watcher as synced. It needs events from `from` on; `matched` is the matched revision.
    pub(super) fn join_synced(&mut self, key: WatcherKey, from: Revision, matched: Revision) {
        let Ok(watcher) = self.existing_mut(key) else {
            return;
        };

        let state = if from > matched.next() && !watcher.options.excludes_all_events() {
            SyncState::Future
        } else {
            SyncState::Synced
        };
        self.change_state(key.slot, state, from);
    }

    /// Marks a watcher as unsynced. It reads history from `from` on.
    pub(super) fn leave_synced(&mut self, key: WatcherKey, from: Revision) {
        if self.existing_mut(key).is_ok() {
            self.change_state(key.slot, SyncState::Unsynced, from);
        }
    }

    /// Activates watchers that start at `revision` or before.
    pub(super) fn start_up_to(&mut self, revision: Revision) {
        while let Some(&(from, slot)) = self.future.first()
            && from <= revision
        {
            self.change_state(slot, SyncState::Synced, from);
            // A damaged index may keep its entry, and this loop would never end.
            if self.is_damaged() {
                return;
            }
        }
    }

    fn change_state(&mut self, slot: u32, state: SyncState, from: Revision) {
        let Ok(watcher) = self.slots.linked(slot) else {
            return;
        };
        let is_linked = !watcher.options.excludes_all_events();

        // Unlink in the old state and link in the new one: the state selects the ring, and `from` is the key in
        // `future`.
        if is_linked {
            self.unlink(slot).ok();
        }
        if let Ok(LinkedSlot { watcher, .. }) = self.slots.linked_mut(slot) {
            watcher.state = state;
            if watcher.advance_to(from).is_err() {
                self.slots.integrity().mark_violated();
            }
        }
        if is_linked {
            self.link(slot).ok();
        }
    }

    /// Calls `found` with the first slot of each ring that wants a put or delete of `key`.
    fn each_matching_ring(&self, key: &[u8], kind: ChangeKind, mut found: impl FnMut(u32)) {
        let interests = if kind == ChangeKind::Delete {
            [Interest::Both, Interest::Deletes]
        } else {
            [Interest::Both, Interest::Puts]
        };

        self.look_up(SpanKind::Key, key, interests, &mut found);
        for prefix in self.lengths.prefixes_of(key) {
            self.look_up(SpanKind::Prefix, prefix, interests, &mut found);
        }

        for interest in interests {
            self.intervals[interest as usize]
                .stab(key, &self.slots, &mut found)
                .ok();
        }
    }

    /// Like [`Watchers::each_matching_ring`], for the rings of exactly this key or prefix.
    fn look_up(
        &self,
        kind: SpanKind,
        bytes: &[u8],
        interests: [Interest; 2],
        found: &mut impl FnMut(u32),
    ) {
        if self.exact.is_empty() {
            return;
        }

        for &first_slot in self.exact.iter_hash(self.hasher.hash_one((kind, bytes))) {
            if let Ok(watcher) = self.slots.linked(first_slot)
                && interests.contains(&watcher.interest())
                && watcher.span.kind() == kind
                && watcher.span.start() == bytes
            {
                found(first_slot);
            }
        }
    }

    /// Calls `found` once for each synced watcher that matches one of the records, in the order of their first match.
    /// Considers only revisions the stream was notified of.
    pub(super) fn each_match(
        &mut self,
        records: &[Record],
        notified: &NotifiedRevisions,
        mut found: impl FnMut(WatcherKey, &mut Watcher),
    ) {
        let Some(last) = records.last() else { return };

        // Watchers that start in the future are ignored by matching, so first activate those that start within these
        // records. Each still gets nothing below its start (etcd issue 20221).
        self.start_up_to(last.id.revision);

        let mut rings = Vec::new();
        let mut unmatched = self.len();
        // Walk each ring (the watchers of one range) only once. `visited` remembers its watchers that start at a later
        // revision, since only they can still match.
        let mut visited: HashMap<u32, LateStarters> = HashMap::new();
        for record in records {
            let revision = record.id.revision;
            if !notified.has(revision) {
                continue;
            }
            // Stop once every watcher has matched. With a single watcher, that is after its first event.
            if unmatched == 0 {
                return;
            }

            self.each_matching_ring(record.key(), record.kind, |first_slot| {
                rings.push(first_slot)
            });
            for first_slot in rings.drain(..) {
                if let Some(late_starters) = visited.get_mut(&first_slot) {
                    self.match_late_starters(late_starters, revision, &mut found);
                    continue;
                }

                let mut late_starters = self.match_ring(first_slot, revision, |key, watcher| {
                    unmatched -= 1;
                    found(key, watcher);
                });
                // Remember the ring only if further records may need it.
                if records.len() > 1 && unmatched > 0 {
                    late_starters.sort_unstable_by_key(|starter| Reverse(*starter));
                    visited.insert(first_slot, late_starters);
                }
            }
        }
    }

    /// Calls `found` for the synced watchers of a ring that have started by `revision`. Returns those that start later.
    fn match_ring(
        &mut self,
        first_slot: u32,
        revision: Revision,
        mut found: impl FnMut(WatcherKey, &mut Watcher),
    ) -> LateStarters {
        let mut late_starters = Vec::new();
        self.each_in_ring(first_slot, |key, watcher| {
            if watcher.state != SyncState::Synced {
                return;
            }
            if watcher.from() <= revision {
                found(key, watcher);
            } else {
                late_starters.push((watcher.from(), key.slot));
            }
        });
        late_starters
    }

    /// Passes the watchers that have started by `revision` from `late_starters` to `found`. `late_starters` is in
    /// descending order.
    fn match_late_starters(
        &mut self,
        late_starters: &mut LateStarters,
        revision: Revision,
        found: &mut impl FnMut(WatcherKey, &mut Watcher),
    ) {
        while let Some((_, slot)) = late_starters.pop_if(|(from, _)| *from <= revision) {
            if let Ok(LinkedSlot { key, watcher, .. }) = self.slots.linked_mut(slot) {
                found(key, watcher);
            }
        }
    }

    /// Calls `each` for every watcher of a ring.
    fn each_in_ring(&mut self, first_slot: u32, mut each: impl FnMut(WatcherKey, &mut Watcher)) {
        let mut slot = first_slot;
        while let Ok(LinkedSlot { key, watcher, .. }) = self.slots.linked_mut(slot) {
            let next = watcher.next;
            #[cfg(test)]
            {
                self.visits += 1;
            }
            each(key, watcher);
            if next == first_slot {
                return;
            }
            slot = next;
        }
    }

    /// Returns whether other watchers have the same range, whichever kinds of change they want.
    fn shares_range(&self, slot: u32) -> bool {
        let Ok(watcher) = self.slots.linked(slot) else {
            return false;
        };
        if watcher.next != slot {
            return true;
        }

        // The watcher is alone in its ring, but its range may have rings for other kinds of change.
        let span = &watcher.span;
        match span.kind() {
            SpanKind::Key | SpanKind::Prefix => {
                let rings = self.exact.iter_hash(exact_hash(&self.hasher, span));
                self.has_other_ring(rings.copied(), slot, span)
            }
            SpanKind::From | SpanKind::Interval => {
                let rings = self
                    .intervals
                    .iter()
                    .filter_map(|tree| tree.find(span, &self.slots).ok()?);
                self.has_other_ring(rings, slot, span)
            }
        }
    }

    /// Returns whether any of `each_matching_ring` except `own_ring` has the range `span`. Rings are given by their
    /// first slots.
    fn has_other_ring(
        &self,
        mut rings: impl Iterator<Item = u32>,
        own_ring: u32,
        span: &Span,
    ) -> bool {
        rings.any(|first_slot| first_slot != own_ring && self.slots.span(first_slot) == Ok(span))
    }

    /// Appends a slot to the ring for its range, or starts a new ring.
    fn link(&mut self, slot: u32) -> Result<(), InternalError> {
        let watcher = self.slots.linked(slot)?;
        if watcher.state == SyncState::Future {
            self.future.insert((watcher.from(), slot));
        }

        match watcher.span.kind() {
            SpanKind::Key | SpanKind::Prefix => self.link_exact(slot),
            SpanKind::From | SpanKind::Interval => self.link_interval(slot),
        }
    }

    /// Links the watcher of a single key or a prefix.
    fn link_exact(&mut self, slot: u32) -> Result<(), InternalError> {
        let slots = &self.slots;
        let watcher = slots.linked(slot)?;
        let span = &watcher.span;

        let entry = self.exact.entry(
            exact_hash(&self.hasher, span),
            |first_slot| {
                slots
                    .linked(*first_slot)
                    .is_ok_and(|other| belong_in_one_ring(watcher, other))
            },
            |first_slot| hash_of_span(slots, &self.hasher, *first_slot),
        );
        let new_ring = match entry {
            Entry::Occupied(ring) => return self.slots.join_ring(*ring.get(), slot),
            Entry::Vacant(new_ring) => new_ring,
        };

        if span.kind() == SpanKind::Prefix && !self.lengths.add(span.start().len()) {
            // There are too many prefix lengths, so this prefix is indexed as an interval.
            let interval = span.clone().into_interval();
            self.slots.linked_mut(slot)?.watcher.span = interval;
            return self.link_interval(slot);
        }

        new_ring.insert(slot);
        Ok(())
    }

    /// Links the watcher of any other range.
    fn link_interval(&mut self, slot: u32) -> Result<(), InternalError> {
        let watcher = self.slots.linked(slot)?;
        let tree = &mut self.intervals[watcher.interest() as usize];

        match tree.find(&watcher.span, &self.slots)? {
            Some(first_slot) => self.slots.join_ring(first_slot, slot),
            None => {
                let priority = self.hasher.hash_one(&watcher.span) as u32;
                tree.insert(slot, priority, &self.slots)
            }
        }
    }

    /// Reverts [`Watchers::link`].
    fn unlink(&mut self, slot: u32) -> Result<(), InternalError> {
        let watcher = self.slots.linked(slot)?;
        if watcher.state == SyncState::Future {
            self.future.remove(&(watcher.from(), slot));
        }

        let unindexed = match watcher.span.kind() {
            SpanKind::Key | SpanKind::Prefix => self.unindex_exact(slot),
            SpanKind::From | SpanKind::Interval => self.unindex_interval(slot),
        };
        self.slots.leave_ring(slot)?;
        unindexed
    }

    /// Updates the index of keys and prefixes for a slot that is about to leave its ring.
    fn unindex_exact(&mut self, slot: u32) -> Result<(), InternalError> {
        let watcher = self.slots.linked(slot)?;
        let span = &watcher.span;
        let hash = exact_hash(&self.hasher, span);
        let entry = self
            .exact
            .find_entry(hash, |first_slot| *first_slot == slot);

        if watcher.next != slot {
            // The ring remains. If the index refers to this slot, let it refer to the next slot instead.
            if let Ok(mut first_slot) = entry {
                *first_slot.get_mut() = watcher.next;
            }
            return Ok(());
        }

        let integrity = self.slots.integrity();
        let Ok(ring) = entry else {
            return Err(integrity.violated(format_args!("a ring is missing from its index")));
        };
        ring.remove();

        if span.kind() == SpanKind::Prefix && !self.lengths.remove(span.start().len()) {
            return Err(
                integrity.violated(format_args!("a prefix length is missing from its index"))
            );
        }
        Ok(())
    }

    /// Updates the interval tree for a slot that is about to leave its ring.
    fn unindex_interval(&mut self, slot: u32) -> Result<(), InternalError> {
        let watcher = self.slots.linked(slot)?;
        let tree = &mut self.intervals[watcher.interest() as usize];

        if watcher.next == slot {
            return tree.remove(slot, &self.slots);
        }

        let is_first = tree.find(&watcher.span, &self.slots)? == Some(slot);
        if is_first {
            tree.replace(slot, watcher.next, &self.slots)?;
        }
        Ok(())
    }

    /// Shrinks the tables after most watchers were removed.
    fn shrink(&mut self) {
        let Watchers {
            slots,
            ids,
            exact,
            hasher,
            ..
        } = self;

        if ids.capacity() > 256 && ids.len() < ids.capacity() / 8 {
            ids.shrink_to(ids.len() * 2, |slot| hash_of_id(slots, hasher, *slot));
        }
        if exact.capacity() > 256 && exact.len() < exact.capacity() / 8 {
            exact.shrink_to(exact.len() * 2, |slot| hash_of_span(slots, hasher, *slot));
        }
    }
}

fn belong_in_one_ring(a: &Watcher, b: &Watcher) -> bool {
    a.interest() == b.interest() && a.span == b.span
}

/// Returns the hash by which a single key or a prefix is indexed.
fn exact_hash(hasher: &RandomState, span: &Span) -> u64 {
    hasher.hash_one((span.kind(), span.start()))
}

/// Returns the hash of the watcher's id, for rehashing.
fn hash_of_id(slots: &Slots, hasher: &RandomState, slot: u32) -> u64 {
    slots
        .linked(slot)
        .map_or(0, |watcher| hasher.hash_one(watcher.id))
}

/// Returns the hash of the watcher's range, for rehashing.
fn hash_of_span(slots: &Slots, hasher: &RandomState, slot: u32) -> u64 {
    slots
        .linked(slot)
        .map_or(0, |watcher| exact_hash(hasher, &watcher.span))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use stentor_proto::KeyInterval;
    use stentor_proto::etcdserverpb::WatchCreateRequest;

    use super::super::slots::WatcherSlot;
    use super::*;
    use crate::engine::{Hub, StreamOptions, WatchStream};
    use crate::tests::{at, delete_key, empty_store, put_key, random_key};
    use crate::watcher::WatcherOptions;

    fn options(filters: &[i32]) -> WatcherOptions {
        WatcherOptions::of(&WatchCreateRequest {
            filters: filters.into(),
            ..Default::default()
        })
    }

    fn watcher(id: i64, range: &KeyInterval) -> Watcher {
        Watcher::new(
            id,
            Span::of(range),
            Revision::FIRST,
            WatcherOptions::default(),
        )
    }

    #[test]
    fn idle_watchers_are_small() {
        assert_eq!(size_of::<WatcherSlot>(), 64);
    }

    fn matching(watchers: &mut Watchers, key: &[u8], kind: ChangeKind) -> Vec<i64> {
        let mut firsts = Vec::new();
        watchers.each_matching_ring(key, kind, |first| firsts.push(first));

        let mut found = Vec::new();
        for first in firsts {
            watchers.each_in_ring(first, |_, watcher| found.push(watcher.id));
        }
        found.sort_unstable();
        found
    }

    /// What the linear scan knows about a watcher.
    struct Known {
        key: WatcherKey,
        range: KeyInterval,
        filters: &'static [i32],
        /// Synced from this revision on.
        from: Option<i64>,
    }

    impl Known {
        fn wants(&self, key: &[u8], kind: ChangeKind, revision: i64) -> bool {
            let excluding_filter = i32::from(kind == ChangeKind::Delete);
            self.range.contains(key)
                && self.from.is_some_and(|from| from <= revision)
                && !self.filters.contains(&excluding_filter)
        }
    }

    fn text(random: &mut SmallRng) -> Vec<u8> {
        random_key(random, 1..4, b'a'..b'd')
    }

    /// Returns a new range, or one of the ranges that are `in_use`.
    fn random_range(random: &mut SmallRng, in_use: &[KeyInterval]) -> KeyInterval {
        match random.random_range(0..6) {
            0 => KeyInterval::key(text(random)),
            1 => KeyInterval::prefix(text(random)),
            2 => KeyInterval::from_key(text(random)),
            3 => KeyInterval::interval(text(random), text(random)),
            _ if in_use.is_empty() => KeyInterval::all(),
            _ => in_use[random.random_range(0..in_use.len())].clone(),
        }
    }

    #[test]
    fn matching_agrees_with_a_linear_scan() {
        let random = &mut SmallRng::seed_from_u64(11);
        let mut watchers = Watchers::new(RandomState::new());
        let mut all: BTreeMap<i64, Known> = BTreeMap::new();
        let mut ranges: Vec<KeyInterval> = Vec::new();
        let mut found_any = 0;
        let mut shared = 0;

        // The store's revision equals the step.
        for id in 1..=3_000i64 {
            let range = random_range(random, &ranges);
            if !range.is_empty() {
                let same = all.values().any(|known| known.range == range);
                let filters = [&[][..], &[], &[0], &[1]][random.random_range(0..4)];
                let new = Watcher::new(id, Span::of(&range), at(0), options(filters));
                let (key, is_first) = watchers.insert(new);
                assert_eq!(is_first, !same);

                shared += usize::from(same);
                ranges.push(range.clone());
                all.insert(
                    id,
                    Known {
                        key,
                        range,
                        filters,
                        from: Some(0),
                    },
                );
            }

            while all.len() > 200 || (id > 2_700 && !all.is_empty() && random.random()) {
                let id = *all.keys().nth(random.random_range(0..all.len())).unwrap();
                let known = all.remove(&id).unwrap();
                let (gone, was_last) = watchers.remove(known.key).unwrap();
                let same = all.values().any(|other| other.range == known.range);
                assert_eq!((gone.id, was_last), (id, !same));
                assert!(watchers.get(known.key).is_none() && watchers.by_id(id).is_none());
                ranges.retain(|r| all.values().any(|there| there.range == *r));
            }

            watchers.start_up_to(at(id));
            if !all.is_empty() {
                let place = random.random_range(0..all.len());
                let known = all.values_mut().nth(place).unwrap();
                let cursor = watchers.get(known.key).unwrap().from();
                known.from = random
                    .random_bool(0.7)
                    .then(|| cursor.get().max(id + random.random_range(-20..20)));
                match known.from {
                    Some(from) => watchers.join_synced(known.key, at(from), at(id - 1)),
                    None => watchers.leave_synced(known.key, cursor),
                }
            }

            let key = text(random);
            let kind = if random.random() {
                ChangeKind::Delete
            } else {
                ChangeKind::Put
            };
            let expected: Vec<i64> = all
                .iter()
                .filter(|(_, known)| known.wants(&key, kind, id))
                .map(|(id, _)| *id)
                .collect();
            found_any += expected.len();
            assert_eq!(
                matching(&mut watchers, &key, kind),
                expected,
                "{:?}",
                key.escape_ascii()
            );

            if let Some((id, known)) = all.first_key_value() {
                assert_eq!(watchers.by_id(*id), Some(known.key));
            }
            assert_eq!(watchers.len(), all.len());
        }

        assert!(found_any > 10_000 && shared > 500, "{found_any} {shared}");

        for known in all.values() {
            watchers.remove(known.key).unwrap();
        }
        assert!(
            watchers.exact.is_empty()
                && watchers.lengths.0.is_empty()
                && watchers.future.is_empty()
        );
    }

    /// Reads all responses. Returns the number of their events, and of the watchers that were visited for them.
    fn events_and_visits(stream: &mut WatchStream) -> (usize, usize) {
        let events = std::iter::from_fn(|| stream.next_response())
            .map(|response| response.events.len())
            .sum();
        let visits = std::mem::take(&mut stream.shared.core.lock().watchers.visits);
        (events, visits)
    }

    #[test]
    fn non_matching_watchers_cost_nothing_per_change() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for n in 0..4_000 {
            let range_end = ["", "l", "m", "\0"][n % 4];
            let watch = n / 4;
            let (filters, start_revision) = match watch % 10 {
                0 => (vec![], 0),
                1 => (vec![1], 0),
                2..6 => (vec![0], 0),
                _ => (vec![], 1_000),
            };
            let request = WatchCreateRequest {
                key: "k".into(),
                range_end: range_end.into(),
                filters,
                start_revision,
                ..Default::default()
            };
            stream.create(request);
        }

        for _ in 0..3 {
            put_key(&store, "k", 0);
            assert_eq!(events_and_visits(&mut stream), (800, 800));

            delete_key(&store, "k");
            assert_eq!(events_and_visits(&mut stream), (2_000, 2_000));
        }
    }

    #[test]
    fn prefixes_of_many_lengths_match() {
        let mut watchers = Watchers::new(RandomState::new());
        let key = "k".repeat(200);

        // Each prefix has two watchers.
        let mut keys = Vec::new();
        for base_id in [0, 1000] {
            for len in 1..=200 {
                let prefix = KeyInterval::prefix("k".repeat(len));
                keys.push(watchers.insert(watcher(base_id + len as i64, &prefix)).0);
            }
        }

        assert_eq!(watchers.lengths.0.len(), 64);
        assert_eq!(
            matching(&mut watchers, key.as_bytes(), ChangeKind::Put).len(),
            400
        );
        assert_eq!(
            matching(&mut watchers, b"kkk", ChangeKind::Delete),
            [1, 2, 3, 1001, 1002, 1003]
        );

        for key in keys.into_iter().rev() {
            watchers.remove(key).unwrap();
        }
        assert!(watchers.is_empty() && watchers.lengths.0.is_empty() && watchers.exact.is_empty());
        assert!(matching(&mut watchers, key.as_bytes(), ChangeKind::Put).is_empty());
    }

    #[test]
    fn the_tables_shrink_after_most_watchers_are_gone() {
        let mut watchers = Watchers::new(RandomState::new());
        let keys: Vec<_> = (0..10_000)
            .map(|id| {
                watchers
                    .insert(watcher(id, &KeyInterval::key(id.to_string())))
                    .0
            })
            .collect();

        for key in &keys[10..] {
            watchers.remove(*key).unwrap();
        }
        assert!(watchers.ids.capacity() <= 256 && watchers.exact.capacity() <= 256);
        assert_eq!(matching(&mut watchers, b"7", ChangeKind::Put), [7]);
    }

    fn watcher_of_k(id: i64, options: WatcherOptions) -> Watcher {
        let span = Span::of(&KeyInterval::key("k"));
        Watcher::new(id, span, Revision::FIRST, options)
    }

    #[test]
    fn watchers_that_filter_everything_are_in_no_ring() {
        let mut watchers = Watchers::new(RandomState::new());
        let nothing = options(&[0, 1]);
        let (first, is_first) = watchers.insert(watcher_of_k(1, nothing));
        assert!(!is_first);
        assert!(
            watchers
                .insert(watcher_of_k(2, WatcherOptions::default()))
                .1
        );
        assert!(!watchers.insert(watcher_of_k(3, nothing)).1);
        assert_eq!(matching(&mut watchers, b"k", ChangeKind::Put), [2]);

        assert!(!watchers.remove(first).unwrap().1);
        assert_eq!(
            (
                matching(&mut watchers, b"k", ChangeKind::Put),
                watchers.len()
            ),
            (vec![2], 2)
        );
    }
}
