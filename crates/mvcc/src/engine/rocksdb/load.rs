//! Writes sorted entries straight to tables, without memtables, flushes and compactions.

use std::path::Path;
use std::sync::mpsc;
use std::{fs, panic, thread};

use ::rocksdb::{IngestExternalFileOptions, SstFileWriter};

use super::RocksDbEngine;
use super::errors::{engine_error, io_error};
use super::options::table_options;
use crate::engine::{EngineEntry, EngineError, Family};
use crate::work;

/// Size in bytes of the entries in a table. Compactions write tables of this size too.
pub(super) const TABLE_BYTES: usize = 64 << 20;

/// The table that is being written. RocksDB ignores files with this name.
const NEXT_TABLE: &str = "STENTOR-TABLE.tmp";

/// Size in bytes of the entries that are passed to the writing thread together, so that it is seldom woken. A guess.
const HANDOVER_BYTES: usize = 512 << 10;

/// Number of such handovers that may wait for the writing thread. A guess.
const WAITING_HANDOVERS: usize = 4;

impl RocksDbEngine {
    /// Writes sorted entries to tables of about `table_bytes` each, and ingests the tables into history.
    ///
    /// Another thread compresses and writes the tables, while this one receives and verifies the next entries.
    pub(super) fn load_tables(
        &self,
        entries: &mut dyn Iterator<Item = EngineEntry>,
        table_bytes: usize,
    ) -> Result<(), EngineError> {
        thread::scope(|scope| {
            let (sender, receiver) = mpsc::sync_channel(WAITING_HANDOVERS);
            let writer = thread::Builder::new()
                .name("stentor-load".to_owned())
                .spawn_scoped(scope, move || {
                    self.write_tables(&mut receiver.into_iter().flatten(), table_bytes)
                })
                .map_err(io_error("start a thread for", self.directory.path()))?;

            loop {
                let handover = next_handover(entries);
                // The writer hangs up only after an error, which it returns below.
                if handover.is_empty() || sender.send(handover).is_err() {
                    break;
                }
            }
            drop(sender);

            writer
                .join()
                .unwrap_or_else(|panic| panic::resume_unwind(panic))
        })
    }

    fn write_tables(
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

/// Takes about [`HANDOVER_BYTES`] of the next entries. The result is empty at their end.
fn next_handover(entries: &mut dyn Iterator<Item = EngineEntry>) -> Vec<EngineEntry> {
    let mut handover = Vec::new();
    let mut bytes = 0;
    while bytes < HANDOVER_BYTES
        && let Some((key, value)) = entries.next()
    {
        bytes += size_of::<EngineEntry>() + key.len() + value.len();
        handover.push((key, value));
    }
    handover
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
        work::add_record(value.len());
        work::give_way();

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
