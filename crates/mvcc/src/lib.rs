//! A multi-version key-value store with the semantics of etcd v3.
//!
//! Every transaction that changes something creates a new *revision*, and each of its changes has a *sub-revision*. All
//! changes are kept as history until they are *compacted*. The store can therefore be read at any kept revision, and a
//! watcher can replay exactly what it has missed.
//!
//! It is an embeddable store on RocksDB (feature `rocksdb`) or in memory, with a single writer, readers that never
//! wait, transactions, compaction in steps, and snapshots. It is not a server or a cache, and not suitable for values
//! above a few MiB or more than some tens of millions of keys: the keys are held in memory, at about 100 bytes for a
//! key of 42 bytes.
//!
//! It runs no background threads: the caller reclaims compacted space with [`Store::compact_step`] and
//! [`Store::shrink_files`]. The crate `stentor-watch` does that for you, and adds watches and a simpler interface.
//! Its API is stable, while that of this crate may change in any release.
//!
//! To this crate, a lease is only a number attached to keys. Applications can keep their own data in the same store,
//! such as a table of leases, and change it in the same atomic batches: see [`Extension`] and [`Store::write`].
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
