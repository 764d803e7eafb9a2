//! Settings of RocksDB, with the reasons for their values.

use std::thread;

use ::rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, Error,
    Options as DbOptions, WriteOptions,
};

use crate::engine::{Durability, Family};

/// Maximum number of overlapping tables. Each one makes reads slower.
const L0_STOP: i32 = 36;

/// Maximum number of threads that merge tables. Each takes a few MiB and a file descriptor, and four can write about as
/// fast as an SSD. A guess.
const MAX_MERGING_THREADS: u8 = 4;

/// Size in bytes of the blocks of a table. A lookup decompresses a whole block, and that is its largest cost. Larger
/// blocks compress better and scan faster, so this is just small enough to give a value of 3 kB, such as a pod of
/// Kubernetes, a block of its own.
pub(super) const BLOCK_BYTES: usize = 6_000;

/// Settings of the engine. Start from the defaults or from [`replayed`](Self::replayed), and change the fields that you
/// need.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Use RocksDB's write-ahead log. Required unless writes can be replayed from elsewhere: without it, buffered
    /// writes are lost unless the engine is closed properly, and every synced write creates a table. Default: true.
    pub write_ahead_log: bool,
    /// Size of the block cache in bytes, shared by all reads except scans. Default: 64 MiB.
    pub block_cache_bytes: usize,
    /// Size in bytes at which new history is written from memory to a table. Up to three times as much can be in
    /// memory, and about as much has to be recovered after a crash. Default: 32 MiB.
    pub memtable_bytes: usize,
    /// Maximum number of open tables. Each takes a file descriptor. Default: 512.
    pub max_open_tables: u16,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            write_ahead_log: true,
            block_cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            max_open_tables: 512,
        }
    }
}

impl Options {
    /// Settings for a store with an external log: disables RocksDB's own.
    pub fn replayed() -> Options {
        Options {
            write_ahead_log: false,
            ..Options::default()
        }
    }

    /// Returns the share of `max_open_tables` that is reserved for deleting files. It is capped, since each of these
    /// files still takes disk space.
    pub(super) fn trash_descriptors(&self) -> u16 {
        (self.max_open_tables / 15).min(33)
    }

    /// Database-wide settings.
    pub(super) fn database(&self) -> DbOptions {
        let mut options = DbOptions::default();
        options.set_paranoid_checks(true);
        // RocksDB reserves one job for flushing. It can also divide a single large merge among the others.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let merging_threads = merging_threads(cores);
        options.set_max_background_jobs(i32::from(merging_threads) + 1);
        options.set_max_subcompactions(merging_threads.into());
        let open_tables = (self.max_open_tables - self.trash_descriptors()).max(16);
        options.set_max_open_files(i32::from(open_tables));
        options.set_skip_stats_update_on_db_open(true);

        // Finishing a scan must not delete files in the reader's thread.
        options.set_avoid_unnecessary_blocking_io(true);
        // Writes tables to disk as they grow. A sync of the log would otherwise queue behind a whole table.
        options.set_bytes_per_sync(1 << 20);
        options.set_max_manifest_file_size(8 << 20);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);

        if self.write_ahead_log {
            // A log file is deleted only when both families are flushed. Without this limit, the family with few writes
            // would keep old log files alive.
            options.set_max_total_wal_size(3 * self.memtable_bytes as u64);
            options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
            options.set_track_and_verify_wals_in_manifest(true);
        } else {
            // Without a log, families must be flushed together to be consistent after a crash.
            options.set_atomic_flush(true);
        }
        options
    }

    /// Settings for writes of this durability.
    pub(super) fn writes(&self, durability: Durability) -> WriteOptions {
        let mut options = WriteOptions::default();
        options.set_sync(self.write_ahead_log && durability == Durability::Synced);
        options.disable_wal(!self.write_ahead_log);
        // RocksDB would wait forever if the operation it waits for failed. `put_batch` waits instead.
        options.set_no_slowdown(true);
        // History's keys are written in order: each goes next to the previous one in the memtable.
        options.set_memtable_insert_hint_per_batch(true);
        options
    }

    /// Families with their settings.
    pub(super) fn families(&self) -> Result<Vec<ColumnFamilyDescriptor>, Error> {
        let cache = Cache::new_lru_cache(self.block_cache_bytes);
        let mut tables = table_format();
        tables.set_block_cache(&cache);
        // Tables with deletions overlap all of history, so without filters a lookup would read a block of each one. The
        // last level gets none, since lookups that reach it almost always succeed.
        tables.set_bloom_filter(10.0, false);

        let mut meta = family_options(&tables, self.memtable_bytes / 4)?;
        // This family is small, so it is compacted as soon as half of a table's entries are deletions.
        meta.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);

        Ok(vec![
            ColumnFamilyDescriptor::new(
                family_name(Family::History),
                family_options(&tables, self.memtable_bytes)?,
            ),
            ColumnFamilyDescriptor::new(family_name(Family::Meta), meta),
            // RocksDB requires this family. It stays empty.
            ColumnFamilyDescriptor::new(
                ::rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
                family_options(&tables, 1 << 20)?,
            ),
        ])
    }
}

/// Returns the number of threads that merge tables. They leave half of the cores to requests.
fn merging_threads(cores: usize) -> u8 {
    (cores / 2).clamp(1, MAX_MERGING_THREADS.into()) as u8
}

/// Settings for tables of history that are written outside of the database.
pub(super) fn table_options() -> Result<DbOptions, Error> {
    // These tables are ingested into the last level, which needs no Bloom filters.
    family_options(&table_format(), 0)
}

pub(super) fn family_name(family: Family) -> &'static str {
    match family {
        Family::History => "history",
        Family::Meta => "meta",
    }
}

fn table_format() -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_size(BLOCK_BYTES);
    // The index of each open table is in memory. This shrinks it to a third, about 3 MB for each GB, and lookups are as
    // fast.
    tables.set_index_block_restart_interval(8);
    tables
}

fn family_options(tables: &BlockBasedOptions, memtable_bytes: usize) -> Result<DbOptions, Error> {
    let mut options = DbOptions::default();
    options.set_optimize_filters_for_hits(true);
    options.set_block_based_table_factory(tables);
    // Use the same compression at every level, so that tables can move down without being rewritten.
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(memtable_bytes.max(64 << 10));
    options.set_max_write_buffer_number(3);

    // Don't slow down writes before they have to stop; the engine waits itself.
    options.set_level_zero_slowdown_writes_trigger(L0_STOP);
    options.set_level_zero_stop_writes_trigger(L0_STOP);
    options.set_soft_pending_compaction_bytes_limit(0);

    // Deletions are scattered over all of history, so merging them into the last level rewrites that whole level. The
    // merge happens when the upper levels are full, where RocksDB counts a deletion as two values. With the default
    // multiplier of 10, they are full when a twentieth of the last level is garbage; with 3, about a quarter.
    options.set_max_bytes_for_level_multiplier(3.0);
    // There may be only one thread for compactions, and new tables pile up while it is busy.
    options.set_max_compaction_bytes(256 << 20);

    // End a block before an entry that doesn't fit, unless the block is almost empty. By default, RocksDB adds that
    // entry however large it is. The bindings have no setter for this option.
    options.get_options_from_string("block_based_table_factory={block_size_deviation=90}")
}
