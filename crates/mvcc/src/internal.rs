//! What Stentor's own crates need beyond the public API. It is hidden from the documentation, and may change in any
//! release.

pub use crate::progress_log::ProgressLog;
pub use crate::read::encoder::{Encoder, FirstPairs};
pub use crate::read::footprint::Footprint;
pub use crate::read::hash::hash_while;
#[cfg(feature = "rocksdb")]
pub use crate::salvage::{Losses, salvage};
pub use crate::snapshot::contents::{Content, SnapshotContents};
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

/// The key index, which [`View::index`](crate::View::index) returns.
pub mod key_index {
    pub use crate::key_index::*;
}

/// Parsers for the files of the durable engine, for fuzzing.
pub mod parse {
    pub use crate::engine::parse::*;
}

/// Counts the work that the store does on the current thread.
pub mod work {
    pub use crate::work::*;
}

#[doc(hidden)]
impl crate::View {
    /// Returns the key index.
    pub fn index(&self) -> &key_index::IndexView {
        &self.state().index
    }
}
