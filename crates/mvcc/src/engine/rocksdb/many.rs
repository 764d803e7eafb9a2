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
type HistoryKey = [u8; 12];

/// Number of keys that a thread takes at a time.
const CHUNK: usize = 16;

/// Maximum [distance](WantedKey::distance) between keys at which an iterator is faster than lookups, if values are
/// small.
const MAX_DISTANCE: u64 = 32;

/// Maximum number of entries that an iterator skips instead of seeking.
const MAX_STEPS: u64 = 8;

/// Maximum number of keys for which lookups fill the cache of blocks. More would evict everything else, and then each other.
const MAX_CACHED_KEYS: usize = 1024;

/// A lookup that takes this long probably waited for the disk. A lookup in the page cache takes about 8 us.
const SLOW_LOOKUP: Duration = Duration::from_micros(30);

/// Number of bytes that may take as long as one more lookup.
const BYTES_PER_LOOKUP: usize = 16 << 10;

/// Maximum size in bytes of a chunk for which helper threads are started. Larger values keep the disk busy anyway, and
/// each thread holds a chunk in memory.
const MAX_HELPED_BYTES: usize = 1 << 20;

/// Maximum number of helping threads, for all reads of an engine.
const MAX_HELPERS: usize = 31;

/// Number of helpers that are started after each slow chunk.
const NEW_HELPERS: usize = 4;

/// Counts the threads that help with the reads of an engine.
#[derive(Default)]
pub(super) struct Helpers(AtomicUsize);

/// A permit to run one helper thread; released when dropped.
struct Helper<'a>(&'a Helpers);

impl Helpers {
    fn try_add(&self) -> Option<Helper<'_>> {
        // If the limit is reached, dropping the permit undoes the increment.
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

    match bytes {
        Some(bytes) => READ_BYTES.replace(bytes) != bytes,
        None => true,
    }
}

/// Returns whether reading a chunk has waited for the disk, given the time that it took.
pub(super) fn has_waited(Cost { lookups, bytes }: Cost, took: Duration) -> bool {
    took >= SLOW_LOOKUP * (lookups + bytes / BYTES_PER_LOOKUP) as u32 && has_used_disk()
}

/// A key (high 12 bytes) and its position in the request (low 4 bytes). Integers sort much faster than byte strings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WantedKey(u128);

impl WantedKey {
    fn new(key: &HistoryKey, position: u32) -> WantedKey {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(key);
        WantedKey(u128::from_be_bytes(bytes) | u128::from(position))
    }

    /// Returns the iterator's current key, with position 0.
    fn from_iterator(iterator: &DBRawIterator<'_>) -> Option<WantedKey> {
        let key = iterator.key()?.try_into().ok()?;
        Some(WantedKey::new(key, 0))
    }

    fn revision(self) -> u64 {
        (self.0 >> 64) as u64
    }

    fn sub(self) -> u64 {
        u64::from((self.0 >> 32) as u32)
    }

    fn key(self) -> HistoryKey {
        let [key @ .., _, _, _, _] = self.0.to_be_bytes();
        key
    }

    fn position(self) -> usize {
        self.0 as u32 as usize
    }

    /// Estimates how many entries lie between this key and a later one, from their revisions and sub-revisions.
    fn distance(self, later: WantedKey) -> u64 {
        match later.revision() - self.revision() {
            0 => later.sub() - self.sub(),
            revisions => revisions.saturating_add(later.sub()),
        }
    }
}

/// A read of many keys.
struct MultiRead<'a> {
    engine: &'a RocksDbEngine,
    family: &'a ColumnFamily,
    options: &'a (dyn Fn() -> ReadOptions + Sync),
    fills_cache: bool,
    has_waited: fn(Cost, Duration) -> bool,
    /// Number of keys at the start of the request that are still wanted.
    wanted: AtomicUsize,
    /// Keys that no thread has taken yet. No two locks are held at the same time.
    chunks: Mutex<Chunks<'a, WantedKey>>,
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
    /// Implements [`Read::visit_many`](super::super::Read::visit_many). Starts helper threads whenever `has_waited`
    /// says that a chunk of keys waited for the disk, and returns how many were started.
    pub(super) fn visit_with_helpers(
        &self,
        family: Family,
        keys: &[HistoryKey],
        options: &(dyn Fn() -> ReadOptions + Sync),
        has_waited: fn(Cost, Duration) -> bool,
        visit: &mut VisitValue<'_>,
    ) -> Result<usize, EngineError> {
        let mut sorted: Vec<WantedKey> = keys
            .iter()
            .zip(0..u32::MAX)
            .map(|(key, position)| WantedKey::new(key, position))
            .collect();
        sorted.sort_unstable();

        let read = MultiRead {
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
            read.read_chunks(&mut |is_slow| {
                if is_slow {
                    started += read.start_helpers(scope);
                }
                // Unlike a helper, the calling thread continues until no chunk is left.
                true
            });
        });

        match read.error.into_inner() {
            Some(error) => Err(self.read_error(error)),
            None => Ok(started),
        }
    }
}

impl<'a> MultiRead<'a> {
    /// Starts more helper threads if possible, and returns their number. A helper exits after the first chunk that
    /// didn't wait for the disk, so that it doesn't take a processor from other work.
    fn start_helpers<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> usize {
        let needed = self.chunks.lock().len().saturating_sub(1);

        let mut started = 0;
        while started < needed.min(NEW_HELPERS) && self.try_start_helper(scope) {
            started += 1;
        }
        started
    }

    fn try_start_helper<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> bool {
        let Some(helper) = self.engine.helpers.try_add() else {
            return false;
        };

        let builder = thread::Builder::new().name("stentor-read".to_owned());
        let spawned = builder.spawn_scoped(scope, move || {
            self.read_chunks(&mut |is_slow| is_slow);
            drop(helper);
        });
        spawned.is_ok()
    }

    /// Reads chunks until none is left or `should_continue` returns false. `should_continue` is told whether the last
    /// chunk waited for the disk.
    fn read_chunks(&self, should_continue: &mut dyn FnMut(bool) -> bool) {
        let mut options = (self.options)();
        options.fill_cache(self.fills_cache);
        let mut iterator = None;
        let mut max_distance = MAX_STEPS;

        while let Some(chunk) = self.next_chunk() {
            let begun = Instant::now();
            // An iterator is faster than lookups if at least half of the keys are close to their neighbour.
            let close_pairs = chunk
                .windows(2)
                .filter(|pair| pair[0].distance(pair[1]) <= max_distance)
                .count();
            let read = if close_pairs >= CHUNK / 2 {
                let iterator = iterator.get_or_insert_with(|| self.new_iterator());
                self.iterate(chunk, max_distance.min(MAX_STEPS), iterator)
            } else {
                self.look_up(chunk, &options)
            };
            let cost = match read {
                Ok(cost) => cost,
                Err(error) => return self.fail(error),
            };

            // The next values probably have the same size, which tells how many of them share a block.
            let values_per_block = BLOCK_BYTES * chunk.len() / cost.bytes.max(1);
            max_distance = (values_per_block as u64).clamp(1, MAX_DISTANCE);
            // Caching a block costs a copy, which only the other values in it could repay. The store has a cache of its
            // own for values that are read repeatedly.
            options.fill_cache(self.fills_cache && values_per_block > 1);

            // An iterator that hardly seeks reads ahead, which other threads would only disturb.
            let is_slow = cost.lookups >= CHUNK / 2
                && cost.bytes <= MAX_HELPED_BYTES
                && (self.has_waited)(cost, begun.elapsed());
            if !should_continue(is_slow) {
                return;
            }
        }
    }

    fn new_iterator(&self) -> DBRawIterator<'a> {
        let mut options = (self.options)();
        options.fill_cache(false);
        self.engine.db.raw_iterator_cf_opt(self.family, options)
    }

    fn next_chunk(&self) -> Option<&'a [WantedKey]> {
        let chunk = self.chunks.lock().next()?;
        let is_any_wanted = self.wanted.load(Relaxed) > 0;
        is_any_wanted.then_some(chunk)
    }

    fn fail(&self, error: ::rocksdb::Error) {
        self.wanted.store(0, Relaxed);
        self.error.lock().get_or_insert(error);
    }

    fn is_wanted(&self, wanted: WantedKey) -> bool {
        wanted.position() < self.wanted.load(Relaxed)
    }

    /// Passes a value to the visitor, which may reduce the number of wanted keys.
    fn deliver(&self, wanted: WantedKey, value: &[u8]) {
        let mut visit = self.visit.lock();
        if self.is_wanted(wanted) {
            let still_wanted = visit(wanted.position(), value);
            if still_wanted < self.wanted.load(Relaxed) {
                self.wanted.fetch_min(still_wanted, Relaxed);
            }
        }
    }

    fn look_up(
        &self,
        chunk: &[WantedKey],
        options: &ReadOptions,
    ) -> Result<Cost, ::rocksdb::Error> {
        let chunk: Vec<(WantedKey, HistoryKey)> = chunk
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
                self.deliver(*wanted, &value);
            }
        }
        Ok(cost)
    }

    /// Reads a chunk with an iterator that is new, or has only read earlier keys. Steps forward to a key that is at
    /// most `max_steps` entries away, and seeks to any other.
    fn iterate(
        &self,
        chunk: &[WantedKey],
        max_steps: u64,
        iterator: &mut DBRawIterator<'_>,
    ) -> Result<Cost, ::rocksdb::Error> {
        let mut cost = Cost::default();
        let mut current = WantedKey::from_iterator(iterator);
        for &wanted in chunk.iter().filter(|wanted| self.is_wanted(**wanted)) {
            let key = wanted.key();
            // Clear the key's position in the request, so that it compares with `current`, whose position is always 0.
            let target = WantedKey::new(&key, 0);

            // The distance is only an estimate. It is capped, so a `max_steps` above the cap tries steps to any key.
            let mut steps = 0;
            while let Some(reached) = current
                && reached < target
                && steps + reached.distance(target).min(MAX_DISTANCE) <= max_steps
            {
                iterator.next();
                current = WantedKey::from_iterator(iterator);
                steps += 1;
            }

            if current.is_none_or(|reached| reached < target) {
                // Check for an error of `next` first, because seeking would clear it.
                iterator.status()?;
                iterator.seek(key);
                iterator.status()?;
                current = WantedKey::from_iterator(iterator);
                cost.lookups += 1;
            }

            if current == Some(target)
                && let Some(value) = iterator.value()
            {
                cost.bytes += value.len();
                self.deliver(wanted, value);
            }
        }
        Ok(cost)
    }
}

#[cfg(test)]
mod tests {
    use ::rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    use super::super::super::{Batch, Durability, Engine, WANT_ALL_KEYS};
    use super::super::Options;
    use super::*;

    #[test]
    fn large_values_are_read_without_their_neighbours() {
        const VALUE_BYTES: usize = 3_000;

        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let keys: Vec<HistoryKey> = (0..1_600)
            .map(|revision| WantedKey(revision << 64).key())
            .collect();
        let mut batch = Batch::default();
        for key in &keys {
            batch.put(Family::History, key, [0; VALUE_BYTES]);
        }
        engine.write(batch, Durability::Synced).unwrap();

        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        for step in [1, 4] {
            let wanted: Vec<HistoryKey> = keys.iter().copied().step_by(step).collect();
            counters.reset();
            let visit = &mut |_, _: &[u8]| WANT_ALL_KEYS;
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
        let key = |revision: u32| WantedKey(u128::from(revision) << 64).key();
        let mut batch = Batch::default();
        (0..20_000).for_each(|n| batch.put(Family::History, key(n), n.to_string()));
        engine.write(batch, Durability::Synced).unwrap();

        let helpers = |step: usize, has_waited: fn(Cost, Duration) -> bool| {
            let revisions: Vec<u32> = (0..20_000).rev().step_by(step).collect();
            let keys: Vec<HistoryKey> = revisions.iter().copied().map(key).collect();
            let mut values = vec![Vec::new(); keys.len()];
            let mut visit = |position: usize, value: &[u8]| {
                values[position].extend_from_slice(value);
                WANT_ALL_KEYS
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
        let keys: Vec<HistoryKey> = (0..20_000).step_by(40).map(key).collect();
        let visit = &mut |_, _: &[u8]| WANT_ALL_KEYS;
        let started = engine.visit_with_helpers(
            Family::History,
            &keys,
            &ReadOptions::default,
            |_, _| true,
            visit,
        );
        assert_eq!(started.unwrap(), 0, "all reads share one limit");
    }

    #[test]
    fn slow_lookups_in_memory_do_not_count_as_waiting_for_the_disk() {
        let waited = |took| {
            has_waited(
                Cost {
                    lookups: 1,
                    bytes: 0,
                },
                took,
            )
        };
        assert!(!waited(Duration::ZERO));

        // The first calls may have to load their own code from the disk.
        let always_waits = (0..100).all(|_| waited(SLOW_LOOKUP));
        let system_tells = fs::read("/proc/thread-self/io").is_ok();
        assert_eq!(always_waits, !system_tells);
    }
}
