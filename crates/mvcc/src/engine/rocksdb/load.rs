//! Writes sorted entries straight to tables, without memtables, flushes and compactions.

use std::fs;
use std::path::Path;

use ::rocksdb::{IngestExternalFileOptions, SstFileWriter};

use super::RocksDbEngine;
use super::errors::engine_error;
use super::options::table_options;
use crate::engine::{EngineEntry, EngineError, Family};

/// Size in bytes of the entries in a table. Compactions write tables of this size too.
pub(super) const TABLE_BYTES: usize = 64 << 20;

/// The table that is being written. RocksDB ignores files with this name.
const NEXT_TABLE: &str = "STENTOR-TABLE.tmp";

impl RocksDbEngine {
    /// Writes sorted entries to tables of about `table_bytes` each, and ingests the tables into history.
    pub(super) fn load_tables(
        &self,
        entries: &mut dyn Iterator<Item = EngineEntry>,
        table_bytes: usize,
    ) -> Result<(), EngineError> {
        let path = self.directory.path().join(NEXT_TABLE);
        let mut ingestion = IngestExternalFileOptions::default();
        ingestion.set_move_files(true);
        let history = self.family(Family::History)?;

        while let Some(first) = entries.next() {
            // After a crash, the file may be a link to a table in use, so it must not be overwritten.
            let _ = fs::remove_file(&path);

            let written = write_table(&path, first, entries, table_bytes);
            let ingested = written.and_then(|()| {
                self.db
                    .ingest_external_file_cf_opts(history, &ingestion, vec![&path])
            });
            if let Err(error) = ingested.map_err(engine_error) {
                let _ = fs::remove_file(&path);
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Writes and syncs a table. RocksDB sends each megabyte to the disk at once, so that no backlog delays other syncs.
fn write_table(
    path: &Path,
    first: EngineEntry,
    rest: &mut dyn Iterator<Item = EngineEntry>,
    table_bytes: usize,
) -> Result<(), ::rocksdb::Error> {
    let options = table_options()?;
    let mut table = SstFileWriter::create(&options);
    table.open(path)?;

    let mut bytes = 0;
    for (key, value) in std::iter::once(first).chain(rest) {
        table.put(&key, &value)?;
        bytes += key.len() + value.len();
        if bytes >= table_bytes {
            break;
        }
    }
    table.finish()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::Read as _;
    use crate::engine::rocksdb::Options;

    #[test]
    fn loaded_history_needs_no_flush_and_no_compaction() {
        let directory = tempfile::tempdir().unwrap();
        let entry = |n: u32| {
            (
                Bytes::from(n.to_be_bytes().to_vec()),
                Bytes::from(vec![n as u8; 96]),
            )
        };
        let entries: Vec<EngineEntry> = (0..250).map(entry).collect();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        engine
            .load_tables(&mut entries.iter().cloned(), 10_000)
            .unwrap();

        let tables = engine.db.live_files().unwrap();
        assert!(
            tables.len() == 3 && tables.iter().all(|table| table.level > 0),
            "{tables:?}"
        );
        assert!(!directory.path().join(NEXT_TABLE).exists());
        drop(engine);

        let engine = RocksDbEngine::open_existing(directory.path(), &Options::replayed()).unwrap();
        let found: Vec<_> = engine
            .scan(Family::History, &[], None)
            .unwrap()
            .map(Result::unwrap)
            .collect();
        assert_eq!(found, entries);
    }
}
