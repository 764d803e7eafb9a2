use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};

use super::heap_bytes;
use super::keys::{PackedKeys, clone_with_room};
use super::reached::{Point, reached};

/// The most recent *transitions*: creations (+1) and deletions (-1) of keys. Subtracting them from the current number
/// of keys gives the number at a recent revision.
///
/// The newest transitions are a list in chronological order. Older ones are in blocks sorted by key with prefix sums,
/// so that a block newer than the requested revision takes two binary searches. Blocks of one level are merged into one
/// of the next, as in an LSM tree, so there are few of them. Clones share everything.
#[derive(Clone, Debug)]
pub(super) struct Log {
    limits: LogLimits,
    tail: Arc<Tail>,
    levels: Arc<Levels>,
    /// The log contains every transition above this revision.
    complete_above: Revision,
}

/// Limits of a [`Log`].
#[derive(Clone, Copy, Debug)]
pub(super) struct LogLimits {
    /// Number of transitions in the tail, and in a block of the first level.
    pub(super) tail: usize,
    /// Number of blocks of a level that are merged into one of the next.
    pub(super) fan: usize,
    /// Size in bytes of the keys in the tail, except for the last one. A write copies the tail.
    pub(super) tail_bytes: usize,
    /// Size of all keys in bytes.
    pub(super) bytes: usize,
}

impl LogLimits {
    /// 32 transitions in the tail, then blocks of 32, 512 and 8,192; 131,072 in total.
    pub(super) const DEFAULT: LogLimits = LogLimits {
        tail: 32,
        fan: 16,
        tail_bytes: 16 << 10,
        bytes: 32 << 20,
    };
}

const LEVELS: usize = 3;

/// Transitions in chronological order.
#[derive(Debug, Default)]
struct Tail {
    keys: PackedKeys,
    transitions: Vec<(Revision, i32)>,
}

/// Blocks by level, oldest first. Higher levels contain older blocks.
#[derive(Clone, Debug, Default)]
struct Levels {
    blocks: [Vec<Arc<Block>>; LEVELS],
    /// Size of all keys in bytes.
    bytes: usize,
}

/// Transitions in key order.
#[derive(Debug)]
struct Block {
    keys: PackedKeys,
    revisions: Vec<Revision>,
    /// Prefix sums: `sums[i]` is the sum of the first `i` transitions.
    sums: Vec<i32>,
    first: Revision,
    last: Revision,
}

impl Log {
    /// Creates an empty log for transitions above `complete_above`.
    pub(super) fn new(limits: LogLimits, complete_above: Revision) -> Log {
        Log {
            limits,
            tail: Arc::default(),
            levels: Arc::default(),
            complete_above,
        }
    }

    /// Drops all transitions. The log is complete again above `complete_above`.
    pub(super) fn restart(&mut self, complete_above: Revision) {
        *self = Log::new(self.limits, complete_above);
    }

    /// Returns the revision above which the log is complete.
    pub(super) fn complete_above(&self) -> Revision {
        self.complete_above
    }

    /// Adds a creation or deletion of `key`.
    pub(super) fn note(&mut self, key: &[u8], at: Revision, live: bool) {
        let tail = Arc::make_mut(&mut self.tail);
        tail.keys.push(key);
        tail.transitions.push((at, if live { 1 } else { -1 }));

        let full = tail.transitions.len() >= self.limits.tail
            || tail.keys.bytes() >= self.limits.tail_bytes;
        if full {
            self.flush_tail();
        }
    }

    /// Turns the tail into a block, merges full levels, and drops the oldest blocks that exceed the limits.
    fn flush_tail(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        let levels = Arc::make_mut(&mut self.levels);
        levels.bytes += tail.keys.bytes();
        let [first, ..] = &mut levels.blocks;
        first.push(Arc::new(Block::new(tail.iter().collect())));

        for level in 0..LEVELS - 1 {
            if levels.blocks[level].len() >= self.limits.fan {
                let merged = std::mem::take(&mut levels.blocks[level]);
                let transitions = merged.iter().flat_map(|block| block.iter()).collect();
                levels.blocks[level + 1].push(Arc::new(Block::new(transitions)));
            }
        }

        while levels.blocks[LEVELS - 1].len() > self.limits.fan || levels.bytes > self.limits.bytes
        {
            let Some(oldest) = levels.drop_oldest() else {
                unreachable!("an empty log exceeds its limits")
            };
            self.complete_above = self.complete_above.max(oldest.last);
        }
    }

    /// Returns the sum of all transitions of keys in `range` after `at`, which must not be below [`Log::complete_above`].
    pub(super) fn sum_after(&self, range: &KeyInterval, at: Revision) -> i64 {
        let mut sum = 0;
        for (key, revision, delta) in self.tail.iter().rev() {
            if revision <= at {
                break;
            }
            if range.contains(key) {
                sum += i64::from(delta);
            }
        }

        let blocks = self
            .levels
            .blocks
            .iter()
            .flat_map(|level| level.iter().rev());
        for block in blocks.take_while(|block| block.last > at) {
            sum += block.sum_after(range, at);
        }
        sum
    }

    fn contains(&self, wanted: &Arc<Block>) -> bool {
        let mut blocks = self.levels.blocks.iter().flatten();
        blocks.any(|block| Arc::ptr_eq(block, wanted))
    }

    /// Returns the heap memory in bytes, without the blocks that `other` has too.
    pub(super) fn memory_bytes(&self, other: Option<&Log>) -> usize {
        let mut bytes = 0;
        for block in self.levels.blocks.iter().flatten() {
            let is_shared = other.is_some_and(|other| other.contains(block));
            if !is_shared {
                bytes += block.keys.memory_bytes()
                    + heap_bytes(&block.revisions)
                    + heap_bytes(&block.sums);
            }
        }
        bytes
    }
}

impl Tail {
    fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], Revision, i32)> {
        let transitions = self.transitions.iter().enumerate();
        transitions.map(|(i, &(revision, delta))| (self.keys.get(i), revision, delta))
    }
}

impl Clone for Tail {
    fn clone(&self) -> Tail {
        Tail {
            keys: self.keys.clone(),
            transitions: clone_with_room(&self.transitions),
        }
    }
}

impl Levels {
    fn drop_oldest(&mut self) -> Option<Arc<Block>> {
        let level = self
            .blocks
            .iter_mut()
            .rev()
            .find(|level| !level.is_empty())?;
        let oldest = level.remove(0);
        self.bytes -= oldest.keys.bytes();
        reached(Point::BlockDropped);
        Some(oldest)
    }
}

impl Block {
    fn new(mut transitions: Vec<(&[u8], Revision, i32)>) -> Block {
        let revisions = transitions.iter().map(|(_, revision, _)| *revision);
        let first = revisions.clone().min().unwrap_or_default();
        let last = revisions.max().unwrap_or_default();

        // This sort takes advantage of the sorted runs in merged blocks.
        transitions.sort_by_key(|(key, ..)| *key);
        let bytes = transitions.iter().map(|(key, ..)| key.len()).sum();
        let mut keys = PackedKeys::with_capacity(transitions.len(), bytes);
        let mut sums = Vec::with_capacity(transitions.len() + 1);
        let mut sum = 0;
        sums.push(sum);
        for (key, _, delta) in &transitions {
            keys.push(key);
            sum += delta;
            sums.push(sum);
        }

        let revisions = transitions
            .iter()
            .map(|(_, revision, _)| *revision)
            .collect();
        Block {
            keys,
            revisions,
            sums,
            first,
            last,
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], Revision, i32)> {
        let revisions = self.revisions.iter().enumerate();
        revisions
            .map(|(i, &revision)| (self.keys.get(i), revision, self.sums[i + 1] - self.sums[i]))
    }

    fn sum_after(&self, range: &KeyInterval, at: Revision) -> i64 {
        let from = self.keys.partition_point(|key| key < &range.start()[..]);
        let to = self
            .keys
            .partition_point(|key| !range.ends_before(key))
            .max(from);
        if self.first > at {
            reached(Point::BlockWhole);
            return i64::from(self.sums[to] - self.sums[from]);
        }

        // This scan runs at most once per count, since only one block can contain revisions on both sides of `at`.
        reached(Point::BlockPart);
        let part = self.revisions[from..to]
            .iter()
            .zip(self.sums[from..=to].windows(2));
        part.filter(|(revision, _)| **revision > at)
            .map(|(_, sums)| i64::from(sums[1] - sums[0]))
            .sum()
    }
}
