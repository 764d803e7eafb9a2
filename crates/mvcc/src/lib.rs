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
//! It runs no background threads: the caller reclaims compacted space with [`Store::compact_step`]. The crate
//! `stentor-watch` does that for you, and adds watches and a simpler interface.
//!
//! To this crate, a lease is only a number attached to keys. Applications can keep their own data in the same store,
//! such as a table of leases, and change it in the same atomic batches: see [`Extension`] and [`Store::write`].
//!
//! ```
//! use stentor_mvcc::{Store, engine::memory};
//! use stentor_proto::Revision;
//! use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};
//!
//! let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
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

pub mod engine; // Ordered bytes in RocksDB or in memory.
pub mod history; // The changes in order, on disk.
pub mod key_index; // The changes of each key, in memory.

mod discarded; // What compaction has removed.
mod read; // Views and ranges.
mod write; // Groups of writes and transactions.

pub mod snapshot; // The whole store as a stream.
mod store; // Opening, commits and compaction.

mod attachments;
mod checksum;
mod error;
mod extension;
pub mod failpoints;
mod meta;
mod progress_log;
#[cfg(feature = "rocksdb")]
mod salvage;
mod scrub;
pub mod work;

pub use attachments::{Attachments, LeaseId};
pub use discarded::Coverage;
pub use error::Error;
pub use extension::{Extension, Published};
pub use history::change::ChangeId;
pub use history::record::{ChangeKind, Record, RecordError};
pub use meta::is_own as is_own_record;
pub use progress_log::ProgressLog;
pub use read::encoder::{Encoder, FirstPairs};
pub use read::hash::{Hashed, KvHash};
pub use read::range::RangeResult;
pub use read::view::View;
#[cfg(feature = "rocksdb")]
pub use salvage::{Losses, salvage};
pub use scrub::{Scrub, verify};
pub use stentor_proto::LogPosition;
pub use store::compaction::{CompactionStep, Lead};
pub use store::observer::{Commit, LeftOut, Observer};
pub use store::options::Options;
pub use store::upkeep::applied_position;
pub use store::{AnswerGuard, Store};
pub use write::deferred::Deferred;
pub use write::group::{Group, Responses};
pub use write::{check, txn};

/// Runs the example of the README as a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
