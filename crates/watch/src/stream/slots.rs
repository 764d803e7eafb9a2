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
const BLOCK: usize = 128;

/// Reuses the slots of removed watchers, with a new generation.
#[derive(Default)]
pub(super) struct Slots {
    blocks: Vec<Vec<Slot>>,
    free: Vec<u32>,
    integrity: Integrity,
}

/// Storage for a watcher.
pub(super) struct Slot {
    watcher: Option<Watcher>,
    generation: u32,
    /// The previous slot in its ring. The next one is stored in the watcher, where it takes no extra space.
    previous: u32,
}

/// A slot in use.
pub(super) struct Linked<'a> {
    pub(super) key: WatcherKey,
    pub(super) watcher: &'a mut Watcher,
    previous: &'a mut u32,
}

impl Slots {
    fn slot(&self, slot: u32) -> Option<&Slot> {
        self.blocks
            .get(slot as usize / BLOCK)?
            .get(slot as usize % BLOCK)
    }

    /// Returns the watcher of a key, or `None` if it was removed.
    pub(super) fn get(&self, key: WatcherKey) -> Option<&Watcher> {
        let slot = self.slot(key.slot)?;
        slot.watcher
            .as_ref()
            .filter(|_| slot.generation == key.generation)
    }

    /// Like [`Slots::get`], but returns a mutable reference.
    pub(super) fn get_mut(&mut self, key: WatcherKey) -> Option<&mut Watcher> {
        let slot = slot_mut(&mut self.blocks, key.slot)?;
        slot.watcher
            .as_mut()
            .filter(|_| slot.generation == key.generation)
    }

    /// Returns a watcher that was not removed.
    pub(super) fn existing_mut(&mut self, key: WatcherKey) -> Result<&mut Watcher, InternalError> {
        match slot_mut(&mut self.blocks, key.slot) {
            Some(Slot {
                watcher: Some(watcher),
                generation,
                ..
            }) if *generation == key.generation => Ok(watcher),
            _ => Err(self
                .integrity
                .violated(format_args!("{key:?} is in use, but its watcher is gone"))),
        }
    }

    /// Returns the watcher in a slot that an index or a ring refers to.
    pub(super) fn linked(&self, slot: u32) -> Result<&Watcher, InternalError> {
        let watcher = self.slot(slot).and_then(|slot| slot.watcher.as_ref());
        watcher.ok_or_else(|| dangling(&self.integrity, slot))
    }

    /// Like [`Slots::linked`], but returns a mutable reference.
    pub(super) fn linked_mut(&mut self, slot: u32) -> Result<Linked<'_>, InternalError> {
        match slot_mut(&mut self.blocks, slot) {
            Some(Slot {
                watcher: Some(watcher),
                generation,
                previous,
            }) => Ok(Linked {
                key: WatcherKey {
                    slot,
                    generation: *generation,
                },
                watcher,
                previous,
            }),
            _ => Err(dangling(&self.integrity, slot)),
        }
    }

    /// Returns the key of a slot that an index refers to.
    pub(super) fn key(&self, slot: u32) -> Result<WatcherKey, InternalError> {
        let at = self.slot(slot).filter(|at| at.watcher.is_some());
        at.map(|at| WatcherKey {
            slot,
            generation: at.generation,
        })
        .ok_or_else(|| dangling(&self.integrity, slot))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WatcherKey, &Watcher)> {
        self.blocks
            .iter()
            .flatten()
            .enumerate()
            .filter_map(|(slot, at)| {
                let watcher = at.watcher.as_ref()?;
                Some((
                    WatcherKey {
                        slot: slot as u32,
                        generation: at.generation,
                    },
                    watcher,
                ))
            })
    }

    /// Adds a watcher, in a ring of its own.
    pub(super) fn insert(&mut self, mut watcher: Watcher) -> WatcherKey {
        if let Some(slot) = self.free.pop()
            && let Some(at) = slot_mut(&mut self.blocks, slot)
        {
            watcher.next = slot;
            at.previous = slot;
            at.watcher = Some(watcher);
            return WatcherKey {
                slot,
                generation: at.generation,
            };
        }
        let slot =
            self.blocks
                .last()
                .map_or(0, |last| (self.blocks.len() - 1) * BLOCK + last.len()) as u32;
        watcher.next = slot;
        let new = Slot {
            watcher: Some(watcher),
            generation: 0,
            previous: slot,
        };
        match self.blocks.last_mut().filter(|block| block.len() < BLOCK) {
            Some(block) => block.push(new),
            None => {
                // Let the first block grow on demand, since most streams are small.
                let mut block = if slot == 0 {
                    Vec::new()
                } else {
                    Vec::with_capacity(BLOCK)
                };
                block.push(new);
                self.blocks.push(block);
            }
        }
        WatcherKey {
            slot,
            generation: 0,
        }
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
        let left = self.linked_mut(slot)?;
        let previous = std::mem::replace(left.previous, slot);
        let next = std::mem::replace(&mut left.watcher.next, slot);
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

fn slot_mut(blocks: &mut [Vec<Slot>], slot: u32) -> Option<&mut Slot> {
    blocks
        .get_mut(slot as usize / BLOCK)?
        .get_mut(slot as usize % BLOCK)
}

#[cold]
fn dangling(integrity: &Integrity, slot: u32) -> InternalError {
    integrity.violated(format_args!(
        "an index of watchers refers to slot {slot}, which is empty"
    ))
}
