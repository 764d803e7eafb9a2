//! The durable engine, based on RocksDB.

mod directory;
mod errors;
mod load;
mod log;
mod manifest;
mod many;
mod options;
mod read;
pub(crate) mod remains;
mod small;
mod torn;
mod trash;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use ::rocksdb::properties::{
    AGGREGATED_TABLE_PROPERTIES, BACKGROUND_ERRORS, BLOCK_CACHE_USAGE, CUR_SIZE_ALL_MEM_TABLES,
    ESTIMATE_LIVE_DATA_SIZE, ESTIMATE_TABLE_READERS_MEM, SIZE_ALL_MEM_TABLES,
};
use ::rocksdb::{
    ColumnFamily, CompactOptions, DB, DBRecoveryMode, FlushOptions, LiveFile, ReadOptions,
    ReadTier, WriteBatch, WriteOptions,
};
use bytes::Bytes;

use super::failure::WriteFailure;
use super::{
    Batch, BatchOp, Blob, BlobWriter, DamageSignal, Durability, Engine, EngineEntry, EngineError,
    Family, Read, Sizes,
};
pub(crate) use directory::blob;
pub use directory::check_format;
use directory::{DatabaseDirectory, IfMissing};
pub use errors::stays_unreadable;
use errors::{engine_error, io_error, is_no_space, is_stall};
use log::BackgroundError;
use many::Helpers;
pub use options::Options;
use options::family_name;
use trash::Trash;

/// Maximum pause between the attempts of a stalled write.
const LONGEST_PAUSE: Duration = Duration::from_millis(16);

/// The durable engine, based on RocksDB.
///
/// Concurrent writes share a sync. Dropping the engine flushes its memory to tables. If the process ends without that,
/// writes survive as specified by [`Durability`].
///
/// ```
/// use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
/// use stentor_mvcc::engine::{Batch, Durability, Engine, Family, Read};
///
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path();
/// let engine = RocksDbEngine::open(path, &Options::default())?;
/// let mut batch = Batch::default();
/// batch.put(Family::Meta, "a", "1");
/// engine.write(batch, Durability::Synced)?;
/// assert_eq!(engine.get(Family::Meta, b"a")?.as_deref(), Some(&b"1"[..]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct RocksDbEngine {
    db: DB,
    /// True if RocksDB's write-ahead log is enabled.
    has_wal: bool,
    /// Options for single reads.
    reads: ReadOptions,
    helpers: Helpers,
    synced: WriteOptions,
    buffered: WriteOptions,
    /// Number of completed buffered writes, and how many of them were synced.
    written: AtomicU64,
    persisted: AtomicU64,
    failed: WriteFailure,
    background: Arc<BackgroundError>,
    trash: Trash,
    /// Declared last, so that the directory stays locked until the database is closed.
    directory: DatabaseDirectory,
}

impl RocksDbEngine {
    /// Opens or creates a data directory. Makes all data in it durable. A directory that shows any trace of an earlier
    /// database never gets a new one, and nothing is deleted from one that is damaged.
    ///
    /// # Errors
    /// Returns [`EngineError::Locked`] if the directory is already open, in this or another process, and
    /// [`EngineError::TooNew`] or [`EngineError::Corrupt`] if it can't be read. Tables are read only when they are
    /// needed: [`verify`](crate::verify) finds damage in all of them.
    pub fn open(path: impl AsRef<Path>, options: &Options) -> Result<RocksDbEngine, EngineError> {
        RocksDbEngine::open_with(
            path.as_ref(),
            options,
            options.database(),
            IfMissing::Create,
        )
    }

    /// Like [`RocksDbEngine::open`], for a directory that is known to have held a database.
    ///
    /// # Errors
    /// Also returns [`EngineError::Corrupt`] if the directory is missing or empty.
    pub fn open_existing(
        path: impl AsRef<Path>,
        options: &Options,
    ) -> Result<RocksDbEngine, EngineError> {
        RocksDbEngine::open_with(path.as_ref(), options, options.database(), IfMissing::Fail)
    }

    fn open_with(
        path: &Path,
        options: &Options,
        mut database: ::rocksdb::Options,
        if_missing: IfMissing,
    ) -> Result<RocksDbEngine, EngineError> {
        let directory = DatabaseDirectory::open(path, options.write_ahead_log, if_missing)?;
        database.create_if_missing(directory.is_new);
        database.create_missing_column_families(directory.is_new);

        let failed = WriteFailure::default();
        let background = BackgroundError::new(failed.clone());
        let trash = Trash::start(directory.path(), options.trash_descriptors().into())
            .map_err(io_error("start a thread for", directory.path()))?;
        database.set_info_logger(
            background.logger(trash.intake().clone(), directory.manifest_failures.clone()),
        );

        let engine = RocksDbEngine {
            db: open_or_recover(directory.path(), options, &mut database)?,
            has_wal: options.write_ahead_log,
            reads: ReadOptions::default(),
            helpers: Helpers::default(),
            synced: options.writes(Durability::Synced),
            buffered: options.writes(Durability::Buffered),
            written: AtomicU64::new(0),
            persisted: AtomicU64::new(0),
            failed,
            background,
            trash,
            directory,
        };

        engine.directory.opened()?;
        engine.check_tables()?;
        Ok(engine)
    }

    /// Checks that every table exists and has its size. RocksDB opens most of them only when it needs them.
    fn check_tables(&self) -> Result<(), EngineError> {
        for table in self.tables()? {
            let Some(damage) = find_table_damage(self.directory.path(), &table)? else {
                continue;
            };

            // A compaction may have deleted the table since it was listed. Only a table that is still live is damaged.
            if self.tables()?.iter().any(|live| live.name == table.name) {
                return Err(EngineError::Corrupt(damage));
            }
        }
        Ok(())
    }

    fn tables(&self) -> Result<Vec<LiveFile>, EngineError> {
        self.db.live_files().map_err(engine_error)
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily, EngineError> {
        let name = family_name(family);
        self.db
            .cf_handle(name)
            .ok_or_else(|| EngineError::Corrupt(format!("the family {name} is missing")))
    }

    /// Runs a write, unless an earlier write failed. After a permanent failure of `run`, all later writes are refused.
    fn run_write<T>(&self, run: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
        self.failed.check()?;

        let result = run();
        if let Err(error) = &result
            && !self.is_transient(error)
        {
            self.fail(error);
        }
        result
    }

    /// Returns true if RocksDB recovers from this error by itself. With a write-ahead log, the effect of a failed write
    /// is unknown.
    fn is_transient(&self, error: &EngineError) -> bool {
        !self.has_wal && matches!(error, EngineError::Full(cause) if is_no_space(cause))
    }

    fn fail(&self, error: &EngineError) {
        if self.failed.set(error) {
            let directory = self.directory.path().display();
            tracing::error!(%error, %directory, "the store is read-only from now on, because of an error");
        }
    }

    /// Converts a read error. Corruption also stops writes, so that nothing is built on corrupt data.
    fn read_error(&self, error: ::rocksdb::Error) -> EngineError {
        if let Err(known @ EngineError::Corrupt(_)) = self.failed.check() {
            // Skip the conversion, which may spend a second on checking whether a file stays unreadable.
            return known;
        }

        let error = engine_error(error);
        self.fail_if_corrupt(&error);
        error
    }

    fn fail_if_corrupt(&self, error: &EngineError) {
        if matches!(error, EngineError::Corrupt(_)) {
            self.fail(error);
        }
    }

    /// Runs an operation that makes all earlier buffered writes durable.
    fn run_sync(&self, run: impl FnOnce() -> Result<(), EngineError>) -> Result<(), EngineError> {
        // Count first: a write that ends during the operation may not be covered by it.
        let written = self.written.load(Ordering::SeqCst);
        run()?;
        self.persisted.fetch_max(written, Ordering::SeqCst);
        Ok(())
    }

    /// Writes all memtables to tables.
    fn flush_tables(&self) -> Result<(), EngineError> {
        let families = [self.family(Family::History)?, self.family(Family::Meta)?];
        self.run_sync(|| {
            self.db
                .flush_cfs_opt(&families, &FlushOptions::default())
                .map_err(engine_error)
        })?;
        self.directory.mark_manifest_end();
        self.check_background()
    }

    fn sync_all(&self) -> Result<(), EngineError> {
        if self.persisted.load(Ordering::SeqCst) >= self.written.load(Ordering::SeqCst) {
            return Ok(());
        }

        if self.has_wal {
            self.run_sync(|| self.db.flush_wal(true).map_err(engine_error))
        } else {
            self.flush_tables()
        }
    }

    /// Fails after errors of RocksDB's background work, such as a table that could not be written. RocksDB itself
    /// fails later writes only after some of them.
    fn check_background(&self) -> Result<(), EngineError> {
        let errors = self.db.property_int_value(BACKGROUND_ERRORS);
        if errors.map_err(engine_error)?.unwrap_or(0) == 0 {
            return Ok(());
        }

        match self.background.get() {
            error if self.is_transient(&error) => Ok(()),
            error => Err(error),
        }
    }

    /// Returns the sum of a property over both families.
    fn sum_property(&self, name: &::rocksdb::properties::PropName) -> Result<u64, EngineError> {
        let mut sum = 0;
        for family in [Family::History, Family::Meta] {
            let value = self.db.property_int_value_cf(self.family(family)?, name);
            sum += value.map_err(engine_error)?.unwrap_or(0);
        }
        Ok(sum)
    }

    /// Writes a batch. Waits while memtables fill up faster than they are written to tables.
    fn put_batch(&self, batch: &Batch, options: &WriteOptions) -> Result<(), EngineError> {
        let mut pause = Duration::from_millis(1);
        loop {
            self.check_background()?;
            match self.db.write_opt(self.encode(batch)?, options) {
                Err(error) if is_stall(&error) => match self.background.full() {
                    // The stall lasts until there is disk space.
                    Some(full) => return Err(full),
                    None => std::thread::sleep(pause),
                },
                result => return result.map_err(engine_error),
            }
            pause = (2 * pause).min(LONGEST_PAUSE);
        }
    }

    fn encode(&self, batch: &Batch) -> Result<WriteBatch, EngineError> {
        let history = self.family(Family::History)?;
        let meta = self.family(Family::Meta)?;

        // Lengths and tags take up to a dozen bytes per entry.
        let mut writes =
            WriteBatch::with_capacity_bytes(16 + batch.bytes() + 12 * batch.ops().len());
        for op in batch.ops() {
            match op {
                BatchOp::Put(Family::History, key, value) => writes.put_cf(history, key, value),
                BatchOp::Put(Family::Meta, key, value) => writes.put_cf(meta, key, value),
                BatchOp::Delete(Family::History, key) => writes.delete_cf(history, key),
                BatchOp::Delete(Family::Meta, key) => writes.delete_cf(meta, key),
            }
        }
        Ok(writes)
    }
}

/// Describes the damage if a table is missing from `directory`, or has the wrong size.
fn find_table_damage(directory: &Path, table: &LiveFile) -> Result<Option<String>, EngineError> {
    let path = directory.join(table.name.trim_start_matches('/'));
    let problem = match fs::metadata(&path) {
        Ok(file) if file.len() == table.size as u64 => return Ok(None),
        Ok(file) => format!("has {} bytes instead of {}", file.len(), table.size),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
        Err(error) => return Err(io_error("find", &path)(error)),
    };
    Ok(Some(format!("the table {} {problem}", path.display())))
}

/// Opens the database. If a power failure has [torn] the end of its log, drops that end.
fn open_or_recover(
    path: &Path,
    options: &Options,
    database: &mut ::rocksdb::Options,
) -> Result<DB, EngineError> {
    match open_database(path, options, database) {
        Err(EngineError::Corrupt(error)) if torn::is_torn(path)? => {
            tracing::warn!(
                error,
                "dropped an incomplete write at the end of the log, which was not synced before a crash"
            );
            database.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
            open_database(path, options, database)
        }
        result => result,
    }
}

fn open_database(
    path: &Path,
    options: &Options,
    database: &::rocksdb::Options,
) -> Result<DB, EngineError> {
    let families = options.families().map_err(engine_error)?;
    DB::open_cf_descriptors(database, path, families).map_err(engine_error)
}

impl Engine for RocksDbEngine {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.run_write(|| {
            if self.has_wal && durability == Durability::Synced && !batch.is_empty() {
                return self.run_sync(|| self.put_batch(&batch, &self.synced));
            }

            if !batch.is_empty() {
                self.put_batch(&batch, &self.buffered)?;
                self.written.fetch_add(1, Ordering::SeqCst);
            }
            match durability {
                Durability::Synced => self.sync_all(),
                Durability::Buffered => Ok(()),
            }
        })
    }

    fn load_history(
        &self,
        entries: &mut dyn Iterator<Item = EngineEntry>,
    ) -> Result<(), EngineError> {
        self.run_write(|| self.load_tables(entries, load::TABLE_BYTES))
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.run_write(|| self.sync_all())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.run_write(|| {
            self.flush_tables()?;
            self.merge_small_tables()
        })
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if self.has_wal {
            // RocksDB doesn't expose how much of its log is synced, so read the value and then make it durable.
            let value = self.get(family, key)?;
            self.sync()?;
            return Ok(value);
        }

        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let value = self.get_with(family, key, &options)?;
        // A background flush may have persisted this value. The caller relies on it from now on, so a manifest that
        // loses that flush must be detected.
        self.directory.mark_manifest_end();
        Ok(value)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(read::RocksDbView::new(self))
    }

    fn reclaim(&self, family: Family, to: Option<&[u8]>) -> Result<(), EngineError> {
        self.run_write(|| {
            self.flush_tables()?;

            let mut options = CompactOptions::default();
            // Allow other compactions and writes at the same time.
            options.set_exclusive_manual_compaction(false);
            let family = self.family(family)?;
            crate::ProgressLog::while_running("rewriting files to free their space", &|| {
                self.db
                    .compact_range_cf_opt(family, None::<&[u8]>, to, &options);
            });

            // RocksDB's compaction call reports no errors itself.
            self.check_background()
        })
    }

    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError> {
        self.directory.save_blob(name, write, self.trash.intake())
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError> {
        let file = self.directory.load_blob(name)?;
        Ok(file.map(|file| Box::new(file) as Box<dyn Blob>))
    }

    fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        self.directory.blob_names()
    }

    fn remove_blob(&self, name: &str) -> Result<(), EngineError> {
        self.directory.remove_blob(name, self.trash.intake())
    }

    fn damage(&self) -> &DamageSignal {
        &self.failed.damage
    }

    fn check_files(&self) -> Result<(), EngineError> {
        let checked = self
            .directory
            .check_manifest()
            .and_then(|()| self.check_tables());
        checked.inspect_err(|error| self.fail_if_corrupt(error))
    }

    fn interrupt(&self) {
        self.db.cancel_all_background_work(false);
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        // Data in memory counts only without a write-ahead log; otherwise it is in the log file as well.
        let unflushed = self.sum_property(SIZE_ALL_MEM_TABLES)?;
        let total = self.directory.size()? + if self.has_wal { 0 } else { unflushed };

        // Both families report the cache that they share.
        let memory = unflushed
            + self.sum_property(BLOCK_CACHE_USAGE)? / 2
            + self.sum_property(ESTIMATE_TABLE_READERS_MEM)?;
        let live = self.sum_property(ESTIMATE_LIVE_DATA_SIZE)?
            + self.sum_property(CUR_SIZE_ALL_MEM_TABLES)?;
        Ok(Sizes {
            total,
            live: live.min(total),
            memory,
        })
    }

    fn uncompressed_history_bytes(&self) -> Result<u64, EngineError> {
        let history = self.family(Family::History)?;
        // Read the memtables first. In the other order, data that is flushed meanwhile would be missed.
        let unflushed = self
            .db
            .property_int_value_cf(history, CUR_SIZE_ALL_MEM_TABLES)
            .map_err(engine_error)?;
        let tables = self
            .db
            .property_value_cf(history, AGGREGATED_TABLE_PROPERTIES)
            .map_err(engine_error)?;

        match tables.as_deref().and_then(raw_value_bytes) {
            Some(bytes) => Ok(bytes + unflushed.unwrap_or(0)),
            None => Err(EngineError::Io(
                "can't read the properties of the tables".to_owned(),
            )),
        }
    }
}

/// Finds the size of all values in RocksDB's list of table properties.
fn raw_value_bytes(properties: &str) -> Option<u64> {
    let mut properties = properties.split("; ");
    let bytes = properties.find_map(|property| property.strip_prefix("raw value size="))?;
    bytes.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use ::rocksdb::statistics::Ticker;

    use super::*;

    #[test]
    fn lookups_skip_tables_of_other_deletions() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::replayed();
        let mut database = options.database();
        database.enable_statistics();
        let engine = RocksDbEngine::open_with(
            directory.path(),
            &options,
            database.clone(),
            IfMissing::Create,
        )
        .unwrap();

        let mut puts = Batch::default();
        let mut deletions = Batch::default();
        for key in ["a", "b", "c"] {
            puts.put(Family::History, key, "value");
        }
        for key in ["a", "c"] {
            deletions.delete(Family::History, key);
        }
        engine.write(puts, Durability::Synced).unwrap();
        engine.write(deletions, Durability::Synced).unwrap();

        assert!(engine.get(Family::History, b"b").unwrap().is_some());
        assert_eq!(database.get_ticker_count(Ticker::BloomFilterUseful), 1);
    }

    #[test]
    fn concurrent_writes_share_syncs() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::default();
        let mut database = options.database();
        database.enable_statistics();
        let engine = RocksDbEngine::open_with(
            directory.path(),
            &options,
            database.clone(),
            IfMissing::Create,
        )
        .unwrap();
        let write = |thread: u64, n: u64| {
            let mut batch = Batch::default();
            batch.put(Family::History, format!("{thread}/{n}"), "value");
            engine.write(batch, Durability::Synced).unwrap();
        };
        let syncs = || database.get_ticker_count(Ticker::WalFileSynced);

        let before = syncs();
        (0..50).for_each(|n| write(0, n));
        assert_eq!(
            syncs() - before,
            50,
            "each write of a single thread has a sync of its own"
        );

        // While a large batch is written, other writes queue up and are then committed together. This depends on
        // scheduling, so repeat with growing batches until it happens.
        for round in 0..200u64 {
            let before = syncs();
            let start = Barrier::new(9);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let mut batch = Batch::default();
                    for n in 0..16 << round.min(5) {
                        batch.put(Family::History, format!("large/{n}"), vec![b'v'; 64 << 10]);
                    }
                    start.wait();
                    engine.write(batch, Durability::Synced).unwrap();
                });
                for thread in 1..9 {
                    let start = &start;
                    let write = &write;
                    scope.spawn(move || {
                        start.wait();
                        write(thread, round);
                    });
                }
            });
            let syncs = syncs() - before;
            if syncs <= 5 {
                return;
            }
        }
        panic!("9 writes of 9 threads always take more than 5 syncs");
    }
}
