//! Storage of a stream's watchers.
//!
//! Watchers with the same range that want the same kinds of change form a ring: a doubly linked list that returns to
//! its start. Indexes and rings refer to watchers by slot, and only to slots in use. A reference to an empty slot is
//! reported, and its [`Integrity`] remembers it. The stream then ends, since it may have lost track of a watcher.

use crate::collections::span::Span;
use crate::collections::tree::Spans;
use crate::integrity::{Integrity, InternalError};
use crate::watcher::{Watcher, WatcherKey};

/// Number of slots allocated at a time. Fixed, so that a large stream doesn't over-allocate by a factor of two.
const SLOTS_PER_BLOCK: usize = 128;

/// A slab of watchers. A reused slot gets a new generation, so that old keys don't match it.
#[derive(Default)]
pub(super) struct Slots {
    blocks: Vec<Vec<WatcherSlot>>,
    free: Vec<u32>,
    integrity: Integrity,
}

/// Storage for a watcher.
pub(super) struct WatcherSlot {
    watcher: Option<Watcher>,
    generation: u32,
    /// The previous slot in its ring. The next one is stored in the watcher, where it takes no extra space.
    previous: u32,
}

impl WatcherSlot {
    /// Returns the key of the watcher in this slot, given the slot's number.
    fn key(&self, number: u32) -> WatcherKey {
        WatcherKey {
            slot: number,
            generation: self.generation,
        }
    }
}

/// A slot in use.
pub(super) struct LinkedSlot<'a> {
    pub(super) key: WatcherKey,
    pub(super) watcher: &'a mut Watcher,
    previous: &'a mut u32,
}

impl Slots {
    fn slot(&self, slot: u32) -> Option<&WatcherSlot> {
        self.blocks
            .get(slot as usize / SLOTS_PER_BLOCK)?
            .get(slot as usize % SLOTS_PER_BLOCK)
    }

    /// Returns the watcher of a key, or `None` if it was removed.
    pub(super) fn get(&self, key: WatcherKey) -> Option<&Watcher> {
        let slot = self.slot(key.slot)?;
        if slot.generation != key.generation {
            return None;
        }
        slot.watcher.as_ref()
    }

    /// Like [`Slots::get`], but returns a mutable reference.
    pub(super) fn get_mut(&mut self, key: WatcherKey) -> Option<&mut Watcher> {
        let slot = slot_mut(&mut self.blocks, key.slot)?;
        if slot.generation != key.generation {
            return None;
        }
        slot.watcher.as_mut()
    }

    /// Returns a watcher that must still exist. Reports a violated invariant otherwise.
    pub(super) fn existing(&self, key: WatcherKey) -> Result<&Watcher, InternalError> {
        self.get(key)
            .ok_or_else(|| report_gone(&self.integrity, key))
    }

    /// Like [`Slots::existing`], but returns a mutable reference.
    pub(super) fn existing_mut(&mut self, key: WatcherKey) -> Result<&mut Watcher, InternalError> {
        match slot_mut(&mut self.blocks, key.slot) {
            Some(WatcherSlot {
                watcher: Some(watcher),
                generation,
                ..
            }) if *generation == key.generation => Ok(watcher),
            _ => Err(report_gone(&self.integrity, key)),
        }
    }

    /// Returns the watcher in a slot that an index or a ring refers to.
    pub(super) fn linked(&self, slot: u32) -> Result<&Watcher, InternalError> {
        let watcher = self.slot(slot).and_then(|slot| slot.watcher.as_ref());
        watcher.ok_or_else(|| report_dangling(&self.integrity, slot))
    }

    /// Like [`Slots::linked`], but returns a mutable reference.
    pub(super) fn linked_mut(&mut self, slot: u32) -> Result<LinkedSlot<'_>, InternalError> {
        match slot_mut(&mut self.blocks, slot) {
            Some(WatcherSlot {
                watcher: Some(watcher),
                generation,
                previous,
            }) => Ok(LinkedSlot {
                key: WatcherKey {
                    slot,
                    generation: *generation,
                },
                watcher,
                previous,
            }),
            _ => Err(report_dangling(&self.integrity, slot)),
        }
    }

    /// Returns the key of a slot that an index refers to.
    pub(super) fn key(&self, slot: u32) -> Result<WatcherKey, InternalError> {
        match self.slot(slot) {
            Some(stored) if stored.watcher.is_some() => Ok(stored.key(slot)),
            _ => Err(report_dangling(&self.integrity, slot)),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WatcherKey, &Watcher)> {
        let slots = self.blocks.iter().flatten().enumerate();
        slots.filter_map(|(number, slot)| {
            let watcher = slot.watcher.as_ref()?;
            Some((slot.key(number as u32), watcher))
        })
    }

    /// Adds a watcher, in a ring of its own.
    pub(super) fn insert(&mut self, mut watcher: Watcher) -> WatcherKey {
        if let Some(number) = self.free.pop()
            && let Some(reused) = slot_mut(&mut self.blocks, number)
        {
            watcher.next = number;
            reused.previous = number;
            reused.watcher = Some(watcher);
            return reused.key(number);
        }

        let number = self.slot_count() as u32;
        watcher.next = number;
        let slot = WatcherSlot {
            watcher: Some(watcher),
            generation: 0,
            previous: number,
        };
        let key = slot.key(number);
        self.push(slot);
        key
    }

    /// Returns the number of slots, whether in use or free.
    fn slot_count(&self) -> usize {
        match self.blocks.split_last() {
            Some((last, full)) => full.len() * SLOTS_PER_BLOCK + last.len(),
            None => 0,
        }
    }

    /// Appends a slot, in a new block if the last one is full.
    fn push(&mut self, slot: WatcherSlot) {
        if let Some(block) = self.blocks.last_mut()
            && block.len() < SLOTS_PER_BLOCK
        {
            block.push(slot);
            return;
        }

        // Let the first block grow on demand, since most streams are small.
        let capacity = if self.blocks.is_empty() {
            0
        } else {
            SLOTS_PER_BLOCK
        };
        let mut block = Vec::with_capacity(capacity);
        block.push(slot);
        self.blocks.push(block);
    }

    /// Removes a watcher, which must be in a ring of its own.
    pub(super) fn remove(&mut self, key: WatcherKey) -> Option<Watcher> {
        let slot = slot_mut(&mut self.blocks, key.slot)
            .filter(|slot| slot.generation == key.generation)?;
        let watcher = slot.watcher.take()?;

        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(key.slot);
        Some(watcher)
    }

    /// Moves a slot from a ring of its own to the end of the ring that starts at `first`.
    pub(super) fn join_ring(&mut self, first: u32, slot: u32) -> Result<(), InternalError> {
        let last = std::mem::replace(self.linked_mut(first)?.previous, slot);
        self.linked_mut(last)?.watcher.next = slot;

        let joined = self.linked_mut(slot)?;
        *joined.previous = last;
        joined.watcher.next = first;
        Ok(())
    }

    /// Moves a slot to a ring of its own.
    pub(super) fn leave_ring(&mut self, slot: u32) -> Result<(), InternalError> {
        let leaving = self.linked_mut(slot)?;
        let previous = std::mem::replace(leaving.previous, slot);
        let next = std::mem::replace(&mut leaving.watcher.next, slot);

        self.linked_mut(previous)?.watcher.next = next;
        *self.linked_mut(next)?.previous = previous;
        Ok(())
    }
}

impl Spans for Slots {
    fn span(&self, item: u32) -> Result<&Span, InternalError> {
        self.linked(item).map(|watcher| &watcher.span)
    }

    fn integrity(&self) -> &Integrity {
        &self.integrity
    }
}

fn slot_mut(blocks: &mut [Vec<WatcherSlot>], slot: u32) -> Option<&mut WatcherSlot> {
    blocks
        .get_mut(slot as usize / SLOTS_PER_BLOCK)?
        .get_mut(slot as usize % SLOTS_PER_BLOCK)
}

#[cold]
fn report_gone(integrity: &Integrity, key: WatcherKey) -> InternalError {
    integrity.violated(format_args!("{key:?} is in use, but its watcher is gone"))
}

#[cold]
fn report_dangling(integrity: &Integrity, slot: u32) -> InternalError {
    integrity.violated(format_args!(
        "an index of watchers refers to slot {slot}, which is empty"
    ))
}
