//! Reads what is left of a damaged database.
//!
//! RocksDB offers two ways to read it, and each misses something:
//!
//! - Opening it through the manifest reaches all intact blocks, but a damaged block also hides the entries that other
//!   tables have in its range.
//! - RocksDB's repair needs no manifest, but drops a whole table for one damaged block.
//!
//! So the manifest is tried first, and a repaired copy fills the gaps.

use std::ops::Range;
use std::path::Path;
use std::{fs, io, mem};

use ::rocksdb::{
    BlockBasedOptions, DB, DEFAULT_COLUMN_FAMILY_NAME, Direction, IteratorMode, LiveFile,
};

use super::errors::{engine_error, io_error};
use super::manifest::EndMarker;
use super::options::family_name;
use crate::engine::{Batch, Durability, Engine, EngineError, Family};

/// Size in bytes of the batches in which entries are copied.
const BATCH_BYTES: usize = 1 << 20;

/// A key above all others.
const END: [u8; 16] = [u8::MAX; 16];

/// Keys among which entries may be missing or outdated.
pub(crate) type DamagedRange = Range<Vec<u8>>;

/// A damaged database. Its files are not changed.
pub(crate) struct Remains {
    /// The database as its manifest describes it; `None` if the manifest is damaged.
    via_manifest: Option<DB>,
    /// The result of RocksDB's repair, which has only the tables without damage.
    repaired: DB,
}

impl Remains {
    /// Opens the database in `path`. Creates the directory `scratch` for links to its tables.
    pub(crate) fn open(path: &Path, scratch: &Path) -> Result<Remains, EngineError> {
        let marker = EndMarker::read(path)?.unwrap_or_default();
        let via_manifest = match marker.check(path).and_then(|()| open_read_only(path)) {
            Err(EngineError::Corrupt(_)) => None,
            via_manifest => Some(via_manifest?),
        };

        let linked = match &via_manifest {
            Some(db) => {
                let live = db.live_files().map_err(engine_error)?;
                link_files(path, scratch, |file| {
                    live.iter().any(|live| is_table(db, live, file))
                })
            }
            None => link_files(path, scratch, |file| {
                file.extension().is_some_and(|extension| extension == "sst")
            }),
        };
        linked.map_err(io_error("link the tables of", path))?;

        let repaired = repair(scratch).map_err(engine_error)?;
        Ok(Remains {
            via_manifest,
            repaired,
        })
    }

    /// Returns true if the database certainly has no entry with this key. A Bloom filter can prove that even if the
    /// block is damaged.
    pub(crate) fn lacks(&self, family: Family, key: &[u8]) -> bool {
        if let Some(db) = &self.via_manifest
            && let Some(family) = db.cf_handle(family_name(family))
        {
            matches!(db.get_pinned_cf(family, key), Ok(None))
        } else {
            false
        }
    }

    /// Copies the readable entries of a family, and returns its gaps in order.
    pub(crate) fn copy(
        &self,
        family: Family,
        to: &dyn Engine,
    ) -> Result<Vec<DamagedRange>, EngineError> {
        let mut copy = FamilyCopy {
            family,
            to,
            batch: Batch::default(),
        };
        let name = family_name(family);

        let all_keys = Vec::new()..END.to_vec();
        let gaps = match &self.via_manifest {
            Some(via_manifest) => visit(via_manifest, name, &all_keys, &mut |key, value| {
                copy.put(key, value)
            })?,
            None => vec![all_keys],
        };

        self.fill_gaps(name, &gaps, &mut copy)?;
        if family == Family::History {
            // The repair puts the tables from `load_history` into the default family.
            self.fill_gaps(DEFAULT_COLUMN_FAMILY_NAME, &gaps, &mut copy)?;
        }

        to.write(copy.batch, Durability::Buffered)?;
        Ok(gaps)
    }

    /// Copies the entries that the intact tables of the family `name` have within the gaps.
    fn fill_gaps(
        &self,
        name: &str,
        gaps: &[DamagedRange],
        copy: &mut FamilyCopy<'_>,
    ) -> Result<(), EngineError> {
        for gap in gaps {
            visit(&self.repaired, name, gap, &mut |key, value| {
                // A gap starts with the last key that was copied before it.
                if *key == *gap.start || self.lacks(copy.family, key) {
                    return Ok(());
                }
                copy.put(key, value)
            })?;
        }
        Ok(())
    }
}

/// Writes the entries of a family to an engine, in batches.
struct FamilyCopy<'a> {
    family: Family,
    to: &'a dyn Engine,
    batch: Batch,
}

impl FamilyCopy<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.batch.put(self.family, key, value);
        if self.batch.bytes() >= BATCH_BYTES {
            self.to
                .write(mem::take(&mut self.batch), Durability::Buffered)?;
        }
        Ok(())
    }
}

/// Creates the directory `to`, with symbolic links to the wanted files in `from`.
fn link_files(from: &Path, to: &Path, is_wanted: impl Fn(&Path) -> bool) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let file = entry.path();
        if is_wanted(&file) {
            std::os::unix::fs::symlink(file.canonicalize()?, to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Passes the readable entries of a range to `put`, and returns the unreadable ranges. Each of these starts at the last
/// key that was read before the damage.
fn visit(
    db: &DB,
    family: &str,
    range: &Range<Vec<u8>>,
    put: &mut impl FnMut(&[u8], &[u8]) -> Result<(), EngineError>,
) -> Result<Vec<DamagedRange>, EngineError> {
    let mut gaps = Vec::new();
    let mut resume_at = range.start.clone();
    while resume_at < range.end {
        // The outer loop ends after this scan, unless damage sets a position at which to resume.
        let mut last_key = mem::replace(&mut resume_at, range.end.clone());
        for entry in scan(db, family, &last_key) {
            let Ok((key, value)) = entry else {
                resume_at = next_readable(&last_key, |key| {
                    !matches!(scan(db, family, key).next(), Some(Err(_)))
                });
                gaps.push(last_key..resume_at.clone());
                break;
            };

            if *key >= *range.end {
                break;
            }
            put(&key, &value)?;
            last_key = key.into();
        }
    }
    Ok(gaps)
}

/// Makes a database of the tables in a directory. Those from `load_history` end up in the default family.
fn repair(path: &Path) -> Result<DB, ::rocksdb::Error> {
    DB::repair(&options(), path)?;
    let families = DB::list_cf(&options(), path)?
        .into_iter()
        .map(|name| (name, options()));
    let db = DB::open_cf_with_opts(&options(), path, families)?;

    let mut moving = ::rocksdb::IngestExternalFileOptions::default();
    moving.set_move_files(true);
    // The repair moves the tables from `load_history` to `lost`, since they don't name their family. Ingest them again.
    // This fails for all other files in `lost`, so errors are ignored.
    if let Ok(lost) = fs::read_dir(path.join("lost")) {
        for file in lost.flatten() {
            let _ = db.ingest_external_file_opts(&moving, vec![file.path()]);
        }
    }
    Ok(db)
}

fn options() -> ::rocksdb::Options {
    let mut tables = BlockBasedOptions::default();
    tables.set_bloom_filter(10.0, false);

    let mut options = ::rocksdb::Options::default();
    options.set_block_based_table_factory(&tables);
    options.set_disable_auto_compactions(true);
    options.set_paranoid_checks(false);
    options.set_max_open_files(super::Options::default().max_open_tables.into());
    options
}

/// Opens a database as its manifest describes it, even if tables are missing or damaged.
pub(super) fn open_read_only(path: &Path) -> Result<DB, EngineError> {
    let families = DB::list_cf(&options(), path)
        .map_err(engine_error)?
        .into_iter()
        .map(|name| (name, options()));
    DB::open_cf_with_opts_for_read_only(&options(), path, families, false).map_err(engine_error)
}

/// Returns whether `file` is the table that the manifest describes as `live`. The repair itself would also accept a
/// table of another database.
fn is_table(db: &DB, live: &LiveFile, file: &Path) -> bool {
    file.ends_with(live.name.trim_start_matches('/'))
        && file
            .metadata()
            .is_ok_and(|file| file.len() == live.size as u64)
        && !fails_at_first_key(db, live)
}

/// Returns whether reading the first key of a table fails with an error that names this table.
fn fails_at_first_key(db: &DB, table: &LiveFile) -> bool {
    if let Some(family) = db.cf_handle(&table.column_family_name)
        && let Some(key) = &table.start_key
        && let Err(error) = db.get_pinned_cf(family, key)
    {
        error.as_ref().contains(&table.name)
    } else {
        false
    }
}

type ScannedEntry = Result<(Box<[u8]>, Box<[u8]>), ::rocksdb::Error>;

fn scan<'a>(db: &'a DB, family: &str, from: &[u8]) -> impl Iterator<Item = ScannedEntry> + use<'a> {
    let entries = db
        .cf_handle(family)
        .map(|family| db.iterator_cf(family, IteratorMode::From(from, Direction::Forward)));
    entries.into_iter().flatten()
}

/// Returns the lowest key above `last` at which a scan can start, or [`END`].
///
/// Treats the first 16 bytes of keys as numbers. The search doubles its steps before it bisects, so that it doesn't
/// skip the readable entries between two damaged blocks.
fn next_readable(last: &[u8], is_readable: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let start = u128::from_be_bytes(std::array::from_fn(|at| last.get(at).copied().unwrap_or(0)));
    let mut steps = (0..u128::BITS).map(|bit| start.saturating_add(1 << bit));
    let mut readable = steps
        .find(|number| is_readable(&key_of(*number)))
        .unwrap_or(u128::MAX);

    let mut damaged = start;
    while readable - damaged > 1 {
        let middle = damaged.midpoint(readable);
        if is_readable(&key_of(middle)) {
            readable = middle
        } else {
            damaged = middle
        }
    }
    key_of(readable)
}

/// Returns the key that a number of [`next_readable`] stands for.
fn key_of(number: u128) -> Vec<u8> {
    // The keys of history have 12 bytes. With more trailing zeros, a scan would start after such a key, and with fewer it
    // would start in the block before.
    let len = if number.trailing_zeros() >= 32 {
        12
    } else {
        16
    };
    number.to_be_bytes()[..len].to_vec()
}
