//! Reads what is left of a damaged database.
//!
//! RocksDB offers two ways, and each misses something. Through the manifest, all intact blocks can be reached, but a
//! damaged one also hides the other tables' entries in its range. RocksDB's repair needs no manifest, but drops a
//! whole table for one damaged block. So the second fills the gaps that the first leaves.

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
pub(crate) type Gap = Range<Vec<u8>>;

/// A damaged database. Its files are not changed.
pub(crate) struct Remains {
    /// The tables that the manifest lists, unless that is damaged.
    listed: Option<DB>,
    /// The tables that have no damage.
    intact: DB,
}

impl Remains {
    /// Opens the database in `path`. Creates the directory `scratch` for links to its tables.
    pub(crate) fn open(path: &Path, scratch: &Path) -> Result<Remains, EngineError> {
        let listed = match EndMarker::read(path)?
            .unwrap_or_default()
            .check(path)
            .and_then(|()| open(path))
        {
            Err(EngineError::Corrupt(_)) => None,
            listed => Some(listed?),
        };
        let live = listed
            .as_ref()
            .map(DB::live_files)
            .transpose()
            .map_err(engine_error)?
            .unwrap_or_default();
        let link_tables = || -> io::Result<()> {
            fs::create_dir(scratch)?;
            for file in fs::read_dir(path)? {
                let file = file?;
                let table = file.path();
                let link = scratch.join(file.file_name());
                let is_own = match &listed {
                    Some(listed) => live.iter().any(|live| is_table(listed, live, &table)),
                    None => table
                        .extension()
                        .is_some_and(|extension| extension == "sst"),
                };
                if is_own {
                    std::os::unix::fs::symlink(table.canonicalize()?, link)?;
                }
            }
            Ok(())
        };
        link_tables().map_err(io_error("link the tables of", path))?;
        Ok(Remains {
            listed,
            intact: repair(scratch).map_err(engine_error)?,
        })
    }

    /// Returns true if there has certainly been no entry with this key. A table's filter can tell that even if the
    /// block is damaged.
    pub(crate) fn lacks(&self, family: Family, key: &[u8]) -> bool {
        let found = self.listed.as_ref().and_then(|db| {
            db.get_pinned_cf(db.cf_handle(family_name(family))?, key)
                .ok()
        });
        matches!(found, Some(None))
    }

    /// Copies the readable entries of a family, and returns its gaps in order.
    pub(crate) fn copy(&self, family: Family, to: &dyn Engine) -> Result<Vec<Gap>, EngineError> {
        let mut batch = Batch::default();
        let mut put = |key: &[u8], value: &[u8]| {
            batch.put(family, key, value);
            if batch.bytes() < BATCH_BYTES {
                Ok(())
            } else {
                to.write(mem::take(&mut batch), Durability::Buffered)
            }
        };
        let name = family_name(family);
        let all = Vec::new()..END.to_vec();
        let gaps = match &self.listed {
            Some(listed) => visit(listed, name, &all, &mut put)?,
            None => vec![all],
        };
        for name in [name]
            .into_iter()
            .chain((family == Family::History).then_some(DEFAULT_COLUMN_FAMILY_NAME))
        {
            for gap in &gaps {
                visit(&self.intact, name, gap, &mut |key: &[u8], value: &[u8]| {
                    if *key == *gap.start || self.lacks(family, key) {
                        Ok(())
                    } else {
                        put(key, value)
                    }
                })?;
            }
        }
        to.write(batch, Durability::Buffered)?;
        Ok(gaps)
    }
}

/// Passes the readable entries of a range to `put`, and returns the gaps. Each begins with the last key before it.
fn visit(
    db: &DB,
    family: &str,
    range: &Range<Vec<u8>>,
    put: &mut impl FnMut(&[u8], &[u8]) -> Result<(), EngineError>,
) -> Result<Vec<Gap>, EngineError> {
    let mut gaps = Vec::new();
    let mut position = range.start.clone();
    while position < range.end {
        let mut last = mem::replace(&mut position, range.end.clone());
        for entry in scan(db, family, &last) {
            let Ok((key, value)) = entry else {
                position = next_readable(&last, |key| {
                    !matches!(scan(db, family, key).next(), Some(Err(_)))
                });
                gaps.push(last..position.clone());
                break;
            };
            if *key >= *range.end {
                break;
            }
            put(&key, &value)?;
            last = key.into();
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
    // The repair has dropped them, since they don't name their family. All other files there can't be ingested.
    for dropped in fs::read_dir(path.join("lost"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let _ = db.ingest_external_file_opts(&moving, vec![dropped.path()]);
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

fn open(path: &Path) -> Result<DB, EngineError> {
    let families = DB::list_cf(&options(), path)
        .map_err(engine_error)?
        .into_iter()
        .map(|name| (name, options()));
    DB::open_cf_with_opts_for_read_only(&options(), path, families, false).map_err(engine_error)
}

/// Returns whether a file is the table that the manifest describes. The repair would accept that of any database.
fn is_table(db: &DB, live: &LiveFile, file: &Path) -> bool {
    let first = || {
        db.get_pinned_cf(
            db.cf_handle(&live.column_family_name)?,
            live.start_key.as_ref()?,
        )
        .err()
    };
    file.ends_with(live.name.trim_start_matches('/'))
        && file
            .metadata()
            .is_ok_and(|file| file.len() == live.size as u64)
        && first().is_none_or(|error| !error.as_ref().contains(&live.name))
}

type Entry = Result<(Box<[u8]>, Box<[u8]>), ::rocksdb::Error>;

fn scan<'a>(db: &'a DB, family: &str, from: &[u8]) -> impl Iterator<Item = Entry> + use<'a> {
    let entries = db
        .cf_handle(family)
        .map(|family| db.iterator_cf(family, IteratorMode::From(from, Direction::Forward)));
    entries.into_iter().flatten()
}

/// Returns the lowest key above `last` at which a scan can start, or [`END`]. It treats the first 16 bytes of keys as
/// numbers, and doubles its steps before it bisects, so that it doesn't skip what lies between two damaged blocks.
fn next_readable(last: &[u8], is_readable: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    // The keys of history have 12 bytes. With more zeros, a scan would start after one, and with fewer in the block before.
    let key = |number: u128| {
        number.to_be_bytes()[..if number.trailing_zeros() >= 32 {
            12
        } else {
            16
        }]
            .to_vec()
    };
    let start = u128::from_be_bytes(std::array::from_fn(|at| last.get(at).copied().unwrap_or(0)));
    let mut steps = (0..u128::BITS).map(|bit| start.saturating_add(1 << bit));
    let mut readable = steps
        .find(|number| is_readable(&key(*number)))
        .unwrap_or(u128::MAX);
    let mut damaged = start;
    while readable - damaged > 1 {
        let middle = damaged.midpoint(readable);
        if is_readable(&key(middle)) {
            readable = middle
        } else {
            damaged = middle
        }
    }
    key(readable)
}
