//! Distinguishes a torn write-ahead log or manifest from a corrupt one.
//!
//! A power failure can leave holes at the end of either: later sectors were written while an earlier one is still
//! zero. That part was never synced, so nothing is lost. RocksDB only sees a wrong checksum, which could also mean that
//! synced data was corrupted.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use ::rocksdb::LiveFile;

use super::errors::{engine_error, io_error};
use super::find_table_damage;
use super::manifest::TornEnd;
use super::remains::open_read_only;
use crate::engine::EngineError;
use crate::engine::parse::log::{first_bad_record, has_hole};

/// The folder in which a manifest is read without its torn end. RocksDB ignores this name.
const TRIAL: &str = "manifest-trial";

/// Cuts the torn end off the manifest in `directory`, which takes the database back to before an unfinished flush or
/// compaction.
///
/// RocksDB deletes the inputs of a compaction only after it has synced the manifest. So if a table of the earlier state
/// is gone, the end was not torn but damaged. The files then stay as they are, since the newer tables have the data.
pub(super) fn cut_manifest(directory: &Path, end: &TornEnd) -> Result<(), EngineError> {
    let path = directory.join(&end.name);
    for table in tables_before(directory, end)? {
        if let Some(damage) = find_table_damage(directory, &table)? {
            return Err(EngineError::Corrupt(format!(
                "the end of {} is unreadable, and {damage}",
                path.display()
            )));
        }
    }

    let cut = File::options().write(true).open(&path).and_then(|file| {
        file.set_len(end.intact.len() as u64)?;
        file.sync_all()
    });
    cut.map_err(io_error("truncate", &path))?;
    tracing::warn!(
        manifest = %path.display(),
        "dropped an incomplete write at the end of the manifest, which was not synced before a crash"
    );
    Ok(())
}

/// Returns the tables that a manifest lists before its torn end.
fn tables_before(directory: &Path, end: &TornEnd) -> Result<Vec<LiveFile>, EngineError> {
    let trial = directory.join(TRIAL);
    write_trial(&trial, end).map_err(io_error("write", &trial))?;

    let tables = open_read_only(&trial).and_then(|db| db.live_files().map_err(engine_error));
    fs::remove_dir_all(&trial).map_err(io_error("remove", &trial))?;
    tables
}

/// Creates a database that has only the intact part of a manifest. Overwrites the files of an interrupted trial.
fn write_trial(trial: &Path, end: &TornEnd) -> io::Result<()> {
    fs::create_dir_all(trial)?;
    fs::write(trial.join(&end.name), &end.intact)?;
    fs::write(trial.join("CURRENT"), format!("{}\n", end.name))
}

/// Returns whether all logs in a directory are valid except for the end of the last one, and that end was torn.
pub(super) fn is_torn(directory: &Path) -> Result<bool, EngineError> {
    let mut logs = logs(directory)?;
    let Some(last) = logs.pop() else {
        return Ok(false);
    };

    for log in logs {
        if first_bad_record(&read(&log)?).is_some() {
            return Ok(false);
        }
    }

    let log = read(&last)?;
    Ok(first_bad_record(&log).is_some_and(|record| has_hole(&log, record)))
}

fn read(path: &Path) -> Result<Vec<u8>, EngineError> {
    fs::read(path).map_err(io_error("read", path))
}

/// Returns the non-empty logs, oldest first.
fn logs(directory: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let failed = io_error("list", directory);
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(number) = name.strip_suffix(".log")
            && let Ok(number) = number.parse::<u64>()
            && entry.metadata().map_err(failed)?.len() > 0
        {
            logs.push((number, entry.path()));
        }
    }

    logs.sort();
    Ok(logs.into_iter().map(|(_, path)| path).collect())
}
