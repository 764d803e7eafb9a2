//! Snapshots: a complete store as a stream of bytes.
//!
//! The header is followed by frames. Each has a kind (1 byte), a length (4 bytes), entries,
//! and a CRC-32C of everything before (4 bytes; all numbers are big endian). An entry has a family (1 byte), the
//! lengths of key and value (varints), key and value. Frames may be empty, and the last one
//! contains totals. The stream is padded with zeros
//! to a multiple of 512 bytes. A SHA-256 of everything may be appended ([`Trailer`]).
//!
//! A snapshot contains everything that is readable, and nothing that compaction has made unnecessary. Applications with
//! an [`Extension`](crate::Extension) decide which of its records to include.

pub(crate) mod contents;
mod frame;
pub(crate) mod header;
mod reader;
mod restore;
mod trailer;
pub(crate) mod uncached;
pub(crate) mod writer;

use crate::Error;
use crate::engine::EngineError;

pub use contents::verify;
pub use reader::SnapshotReader;
pub use restore::{RecordAction, RestoreOptions, Restored, restore, restore_with};
pub use stentor_proto::storagepb::SnapshotHeader;
pub use trailer::Trailer;

/// Errors of restoring a snapshot. The engine then contains an incomplete store, which can't be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The engine is not empty.
    #[error("the target is not empty: restore into a new data directory")]
    NotEmpty,
    /// The data is not a snapshot, or has another version.
    #[error(transparent)]
    Header(#[from] header::HeaderError),
    /// The snapshot is corrupt.
    #[error("the snapshot is damaged ({0}): fetch it again")]
    Damaged(String),
    /// The snapshot has a record that this version doesn't know.
    #[error("the snapshot has a record of an unknown kind ({0}): use the version that wrote it")]
    UnknownRecord(String),
    /// Reading the snapshot failed.
    #[error("reading the snapshot failed: {0}")]
    Read(#[source] std::io::Error),
    /// The revision would exceed the maximum.
    #[error("revision {revision} can't be increased by {bump}: choose a smaller number")]
    Bump {
        /// Revision of the snapshot.
        revision: i64,
        /// Requested increase.
        bump: u64,
    },
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

fn damage_error(detail: impl Into<String>) -> RestoreError {
    RestoreError::Damaged(detail.into())
}

impl From<Error> for RestoreError {
    fn from(error: Error) -> RestoreError {
        match error {
            Error::Engine(error) => RestoreError::Engine(error),
            other => damage_error(other.to_string()),
        }
    }
}
