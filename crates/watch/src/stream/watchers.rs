//! The watchers of a stream, indexed by key, id and range.
//!
//! Each index refers to slots in use. If one refers to an empty slot, the violation is reported,
//! [`Watchers::is_damaged`] returns true from then on, and the stream ends. The functions here only have to return.
//! This module doesn't track which events watchers have received.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use stentor_mvcc::{ChangeKind, Record};
use stentor_proto::Revision;

use super::slots::{Linked, Slots};
use crate::collections::span::SpanKind;
use crate::collections::tree::{IntervalTree, Spans as _};
use crate::hub::filter::Lengths;
use crate::hub::inbox::Notified;
use crate::integrity::InternalError;
use crate::watcher::{Interest, SyncState, Watcher, WatcherKey};

/// Watchers with the same range that want the same kinds of change form a ring. If a change interests none of them, it
/// therefore costs one lookup, regardless of their number. Watchers with filters that exclude every event are in no
/// ring.
pub(super) struct Watchers {
    slots: Slots,
    /// Slots by watch id.
    ids: HashTable<u32>,
    /// The first slot of each ring for a single key or a prefix.
    exact: HashTable<u32>,
    /// Prefix lengths in use.
    lengths: Lengths,
    /// The first slot of each ring for any other range, by [`Interest`].
    intervals: [IntervalTree; 4],
    /// Watchers that start at a future revision, sorted by it.
    future: BTreeSet<(Revision, u32)>,
    keyed: RandomState,
    /// Number of watchers visited, for tests of cost.
    #[cfg(test)]
    pub(super) visits: usize,
}

impl Watchers {
    pub(super) fn new(keyed: RandomState) -> Watchers {
        Watchers {
            slots: Slots::default(),
            ids: HashTable::new(),
            exact: HashTable::new(),
            lengths: Lengths::default(),
            intervals: Default::default(),
            future: BTreeSet::new(),
            keyed,
            #[cfg(test)]
            visits: 0,
        }
    }

    /// Returns whether a violation was found. The stream must end then, since changes may match no watcher by mistake.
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

    /// Returns a watcher that was not removed.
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
        let has_id = |slot: &u32| {
            self.slots
                .linked(*slot)
                .is_ok_and(|watcher| watcher.id == id)
        };
        let found = self.ids.find(self.keyed.hash_one(id), has_id)?;
        self.slots.key(*found).ok()
    }

    /// Adds a watcher. Returns also whether it is the first one of its range that can receive events.
    pub(super) fn insert(&mut self, watcher: Watcher) -> (WatcherKey, bool) {
        let id = watcher.id;
        let receives_events = !watcher.options.exclude_everything();
        let key = self.slots.insert(watcher);
        let slots = &self.slots;
        let keyed = &self.keyed;
        self.ids
            .insert_unique(keyed.hash_one(id), key.slot, |slot| {
                hash_of_id(slots, keyed, *slot)
            });
        if receives_events {
            self.link(key.slot);
        }
        (key, receives_events && !self.shares_range(key.slot))
    }

    /// Removes a watcher, unless that was done before. Returns also whether it was the last one of its range that could
    /// receive events.
    pub(super) fn remove(&mut self, key: WatcherKey) -> Option<(Watcher, bool)> {
        let (id, receives_events) = self
            .get(key)
            .map(|watcher| (watcher.id, !watcher.options.exclude_everything()))?;
        let slots = &self.slots;
        match self
            .ids
            .find_entry(self.keyed.hash_one(id), |slot| *slot == key.slot)
        {
            Ok(entry) => drop(entry.remove()),
            Err(_) => {
                slots
                    .integrity()
                    .violated(format_args!("watch id {id} is missing from its index"));
            }
        }
        let was_last = receives_events && !self.shares_range(key.slot);
        if receives_events {
            self.unlink(key.slot);
        }
        self.shrink();
        Some((self.slots.remove(key)?, was_last))
    }

    /// Marks a watcher as synced. It needs events from `from` on; `matched` is the matched revision.
    pub(super) fn join_synced(&mut self, key: WatcherKey, from: Revision, matched: Revision) {
        let Ok(watcher) = self.existing_mut(key) else {
            return;
        };
        let is_future = from > matched.next() && !watcher.options.exclude_everything();
        self.change_state(
            key.slot,
            if is_future {
                SyncState::Future
            } else {
                SyncState::Synced
            },
            from,
        );
    }

    /// Marks a watcher as unsynced. It reads history from `from` on.
    pub(super) fn leave_synced(&mut self, key: WatcherKey, from: Revision) {
        if self.existing_mut(key).is_ok() {
            self.change_state(key.slot, SyncState::Unsynced, from);
        }
    }

    /// Activates watchers that start at `revision` or before.
    pub(super) fn start_up_to(&mut self, revision: Revision) {
        while let Some((from, slot)) = self
            .future
            .first()
            .copied()
            .filter(|(from, _)| *from <= revision)
        {
            self.change_state(slot, SyncState::Synced, from);
            if self.is_damaged() {
                return;
            }
        }
    }

    fn change_state(&mut self, slot: u32, state: SyncState, from: Revision) {
        let Ok(watcher) = self.slots.linked(slot) else {
            return;
        };
        let is_linked = !watcher.options.exclude_everything();
        // Unlink in the old state and link in the new one: the state selects the ring, and `from` is the key in
        // `future`.
        if is_linked {
            self.unlink(slot);
        }
        if let Ok(Linked { watcher, .. }) = self.slots.linked_mut(slot) {
            watcher.state = state;
            watcher.from = from;
        }
        if is_linked {
            self.link(slot);
        }
    }

    /// Calls `found` with the first slot of each ring that wants a put or delete of `key`.
    fn rings(&self, key: &[u8], kind: ChangeKind, mut found: impl FnMut(u32)) {
        let interests = [
            Interest::Both,
            if kind == ChangeKind::Delete {
                Interest::Deletes
            } else {
                Interest::Puts
            },
        ];
        self.look_up(SpanKind::Key, key, interests, &mut found);
        for &(len, _) in &self.lengths.0 {
            let Some(prefix) = key.get(..len) else { break };
            self.look_up(SpanKind::Prefix, prefix, interests, &mut found);
        }
        for interest in interests {
            self.intervals[interest as usize]
                .stab(key, &self.slots, &mut found)
                .ok();
        }
    }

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
        let is_it = |watcher: &Watcher| {
            interests.contains(&watcher.interest())
                && watcher.span.kind() == kind
                && watcher.span.start() == bytes
        };
        let rings = self.exact.iter_hash(self.keyed.hash_one((kind, bytes)));
        rings
            .filter(|first| self.slots.linked(**first).is_ok_and(is_it))
            .for_each(|first| found(*first));
    }

    /// Calls `found` once for each synced watcher that matches one of the records, in the order of their first match.
    /// Considers only revisions the stream was notified of.
    pub(super) fn each_match(
        &mut self,
        records: &[Record],
        notified: &Notified,
        mut found: impl FnMut(WatcherKey, &mut Watcher),
    ) {
        let Some(last) = records.last() else { return };
        // Before matching, since future watchers are in rings that no change reaches. Each one still gets nothing below
        // its start (etcd issue 20221).
        self.start_up_to(last.id.revision);
        let mut rings = Vec::new();
        let mut unmatched = self.len();
        // For each ring visited: the watchers that start at a later revision. All others were reported.
        let mut later: HashMap<u32, Vec<(Revision, u32)>> = HashMap::new();
        for record in records
            .iter()
            .filter(|record| notified.has(record.id.revision))
        {
            // A stream with one watcher is done after its first event.
            if unmatched == 0 {
                return;
            }
            let revision = record.id.revision;
            self.rings(record.key(), record.kind, |first| rings.push(first));
            for first in rings.drain(..) {
                if let Some(later) = later.get_mut(&first) {
                    while let Some((_, slot)) = later.pop_if(|(from, _)| *from <= revision) {
                        if let Ok(Linked { key, watcher, .. }) = self.slots.linked_mut(slot) {
                            found(key, watcher);
                        }
                    }
                    continue;
                }
                let mut starting = Vec::new();
                self.each_in_ring(first, |key, watcher| {
                    if watcher.state != SyncState::Synced {
                        return;
                    }
                    if watcher.from <= revision {
                        unmatched -= 1;
                        found(key, watcher);
                    } else {
                        starting.push((watcher.from, key.slot));
                    }
                });
                if records.len() > 1 && unmatched > 0 {
                    starting.sort_unstable_by_key(|starting| Reverse(*starting));
                    later.insert(first, starting);
                }
            }
        }
    }

    /// Calls `each` for every watcher of a ring.
    fn each_in_ring(&mut self, first: u32, mut each: impl FnMut(WatcherKey, &mut Watcher)) {
        let mut slot = first;
        while let Ok(Linked { key, watcher, .. }) = self.slots.linked_mut(slot) {
            let next = watcher.next;
            #[cfg(test)]
            {
                self.visits += 1;
            }
            each(key, watcher);
            if next == first {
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
        let span = &watcher.span;
        let is_other = |first: u32| first != slot && self.slots.span(first) == Ok(span);
        watcher.next != slot
            || match span.kind() {
                SpanKind::Key | SpanKind::Prefix => {
                    let hash = self.keyed.hash_one((span.kind(), span.start()));
                    self.exact.iter_hash(hash).any(|first| is_other(*first))
                }
                SpanKind::From | SpanKind::Interval => {
                    let mut found = self
                        .intervals
                        .iter()
                        .filter_map(|tree| tree.find(span, &self.slots).ok()?);
                    found.any(is_other)
                }
            }
    }

    /// Appends a slot to the ring for its range, or starts a new ring.
    fn link(&mut self, slot: u32) {
        let Watchers {
            slots,
            exact,
            lengths,
            intervals,
            future,
            keyed,
            ..
        } = self;
        let Ok(watcher) = slots.linked(slot) else {
            return;
        };
        let span = &watcher.span;
        let interest = watcher.interest();
        let first = match span.kind() {
            SpanKind::Key | SpanKind::Prefix => {
                let hash = keyed.hash_one((span.kind(), span.start()));
                let is_it = |other: &Watcher| other.interest() == interest && other.span == *span;
                let is_ring = |first: &u32| slots.linked(*first).is_ok_and(is_it);
                match exact.entry(hash, is_ring, |slot| hash_of_span(slots, keyed, *slot)) {
                    Entry::Occupied(entry) => Some(*entry.get()),
                    Entry::Vacant(_)
                        if span.kind() == SpanKind::Prefix && !lengths.add(span.start().len()) =>
                    {
                        // There are too many prefix lengths: index this one as an interval.
                        let interval = span.clone().into_interval();
                        if let Ok(Linked { watcher, .. }) = slots.linked_mut(slot) {
                            watcher.span = interval;
                            self.link(slot);
                        }
                        return;
                    }
                    Entry::Vacant(entry) => {
                        entry.insert(slot);
                        None
                    }
                }
            }
            SpanKind::From | SpanKind::Interval => {
                let tree = &mut intervals[interest as usize];
                let Ok(found) = tree.find(span, slots) else {
                    return;
                };
                if found.is_none() {
                    tree.insert(slot, keyed.hash_one(span) as u32, slots).ok();
                }
                found
            }
        };
        if watcher.state == SyncState::Future {
            future.insert((watcher.from, slot));
        }
        if let Some(first) = first {
            slots.join_ring(first, slot).ok();
        }
    }

    /// Reverts [`Watchers::link`].
    fn unlink(&mut self, slot: u32) {
        let Watchers {
            slots,
            exact,
            lengths,
            intervals,
            future,
            keyed,
            ..
        } = self;
        let Ok(watcher) = slots.linked(slot) else {
            return;
        };
        let span = &watcher.span;
        let tree = &mut intervals[watcher.interest() as usize];
        let next = Some(watcher.next).filter(|next| *next != slot);
        match span.kind() {
            SpanKind::Key | SpanKind::Prefix => {
                let hash = keyed.hash_one((span.kind(), span.start()));
                match (exact.find_entry(hash, |other| *other == slot), next) {
                    (Ok(mut first), Some(next)) => *first.get_mut() = next,
                    (Ok(only), None) => drop(only.remove()),
                    (Err(_), Some(_)) => {}
                    (Err(_), None) => {
                        slots
                            .integrity()
                            .violated(format_args!("a ring is missing from its index"));
                    }
                }
                if next.is_none()
                    && span.kind() == SpanKind::Prefix
                    && !lengths.remove(span.start().len())
                {
                    slots
                        .integrity()
                        .violated(format_args!("a prefix length is missing from its index"));
                }
            }
            SpanKind::From | SpanKind::Interval => {
                let result = match next {
                    None => tree.remove(slot, slots),
                    Some(next) if tree.find(span, slots) == Ok(Some(slot)) => {
                        tree.replace(slot, next, slots)
                    }
                    Some(_) => Ok(()),
                };
                result.ok();
            }
        }
        if watcher.state == SyncState::Future {
            future.remove(&(watcher.from, slot));
        }
        slots.leave_ring(slot).ok();
    }

    /// Shrinks the tables after most watchers were removed.
    fn shrink(&mut self) {
        let Watchers {
            slots,
            ids,
            exact,
            keyed,
            ..
        } = self;
        if ids.capacity() > 256 && ids.len() < ids.capacity() / 8 {
            ids.shrink_to(ids.len() * 2, |slot| hash_of_id(slots, keyed, *slot));
        }
        if exact.capacity() > 256 && exact.len() < exact.capacity() / 8 {
            exact.shrink_to(exact.len() * 2, |slot| hash_of_span(slots, keyed, *slot));
        }
    }
}

/// Returns the hash of the watcher's id, for tables that move their entries.
fn hash_of_id(slots: &Slots, keyed: &RandomState, slot: u32) -> u64 {
    slots
        .linked(slot)
        .map_or(0, |watcher| keyed.hash_one(watcher.id))
}

/// Returns the hash of the watcher's range, for tables that move their entries.
fn hash_of_span(slots: &Slots, keyed: &RandomState, slot: u32) -> u64 {
    slots.linked(slot).map_or(0, |watcher| {
        keyed.hash_one((watcher.span.kind(), watcher.span.start()))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};
    use stentor_proto::KeyInterval;
    use stentor_proto::etcdserverpb::{DeleteRangeRequest, WatchCreateRequest};

    use super::super::slots::Slot;
    use super::*;
    use crate::collections::span::Span;
    use crate::engine::{Hub, StreamOptions, WatchStream};
    use crate::tests::{empty_store, put_key};
    use crate::watcher::Options;

    fn options(filters: &[i32]) -> Options {
        Options::of(&WatchCreateRequest {
            filters: filters.into(),
            ..Default::default()
        })
    }

    fn watcher(id: i64, range: &KeyInterval) -> Watcher {
        Watcher::new(id, Span::of(range), Revision::FIRST, Options::default())
    }

    #[test]
    fn idle_watchers_are_small() {
        assert_eq!(size_of::<Slot>(), 64);
    }

    fn matching(watchers: &mut Watchers, key: &[u8], is_delete: bool) -> Vec<i64> {
        let mut firsts = Vec::new();
        let kind = if is_delete {
            ChangeKind::Delete
        } else {
            ChangeKind::Put
        };
        watchers.rings(key, kind, |first| firsts.push(first));
        let mut found = Vec::new();
        for first in firsts {
            watchers.each_in_ring(first, |_, watcher| found.push(watcher.id));
        }
        found.sort_unstable();
        found
    }

    #[test]
    fn matching_agrees_with_a_linear_scan() {
        struct Known {
            key: WatcherKey,
            range: KeyInterval,
            filters: &'static [i32],
            /// Synced from this revision on.
            from: Option<i64>,
        }
        let at = |revision| Revision::new(revision).unwrap();
        let random = &mut SmallRng::seed_from_u64(11);
        let text = |random: &mut SmallRng| -> Vec<u8> {
            (0..random.random_range(1..4))
                .map(|_| random.random_range(b'a'..b'd'))
                .collect()
        };
        let mut watchers = Watchers::new(RandomState::new());
        let mut all: BTreeMap<i64, Known> = BTreeMap::new();
        let mut ranges: Vec<KeyInterval> = Vec::new();
        let mut found_any = 0;
        let mut shared = 0;
        // The store's revision equals the step.
        for id in 1..=3_000i64 {
            let range = match random.random_range(0..6) {
                0 => KeyInterval::key(text(random)),
                1 => KeyInterval::prefix(text(random)),
                2 => KeyInterval::from_key(text(random)),
                3 => KeyInterval::interval(text(random), text(random)),
                _ if ranges.is_empty() => KeyInterval::all(),
                // Reuse a range of other watchers.
                _ => ranges[random.random_range(0..ranges.len())].clone(),
            };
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
                known.from = random
                    .random_bool(0.7)
                    .then(|| id + random.random_range(-20..20).max(-id));
                match known.from {
                    Some(from) => watchers.join_synced(known.key, at(from), at(id - 1)),
                    None => watchers.leave_synced(known.key, at(1)),
                }
            }
            let key = text(random);
            let is_delete = random.random();
            let interest = |known: &Known| {
                known.range.contains(&key)
                    && known.from.is_some_and(|from| from <= id)
                    && !known.filters.contains(&i32::from(is_delete))
            };
            let expected: Vec<i64> = all
                .iter()
                .filter(|(_, known)| interest(known))
                .map(|(id, _)| *id)
                .collect();
            found_any += expected.len();
            assert_eq!(
                matching(&mut watchers, &key, is_delete),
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
        all.values()
            .for_each(|known| drop(watchers.remove(known.key).unwrap()));
        assert!(
            watchers.exact.is_empty()
                && watchers.lengths.0.is_empty()
                && watchers.future.is_empty()
        );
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
        let mut events = |is_delete| {
            if is_delete {
                store
                    .delete_range(DeleteRangeRequest {
                        key: "k".into(),
                        ..Default::default()
                    })
                    .unwrap();
            } else {
                put_key(&store, "k", 0);
            }
            let events: usize = std::iter::from_fn(|| stream.next_response())
                .map(|response| response.events.len())
                .sum();
            (
                events,
                std::mem::take(&mut stream.shared.core.lock().watchers.visits),
            )
        };
        for _ in 0..3 {
            assert_eq!(events(false), (800, 800));
            assert_eq!(events(true), (2_000, 2_000));
        }
    }

    #[test]
    fn prefixes_of_many_lengths_match() {
        let mut watchers = Watchers::new(RandomState::new());
        let key = "k".repeat(200);
        let prefix = |len: i64| KeyInterval::prefix(key[..len as usize].to_owned());
        // Two watchers of each prefix.
        let mut keys: Vec<WatcherKey> = (1..=200)
            .map(|id| watchers.insert(watcher(id, &prefix(id))).0)
            .collect();
        keys.extend((1..=200).map(|len| watchers.insert(watcher(1000 + len, &prefix(len))).0));
        assert_eq!(watchers.lengths.0.len(), 64);
        assert_eq!(matching(&mut watchers, key.as_bytes(), false).len(), 400);
        assert_eq!(
            matching(&mut watchers, b"kkk", true),
            [1, 2, 3, 1001, 1002, 1003]
        );
        for key in keys.into_iter().rev() {
            watchers.remove(key).unwrap();
        }
        assert!(watchers.is_empty() && watchers.lengths.0.is_empty() && watchers.exact.is_empty());
        assert!(matching(&mut watchers, key.as_bytes(), false).is_empty());
    }

    #[test]
    fn watchers_that_filter_everything_are_in_no_ring() {
        let mut watchers = Watchers::new(RandomState::new());
        let nothing = options(&[0, 1]);
        let mut add = |id, options| {
            watchers.insert(Watcher::new(
                id,
                Span::of(&KeyInterval::key("k")),
                Revision::FIRST,
                options,
            ))
        };
        let (first, is_first) = add(1, nothing);
        assert!(!is_first);
        assert!(add(2, Options::default()).1);
        assert!(!add(3, nothing).1);
        assert_eq!(matching(&mut watchers, b"k", false), [2]);
        assert!(!watchers.remove(first).unwrap().1);
        assert_eq!(
            (matching(&mut watchers, b"k", false), watchers.len()),
            (vec![2], 2)
        );
    }
}
