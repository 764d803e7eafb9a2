//! Refuses the data of a newer version.
//!
//! Each part of the data checks its format when it is opened, but that is too late: opening the earlier parts has changed
//! them, and one that looks damaged starts a repair, which moves the newer ones aside. So these checks come first. They
//! leave files that they can't read to the code that opens them, which knows whether that is damage.

use std::path::Path;

use stentor_mvcc::engine::rocksdb::check_format;
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_raft::log::{self, LogError, SystemDisk};
use stentor_state::version;

use super::history::HISTORY;
use super::{DataDirError, stores};

/// Fails if a store or the archive in `folder` has a newer format. Changes nothing.
pub(super) fn refuse_newer_stores(folder: &Path) -> Result<(), DataDirError> {
    let mut paths = stores::complete(folder).unwrap_or_default();
    paths.push(folder.join(HISTORY));

    for path in paths {
        if let Err(EngineError::TooNew { found, supported }) = check_format(&path) {
            return Err(DataDirError::TooNew {
                path,
                found,
                supported,
            });
        }
    }
    Ok(())
}

/// Fails if the log of the folder `member` has a segment of a newer format. Changes nothing.
pub(super) fn refuse_newer_log(log_path: &Path, member: &Path) -> Result<(), DataDirError> {
    match log::check_format(&SystemDisk::read_only(log_path, member)) {
        Err(LogError::Version {
            file,
            found,
            supported,
        }) => Err(DataDirError::TooNew {
            path: log_path.join(file),
            found,
            supported,
        }),
        _ => Ok(()),
    }
}

/// Fails if a store has a newer cluster version. Call this before reading other records, which may look damaged then.
pub(super) fn refuse_newer_records(engine: &dyn Engine) -> Result<(), stentor_mvcc::Error> {
    version::check(version::of(engine)?, version::SUPPORTED)
}
