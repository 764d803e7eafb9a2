//! Items that Stentor's own crates need beyond the public API. They are hidden from the documentation, and may change
//! in any release.

pub use crate::progress_log::ProgressLog;
pub use crate::read::encoder::{FirstPairs, TwoPassEncoder};
pub use crate::read::footprint::Footprint;
pub use crate::read::hash::hash_while;
#[cfg(feature = "rocksdb")]
pub use crate::salvage::{Losses, salvage};
pub use crate::snapshot::contents::{SnapshotContents, SnapshotItem};
pub use crate::snapshot::uncached::Uncached;
pub use crate::snapshot::writer::SnapshotWriter;
pub use crate::store::ResponseGuard;
pub use crate::store::compaction::CompactionLead;
pub use crate::store::observer::LargeDeleteKeys;
pub use crate::write::{cost, txn};

/// The failpoints of this crate.
pub mod failpoints {
    pub use crate::failpoints::*;
}

/// Builds a store from the history of another store.
pub mod import {
    pub use crate::import::*;
}

/// The key index, which [`View::index`](crate::View::index) returns.
pub mod key_index {
    pub use crate::key_index::*;
}

/// Parsers for the files of the durable engine, for fuzzing.
pub mod parse {
    pub use crate::engine::parse::*;
}

/// The header of a snapshot, and the restore options that may precede it.
pub mod snapshot_header {
    pub use crate::snapshot::header::*;
}

/// Counts the work that the store does on the current thread.
pub mod work {
    pub use crate::work::*;
}
