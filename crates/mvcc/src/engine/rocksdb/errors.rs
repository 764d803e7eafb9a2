//! Converts errors of RocksDB and the operating system.

use std::io;
use std::path::Path;

use ::rocksdb::ErrorKind;

use super::super::EngineError;
use super::super::error::TOO_MANY_FILES;

/// Texts of ENOSPC, and of a compaction that RocksDB postpones because there is too little space for it.
const NO_SPACE: [&str; 2] = ["No space left on device", "Compaction too large"];

/// Texts of errors about parts of a database that are gone.
const LOST: [&str; 3] = ["No such file or directory", "does not exist (create_if_missing", "Column family not found"];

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
    NO_SPACE.iter().any(|no_space| text.contains(no_space))
}

/// Converts an error text, which starts with its kind and contains the system's message.
pub(super) fn from_text(text: String) -> EngineError {
    let says = |words: &[&str]| words.iter().any(|word| text.contains(word));
    if is_no_space(&text) || says(&["Disk quota exceeded", "File too large"]) {
        EngineError::Full(text)
    } else if says(&[TOO_MANY_FILES]) {
        EngineError::TooManyFiles(text)
    } else if says(&["While lock file", "lock hold by current process"]) {
        EngineError::Locked(text)
    } else if says(&LOST) || (text.starts_with("Corruption") && !says(&["IO error"])) {
        // RocksDB also calls it corruption if it can't read a file while it opens the database.
        EngineError::Corrupt(text)
    } else {
        EngineError::Io(text)
    }
}

pub(super) fn io_error(doing: &str, path: &Path, error: &io::Error) -> EngineError {
    EngineError::from_io(&format!("{doing} {}", path.display()), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_not_damaged() {
        let is_damage = |text: &str| matches!(from_text(text.to_owned()), EngineError::Corrupt(_));
        assert!(is_damage("Corruption: block checksum mismatch"));
        assert!(is_damage("IO error: No such file or directory: While open a file for random read: 9.sst"));
        for cause in ["Permission denied", "Input/output error", TOO_MANY_FILES] {
            assert!(!is_damage(&format!("IO error: While open a file for random read: 9.sst: {cause}")));
            assert!(!is_damage(&format!("Corruption: Can't access /9.sst: IO error: while stat a file: {cause}")));
        }
    }
}
