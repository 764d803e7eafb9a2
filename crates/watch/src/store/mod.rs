//! The embedded store: a [`WatchableStore`] joins an MVCC store and the watch engine. The crate root exports it.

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
pub use watch::Watch;
pub use watchable::WatchableStore;
