//! An embedded key-value store whose watches never miss a change.
//!
//! ```no_run
//! use stentor_watch::store::{KeyRange, WatchableStore};
//!
//! # #[cfg(feature = "rocksdb")]
//! # async fn example() -> stentor_watch::store::Result<()> {
//! let store = WatchableStore::open("data")?;
//! let revision = store.put("hello", "world")?;
//! let mut events = store.watch(KeyRange::prefix("hello")).from(revision);
//! while let Some(event) = events.next().await {
//!     println!("{:?}", event?.kv());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Keys and values are bytes. Each write that changes something creates a new [`Revision`] of the whole store. All changes
//! are kept as history **until you [compact](WatchableStore::compact) them**, so a program that writes a lot should do that
//! regularly.
//!
//! | I want to | call |
//! |---|---|
//! | read a key, or a range of keys | [`get`](WatchableStore::get), [`list`](WatchableStore::list), [`scan`](WatchableStore::scan), [`count`](WatchableStore::count) |
//! | read them as they were | [`get_at`](WatchableStore::get_at), [`list_at`](WatchableStore::list_at) |
//! | write or delete | [`put`](WatchableStore::put), [`delete`](WatchableStore::delete), [`delete_range`](WatchableStore::delete_range) |
//! | change several keys atomically, or only if they have not changed | [`txn`](WatchableStore::txn) |
//! | get the keys, and then every change | [`list_then_watch`](WatchableStore::list_then_watch) |
//! | continue where my program stopped | [`watch`](WatchableStore::watch) with [`after`](Watch::after) |
//! | watch without async | [`Watch::blocking_next`] |
//! | free the space of old revisions | [`compact`](WatchableStore::compact) |
//!
//! Keys, events and the operations of transactions are the same types as in `stentor-client`.
//!
//! # Resuming after a restart
//!
//! Save the [position](Watch::position) of a watch, and start the next one [after](Watch::after) it. If the results of the
//! work are in the same store, one transaction can save both, so that each change is processed exactly once.
//!
//! ```
//! use stentor_watch::store::{Error, KeyRange, Revision, WatchableStore};
//!
//! # let store = WatchableStore::in_memory()?;
//! # store.put("/orders/1", "tea")?;
//! let saved = store.get("/position")?.and_then(|pair| Revision::new(pair.value_str()?.parse().ok()?));
//! // Without `until_now`, the loop would wait for further changes.
//! let mut orders = store.watch(KeyRange::prefix("/orders/")).after(saved.unwrap_or(Revision::ZERO)).until_now();
//! while let Some(event) = orders.blocking_next() {
//!     match event {
//!         Ok(event) => println!("{:?}: {:?}", event.kind(), event.kv()),
//!         Err(Error::Compacted { .. }) => todo!("changes were missed: start again with `list_then_watch`"),
//!         Err(error) => return Err(error),
//!     }
//!     store.put("/position", orders.position().to_string())?;
//! }
//! # Ok::<(), Error>(())
//! ```
//!
//! # Durability
//!
//! A write returns when it is synced to the disk, so it survives a crash or a loss of power. No read or watch sees it
//! before that. Concurrent writes share a sync; to write many keys from one thread, put them into a transaction.
//!
//! # Threads and async
//!
//! [`WatchableStore`] is cheap to clone, and can be used from any thread. Its methods block: writes wait for the disk, so
//! async programs should call them in `spawn_blocking` or the like. A [`Watch`] never blocks its executor, and needs no
//! particular one.
//!
//! A store has two threads. One reads history for watches. The other reclaims compacted space and saves the index, so that
//! the next start is quick; it reports failures with `tracing`. Both end when the last clone of the store is dropped.
//!
//! # Limits
//!
//! All keys are held in memory, at about 100 bytes each. Values are on disk, and should not exceed a few MiB. There are no
//! leases: a put with a lease is refused.
//!
//! # Features
//!
//! The default feature `rocksdb` provides `WatchableStore::open`. It compiles RocksDB, which needs a C++ compiler and
//! libclang, and takes a quarter of an hour on two cores. Without it, stores are [in memory](WatchableStore::in_memory).

mod background; // The two threads.
#[cfg(feature = "rocksdb")]
mod directory;
mod error;
#[cfg(test)]
mod tests;
pub mod txn;
mod watch;
mod watchable;

pub use error::{Error, Result};
pub use stentor_proto::kv::{Deleted, EventKind, IntoBytes, KeyRange, KeyValue, Listing, Prev, Revision, WatchEvent};
pub use watch::Watch;
pub use watchable::WatchableStore;
