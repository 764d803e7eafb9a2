//! Reads many keys at once, in the order of the files: adjacent ones with an iterator, others by lookups.
//!
//! Within a block, moving an iterator to the next entry takes a tenth of the time of a lookup. But it has to decompress
//! every block that it passes. Lookups that wait for the disk get help from other threads, since a disk serves several
//! requests at a time.

use std::cell::Cell;
use std::fs;
use std::slice::Chunks;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use ::rocksdb::{ColumnFamily, DBRawIterator, ReadOptions};
use parking_lot::Mutex;

use super::RocksDbEngine;
use super::options::BLOCK_BYTES;
use crate::engine::{EngineError, Family, VisitValue};

/// A key of history.
type Key = [u8; 12];

/// Number of keys that a thread takes at a time.
const CHUNK: usize = 16;

/// Maximum [distance](Wanted::distance) between keys at which an iterator is faster than lookups, if values are small.
const NEAR: u64 = 32;

/// Maximum number of entries that an iterator skips instead of seeking.
const STEPS: u64 = 8;

/// Maximum number of keys for which lookups fill the cache of blocks. More would evict everything else, and then each other.
const MAX_CACHED_KEYS: usize = 1024;

/// Time of a lookup from which it has probably waited for the disk. From the page cache, it takes about 8 us.
const SLOW_LOOKUP: Duration = Duration::from_micros(30);

/// Number of bytes that may take as long as one more lookup.
const BYTES_PER_LOOKUP: usize = 16 << 10;

/// Maximum size in bytes of a chunk that gets help. Larger values keep the disk busy anyway, and each thread holds a
/// chunk in memory.
const MAX_HELPED_BYTES: usize = 1 << 20;

/// Maximum number of helping threads, for all reads of an engine.
const MAX_HELPERS: usize = 31;

/// Number of helpers that are started after each slow chunk.
const NEW_HELPERS: usize = 4;

/// Counts the threads that help with the reads of an engine.
#[derive(Default)]
pub(super) struct Helpers(AtomicUsize);

/// One of the places in [`Helpers`]; released when dropped.
struct Helper<'a>(&'a Helpers);

impl Helpers {
    fn try_add(&self) -> Option<Helper<'_>> {
        let helper = Helper(self);
        (self.0.fetch_add(1, Relaxed) < MAX_HELPERS).then_some(helper)
    }
}

impl Drop for Helper<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// Returns whether this thread has read from a disk since the last call, or true if the system doesn't tell. On a busy
/// machine, lookups are slow even from memory, and helpers would only make it busier.
fn has_used_disk() -> bool {
    thread_local! {
        static READ_BYTES: Cell<u64> = const { Cell::new(0) };
    }
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = counters
        .lines()
        .find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
    bytes.is_none_or(|bytes| READ_BYTES.replace(bytes) != bytes)
}

/// Returns whether reading a chunk has waited for the disk, given the time that it took.
pub(super) fn has_waited(Cost { lookups, bytes }: Cost, took: Duration) -> bool {
    took >= SLOW_LOOKUP * (lookups + bytes / BYTES_PER_LOOKUP) as u32 && has_used_disk()
}

/// A key, followed by its position in the request. Numbers are much faster to sort than byte strings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Wanted(u128);

impl Wanted {
    fn new(key: &Key, position: u32) -> Wanted {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(key);
        Wanted(u128::from_be_bytes(bytes) | u128::from(position))
    }

    fn key(self) -> Key {
        let [key @ .., _, _, _, _] = self.0.to_be_bytes();
        key
    }

    fn position(self) -> usize {
        self.0 as u32 as usize
    }

    /// Estimates how many entries lie between this key and a later one, from their revisions and sub-revisions.
    fn distance(self, later: Wanted) -> u64 {
        let sub = |wanted: Wanted| u64::from((wanted.0 >> 32) as u32);
        match (later.0 >> 64) as u64 - (self.0 >> 64) as u64 {
            0 => sub(later) - sub(self),
            revisions => revisions.saturating_add(sub(later)),
        }
    }
}

/// A read of many keys.
struct Many<'a> {
    engine: &'a RocksDbEngine,
    family: &'a ColumnFamily,
    options: &'a (dyn Fn() -> ReadOptions + Sync),
    fills_cache: bool,
    has_waited: fn(Cost, Duration) -> bool,
    /// Number of keys at the start of the request that are still wanted.
    wanted: AtomicUsize,
    /// Keys that no thread has taken yet. No two locks are held at the same time.
    chunks: Mutex<Chunks<'a, Wanted>>,
    visit: Mutex<&'a mut VisitValue<'a>>,
    error: Mutex<Option<::rocksdb::Error>>,
}

/// The cost of reading a chunk.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    lookups: usize,
    bytes: usize,
}

impl RocksDbEngine {
    /// Implements [`Read::visit_many`](super::super::Read::visit_many), with the options that `options` creates. Returns
    /// the number of helpers that were started.
    pub(super) fn visit_with_helpers(
        &self,
        family: Family,
        keys: &[Key],
        options: &(dyn Fn() -> ReadOptions + Sync),
        has_waited: fn(Cost, Duration) -> bool,
        visit: &mut VisitValue<'_>,
    ) -> Result<usize, EngineError> {
        let mut sorted: Vec<Wanted> = keys
            .iter()
            .zip(0..u32::MAX)
            .map(|(key, position)| Wanted::new(key, position))
            .collect();
        sorted.sort_unstable();
        let many = Many {
            engine: self,
            family: self.family(family)?,
            options,
            fills_cache: keys.len() <= MAX_CACHED_KEYS,
            has_waited,
            wanted: AtomicUsize::new(keys.len()),
            chunks: Mutex::new(sorted.chunks(CHUNK)),
            visit: Mutex::new(visit),
            error: Mutex::new(None),
        };
        let mut started = 0;
        thread::scope(|scope| {
            many.work(&mut |is_slow| {
                if is_slow {
                    started += many.start_helpers(scope);
                }
                true
            });
        });
        many.error
            .into_inner()
            .map_or(Ok(started), |error| Err(self.read_error(error)))
    }
}

impl<'a> Many<'a> {
    /// Starts more helpers if possible, and returns their number. A helper ends as soon as the disk doesn't hold it up,
    /// so that it doesn't take a processor from other work.
    fn start_helpers<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> usize {
        let start = || {
            let helper = self.engine.helpers.try_add()?;
            let help = move || {
                self.work(&mut |is_slow| is_slow);
                drop(helper);
            };
            thread::Builder::new()
                .name("stentor-read".to_owned())
                .spawn_scoped(scope, help)
                .ok()
        };
        let needed = self.chunks.lock().len().saturating_sub(1);
        std::iter::from_fn(start)
            .take(needed.min(NEW_HELPERS))
            .count()
    }

    /// Reads chunks while `go_on` agrees, which is told whether the last one has waited for the disk.
    fn work(&self, go_on: &mut dyn FnMut(bool) -> bool) {
        let mut options = (self.options)();
        options.fill_cache(self.fills_cache);
        let mut iterator = None;
        let mut reach = STEPS;
        while let Some(chunk) = self.next_chunk() {
            let begun = Instant::now();
            let near = chunk
                .windows(2)
                .filter(|pair| pair[0].distance(pair[1]) <= reach)
                .count();
            let read = if near >= CHUNK / 2 {
                let create = || {
                    let mut options = (self.options)();
                    options.fill_cache(false);
                    self.engine.db.raw_iterator_cf_opt(self.family, options)
                };
                self.iterate(chunk, reach.min(STEPS), iterator.get_or_insert_with(create))
            } else {
                self.look_up(chunk, &options)
            };
            let Ok(cost) = read.map_err(|error| self.fail(error)) else {
                return;
            };
            // The next values probably have the same size, which tells how many of them share a block.
            let per_block = BLOCK_BYTES * chunk.len() / cost.bytes.max(1);
            reach = (per_block as u64).clamp(1, NEAR);

            // An iterator that hardly seeks reads ahead, which other threads would only disturb.
            let is_slow = cost.lookups >= CHUNK / 2
                && cost.bytes <= MAX_HELPED_BYTES
                && (self.has_waited)(cost, begun.elapsed());
            if !go_on(is_slow) {
                return;
            }
        }
    }

    fn next_chunk(&self) -> Option<&'a [Wanted]> {
        self.chunks
            .lock()
            .next()
            .filter(|_| self.wanted.load(Relaxed) > 0)
    }

    fn fail(&self, error: ::rocksdb::Error) {
        self.wanted.store(0, Relaxed);
        self.error.lock().get_or_insert(error);
    }

    fn is_wanted(&self, wanted: Wanted) -> bool {
        wanted.position() < self.wanted.load(Relaxed)
    }

    fn found(&self, wanted: Wanted, value: &[u8]) {
        let mut visit = self.visit.lock();
        if self.is_wanted(wanted) {
            let left = visit(wanted.position(), value);
            if left < self.wanted.load(Relaxed) {
                self.wanted.fetch_min(left, Relaxed);
            }
        }
    }

    fn look_up(&self, chunk: &[Wanted], options: &ReadOptions) -> Result<Cost, ::rocksdb::Error> {
        let chunk: Vec<(Wanted, Key)> = chunk
            .iter()
            .filter(|wanted| self.is_wanted(**wanted))
            .map(|wanted| (*wanted, wanted.key()))
            .collect();
        let keys = chunk.iter().map(|(_, key)| key);
        let values = self
            .engine
            .db
            .batched_multi_get_cf_opt(self.family, keys, true, options);
        let mut cost = Cost {
            lookups: chunk.len(),
            bytes: 0,
        };
        for ((wanted, _), value) in chunk.iter().zip(values) {
            if let Some(value) = value? {
                cost.bytes += value.len();
                self.found(*wanted, &value);
            }
        }
        Ok(cost)
    }

    /// Reads keys with an iterator that is new, or has only read earlier keys.
    fn iterate(
        &self,
        chunk: &[Wanted],
        max_steps: u64,
        iterator: &mut DBRawIterator<'_>,
    ) -> Result<Cost, ::rocksdb::Error> {
        let mut cost = Cost::default();
        let position =
            |iterator: &DBRawIterator<'_>| Some(Wanted::new(iterator.key()?.try_into().ok()?, 0));
        let mut at = position(iterator);
        for &wanted in chunk.iter().filter(|wanted| self.is_wanted(**wanted)) {
            let key = wanted.key();
            let mut steps = 0;
            let target = Wanted::new(&key, 0);
            while at
                .is_some_and(|at| at < target && steps + at.distance(target).min(NEAR) <= max_steps)
            {
                iterator.next();
                at = position(iterator);
                steps += 1;
            }
            if at.is_none_or(|at| at < target) {
                // Seeking would clear the error of a step.
                iterator.status()?;
                iterator.seek(key);
                iterator.status()?;
                at = position(iterator);
                cost.lookups += 1;
            }
            if at == Some(target)
                && let Some(value) = iterator.value()
            {
                cost.bytes += value.len();
                self.found(wanted, value);
            }
        }
        Ok(cost)
    }
}

#[cfg(test)]
mod tests {
    use ::rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    use super::super::super::{Batch, Durability, Engine};
    use super::super::Options;
    use super::*;

    #[test]
    fn large_values_are_read_without_their_neighbours() {
        const VALUE_BYTES: usize = 3_000;

        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let keys: Vec<Key> = (0..1_600)
            .map(|revision| Wanted(revision << 64).key())
            .collect();
        let mut batch = Batch::default();
        for key in &keys {
            batch.put(Family::History, key, [0; VALUE_BYTES]);
        }
        engine.write(batch, Durability::Synced).unwrap();

        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        for step in [1, 4] {
            let wanted: Vec<Key> = keys.iter().copied().step_by(step).collect();
            counters.reset();
            let visit = &mut |_, _: &[u8]| usize::MAX;
            engine
                .visit_with_helpers(
                    Family::History,
                    &wanted,
                    &ReadOptions::default,
                    |_, _| false,
                    visit,
                )
                .unwrap();

            // The first chunk is read before the size of the values is known.
            let expected = wanted.len()..wanted.len() + CHUNK * step;
            let blocks = counters.metric(PerfMetric::BlockReadCount) as usize;
            assert!(
                expected.contains(&blocks),
                "{blocks} blocks with step {step}"
            );
        }
    }

    #[test]
    fn only_slow_lookups_get_helpers() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let key = |revision: u32| Wanted(u128::from(revision) << 64).key();
        let mut batch = Batch::default();
        (0..20_000).for_each(|n| batch.put(Family::History, key(n), n.to_string()));
        engine.write(batch, Durability::Synced).unwrap();
        let helpers = |step: usize, has_waited: fn(Cost, Duration) -> bool| {
            let revisions: Vec<u32> = (0..20_000).rev().step_by(step).collect();
            let keys: Vec<Key> = revisions.iter().copied().map(key).collect();
            let mut values = vec![Vec::new(); keys.len()];
            let mut visit = |position: usize, value: &[u8]| {
                values[position].extend_from_slice(value);
                usize::MAX
            };
            let started = engine.visit_with_helpers(
                Family::History,
                &keys,
                &ReadOptions::default,
                has_waited,
                &mut visit,
            );
            assert!(
                values
                    .iter()
                    .zip(revisions)
                    .all(|(value, n)| value == n.to_string().as_bytes()),
                "step {step}"
            );
            assert_eq!(engine.helpers.0.load(Relaxed), 0);
            started.unwrap()
        };
        // The first step uses an iterator, and the second one uses lookups.
        for step in [20, 40] {
            assert!(helpers(step, |_, _| true) > 0);
            assert_eq!(helpers(step, |_, _| false), 0);
        }
        assert_eq!(helpers(2, |_, _| true), 0, "adjacent keys need no lookups");
        let _others: Vec<_> = std::iter::from_fn(|| engine.helpers.try_add()).collect();
        let keys: Vec<Key> = (0..20_000).step_by(40).map(key).collect();
        let visit = &mut |_, _: &[u8]| usize::MAX;
        let started = engine.visit_with_helpers(
            Family::History,
            &keys,
            &ReadOptions::default,
            |_, _| true,
            visit,
        );
        assert_eq!(started.unwrap(), 0, "all reads share one limit");
    }
}
