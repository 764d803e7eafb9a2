//! Merges small tables of history. RocksDB merges only tables that overlap, and history is written in order. A mostly
//! idle store that is flushed after each write would therefore keep a file per write.

use ::rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::RocksDbEngine;
use super::options::family_name;
use crate::engine::{EngineError, Family};

/// Size in bytes below which a table is small. It limits how often a record is written again.
const SMALL_BYTES: usize = 1 << 20;

/// Number of small tables that are worth a merge.
const MERGED_TABLES: usize = 16;

impl RocksDbEngine {
    /// Merges the small tables that follow all large ones, so that no large one is rewritten.
    pub(super) fn merge_small_tables(&self) -> Result<(), EngineError> {
        let mut tables = self.tables()?;
        tables.retain(|table| table.column_family_name == family_name(Family::History));
        let Some((first, last)) = small_tail(&mut tables) else {
            return Ok(());
        };

        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // Otherwise the tables would only be moved to the last level.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(
            self.family(Family::History)?,
            Some(first),
            Some(last),
            &options,
        );

        self.directory.mark_manifest_end();
        self.check_background()
    }
}

/// Returns the first and the last key of the small tables at the end of history, if there are enough for a merge.
fn small_tail(tables: &mut [LiveFile]) -> Option<(&[u8], &[u8])> {
    tables.sort_by(|a, b| a.start_key.cmp(&b.start_key));

    let mut tail_start = 0;
    // Also exclude small tables that overlap an excluded table. A table of deletions can overlap both a large table and
    // later small ones, and would pull the large table into the merge.
    let mut excluded_until = None;
    let mut highest_key = None;
    for (number, table) in tables.iter().enumerate() {
        highest_key = highest_key.max(table.end_key.as_deref());
        if table.size >= SMALL_BYTES || table.start_key.as_deref() <= excluded_until {
            tail_start = number + 1;
            excluded_until = highest_key;
        }
    }

    let tail = tables.get(tail_start..)?;
    if tail.len() < MERGED_TABLES {
        return None;
    }
    tail.first()?.start_key.as_deref().zip(highest_key)
}

#[cfg(test)]
mod tests {
    use super::super::Options;
    use super::*;
    use crate::engine::{Batch, Durability, Engine as _, Read as _};

    #[test]
    fn many_flushes_leave_few_tables_and_rewrite_no_large_one() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let flush = |key: u8, value: Vec<u8>| {
            let mut batch = Batch::default();
            batch.put(Family::History, vec![key], value);
            engine
                .write(batch, Durability::Buffered)
                .and_then(|()| engine.flush())
                .unwrap();
            Vec::from_iter(
                engine
                    .db
                    .live_files()
                    .unwrap()
                    .into_iter()
                    .map(|table| table.name),
            )
        };

        let noise = (0..SMALL_BYTES as u64 / 4)
            .flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        let large = flush(0, noise.collect()).remove(0);

        for key in 1..50 {
            let tables = flush(key, vec![key]);
            assert!(
                tables.len() <= MERGED_TABLES && tables.contains(&large),
                "{large}: {tables:?}"
            );
        }
        assert_eq!(engine.scan(Family::History, &[], None).unwrap().count(), 50);
    }
}
