//! Distinguishes a torn write-ahead log from a corrupt one.
//!
//! A power failure can leave holes at the end of the log: later sectors were written while an earlier one is still
//! zero. That part was never synced, so nothing is lost. RocksDB only sees a wrong checksum, which could also mean that
//! synced data was corrupted.

use std::fs;
use std::path::{Path, PathBuf};

use super::errors::io_error;
use crate::engine::EngineError;
use crate::engine::parse::log::{first_bad_record, has_hole};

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
