//! A multi-version key-value store with the semantics of etcd v3.
//!
//! Every transaction that changes something creates a new *revision* of the store. The changes within a revision are
//! numbered by their *sub-revision*. All changes are kept as history until they are *compacted*, which discards the
//! history before a revision. You can therefore read the store at any revision that is still kept, and a watcher can
//! replay exactly what it has missed.
//!
//! The store runs inside your program, on RocksDB (feature `rocksdb`) or in memory. It has a single writer, and readers
//! that never wait. It offers transactions, compaction in steps, and snapshots.
//!
//! It is neither a server nor a cache, and it isn't suitable for values above a few MiB. It isn't suitable for more
//! than some tens of millions of keys either, because all keys are held in memory. A key of 42 bytes takes about 100
//! bytes there.
//!
//! The store runs no background threads, so you have to reclaim the space of compacted history yourself, with
//! [`Store::compact_step`] and [`Store::shrink_files`]. The crate `stentor-watch` does that for you, and adds watches
//! and a simpler interface. The API of `stentor-watch` is stable, while the API of this crate may change in any
//! release.
//!
//! This crate doesn't manage leases. It only stores a lease's id with each key that is attached to the lease. An
//! application can keep its own data, such as a table of leases, in the same store, and change that data atomically
//! together with keys. See [`Extension`] and [`Store::write`].
//!
//! | I want to | use |
//! |---|---|
//! | open a store, write and compact | [`Store`], on an [`engine`] |
//! | read keys or changes at one revision | [`View`] |
//! | learn what changed in compacted revisions | [`View::survey`], [`View::last_changes`] |
//! | be told of each commit | [`Observer`] |
//! | apply the entries of a replicated log | [`check`], then [`Store::write`] and [`Group`] |
//! | compare replicas, or find damage | [`View::checksum`], [`View::hash`], [`Scrub`] |
//! | back up and restore | [`snapshot`] |
//! | read the past by time, or see what fills the store | [`history`] |
//!
//! ```
//! use stentor_mvcc::{Revision, Store, engine::memory::MemoryEngine};
//! use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};
//!
//! let store = Store::open(MemoryEngine::default(), Default::default())?;
//! for value in ["world1", "world2"] {
//!     store.put(PutRequest { key: "hello".into(), value: value.into(), ..Default::default() })?;
//! }
//! // The newest value, and the one before it.
//! let at = |revision| RangeRequest { key: "hello".into(), revision, ..Default::default() };
//! assert_eq!(store.view().range(&at(0))?.kvs[0].value, "world2");
//! assert_eq!(store.view().range(&at(2))?.kvs[0].value, "world1");
//! // What happened from revision 2 on.
//! let view = store.view();
//! let changes = view.history(Revision::new(2).unwrap(), view.revision())?.collect::<Result<Vec<_>, _>>()?;
//! assert_eq!(changes.len(), 2);
//! # Ok::<(), stentor_mvcc::Error>(())
//! ```

// The layers, from the bottom up. Each uses only those before it.
pub mod engine; // Ordered bytes in RocksDB or in memory.
mod key_index; // The changes of each key, in memory.

mod discarded; // The deletes that compaction has removed.
mod read; // Views and ranges.
mod write; // Groups of writes and transactions.

mod store; // Opening, commits and compaction.

pub mod history; // Reads by time, the archive, and usage by prefix.
mod import; // Builds a store from the history of another one.
pub mod snapshot; // The whole store as a stream.

#[doc(hidden)]
pub mod internal; // What only Stentor's own crates use.

mod attachments;
mod change;
mod checksum;
mod error;
mod extension;
mod failpoints;
mod meta;
mod progress_log;
mod record;
#[cfg(feature = "rocksdb")]
mod salvage;
mod scrub;
mod skips;
mod work;

pub use attachments::Attachments;
pub use change::ChangeId;
pub use error::{Error, RecordError};
pub use extension::{Extension, Published};
pub use meta::is_own as is_own_record;
pub use read::gap::{Gap, Missed, Reach};
pub use read::hash::{Hashed, KvHash};
pub use read::range::RangeResult;
pub use read::view::View;
pub use record::{ChangeKind, Record};
pub use scrub::{Scrub, verify};
pub use skips::Skips;
pub use stentor_proto::kv::LeaseId;
pub use stentor_proto::{LogPosition, Revision};
pub use store::Store;
pub use store::compaction::CompactionStep;
pub use store::observer::{Commit, Observer};
pub use store::options::Options;
pub use store::upkeep::applied_position;
pub use write::check;
pub use write::deferred::Deferred;
pub use write::group::{Group, Responses};

use progress_log::ProgressLog;

/// Runs the example of the README as a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
