//! Converts errors of RocksDB and the operating system.

use std::fs::File;
use std::path::Path;
use std::time::Duration;
use std::{io, thread};

use ::rocksdb::ErrorKind;

use crate::engine::EngineError;
use crate::error::engine::TOO_MANY_FILES;

/// Texts of ENOSPC, and of a compaction that RocksDB postpones because there is too little space for it.
const NO_SPACE: [&str; 2] = ["No space left on device", "Compaction too large"];

/// Texts of errors about parts of a database that are gone.
const LOST: [&str; 3] = [
    "No such file or directory",
    "does not exist (create_if_missing",
    "Column family not found",
];

/// Texts of EIO in glibc and musl, and of the errors with which file systems report bad checksums and structures.
const UNREADABLE: [&str; 4] = [
    "Input/output error",
    "I/O error",
    "Bad message",
    "Structure needs cleaning",
];

/// Time for which a file must be unreadable to count as damaged.
const UNREADABLE_TIME: Duration = Duration::from_secs(1);

/// Returns true if reading the whole file fails both now and a second later. May block for that second.
///
/// Call this after an I/O error, to tell a bad sector from a short outage of the disk.
pub fn stays_unreadable(file: &Path) -> bool {
    if !is_unreadable(file) {
        return false;
    }

    thread::sleep(UNREADABLE_TIME);
    is_unreadable(file)
}

/// Reads a whole file, and returns whether the disk or the file system reports bad data.
fn is_unreadable(file: &Path) -> bool {
    let read = File::open(file).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
    read.is_err_and(|error| contains_any(&error.to_string(), &UNREADABLE))
}

pub(super) fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

pub(super) fn engine_error(error: ::rocksdb::Error) -> EngineError {
    from_text(error.into_string())
}

/// Returns whether a write was rejected because of too much data in memory or too many overlapping tables (a write
/// stall).
pub(super) fn is_stall(error: &::rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Write stall")
}

/// Returns true for a lack of disk space, the only write error from which RocksDB recovers by itself.
pub(super) fn is_no_space(text: &str) -> bool {
    contains_any(text, &NO_SPACE)
}

/// Converts an error text, which starts with its kind and contains the system's message.
pub(super) fn from_text(text: String) -> EngineError {
    if is_no_space(&text) || contains_any(&text, &["Disk quota exceeded", "File too large"]) {
        EngineError::Full(text)
    } else if text.contains(TOO_MANY_FILES) {
        EngineError::TooManyFiles(text)
    } else if contains_any(&text, &["While lock file", "lock hold by current process"]) {
        EngineError::Locked(text)
    } else if reports_damage(&text) || names_unreadable_file(&text) {
        EngineError::Corrupt(text)
    } else {
        EngineError::Io(text)
    }
}

fn reports_damage(text: &str) -> bool {
    // RocksDB also calls it corruption if it can't read a file while it opens the database.
    let is_corruption = text.starts_with("Corruption") && !text.contains("IO error");
    is_corruption || contains_any(text, &LOST)
}

/// Returns whether an error text has the path of a file that [stays unreadable](stays_unreadable).
fn names_unreadable_file(text: &str) -> bool {
    let mut parts = text.split(": ").map(Path::new);
    parts.any(|part| part.is_absolute() && stays_unreadable(part))
}

/// Returns a function that describes the failure of an operation on a file.
pub(super) fn io_error(doing: &str, path: &Path) -> impl Fn(io::Error) -> EngineError + Copy {
    move |error| match EngineError::from_io(&format!("{doing} {}", path.display()), &error) {
        EngineError::Io(text) if stays_unreadable(path) => EngineError::Corrupt(text),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_failed_read_is_no_damage() {
        let is_damage = |text: &str| matches!(from_text(text.to_owned()), EngineError::Corrupt(_));
        assert!(is_damage("Corruption: block checksum mismatch"));
        assert!(is_damage(
            "IO error: No such file or directory: While open a file for random read: 9.sst"
        ));
        for cause in ["Permission denied", "Input/output error", TOO_MANY_FILES] {
            assert!(!is_damage(&format!(
                "IO error: While open a file for random read: 9.sst: {cause}"
            )));
            assert!(!is_damage(&format!(
                "Corruption: Can't access /9.sst: IO error: while stat a file: {cause}"
            )));
        }
    }

    #[test]
    fn errors_are_told_apart_by_their_remedy() {
        let locked = from_text("IO error: While lock file: LOCK".to_owned());
        assert!(matches!(locked, EngineError::Locked(_)), "{locked}");

        let convert = io_error("write", Path::new("missing"));
        let full = convert(io::ErrorKind::StorageFull.into());
        assert!(matches!(full, EngineError::Full(_)), "{full}");

        let too_many = convert(io::Error::other(TOO_MANY_FILES));
        assert!(
            matches!(too_many, EngineError::TooManyFiles(_)),
            "{too_many}"
        );

        let denied = convert(io::ErrorKind::PermissionDenied.into());
        assert!(matches!(denied, EngineError::Io(_)), "{denied}");
    }
}
