//! A replicated log that is kept in a database. See docs/design/journal.md.
//!
//! The log is a table of *rows*, each with a batch of opaque entries. Members talk only to the database. Each repeats
//! one call, the [*exchange*](Exchange), which stores its heartbeat, may append a row, and reads the new rows.
//!
//! - [`Database`] is the interface to the tables. The module `postgres` implements it.
//! - [`Protocol`] is the state machine of one member. Its caller passes in the time, entries and the database's
//!   responses, and gets back the exchanges to make and the entries to apply.
//!
//! This crate knows neither the store nor what entries mean. The task that drives a [`Protocol`] needs both, so it is
//! in `stentor-node`, in `replication/journal/`, next to the one for Raft.
//!
//! ```
//! use std::time::Duration;
//! use stentor_journal::{RowCursor, Database, Label, ProtocolOptions, Protocol};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let database = stentor_harness::database::Service::new().connect();
//! let label = Label { cluster_id: 7, generation: 1, is_restored: false, reopening: 0 };
//! database.create(label.to_bytes()).await?;
//!
//! let election_timeout = Duration::from_secs(1);
//! let heartbeat_interval = Duration::from_millis(100);
//! let options = ProtocolOptions { member: 1, election_timeout, heartbeat_interval, is_bookkeeping: |_| false };
//! let mut protocol = Protocol::new(options, label, RowCursor::default());
//! protocol.propose("hello".into());
//! let now = Duration::ZERO;
//! let mut applied = Vec::new();
//! while !protocol.is_idle() {
//!     let response = database.exchange(protocol.begin(now, "".into())?).await?;
//!     applied.extend(protocol.finish(now, response)?.rows.into_iter().flat_map(|row| row.entries));
//! }
//! assert_eq!(applied, ["hello"]);
//! # Ok(())
//! # }
//! ```

mod database;
mod disagreements;
mod format;
#[cfg(feature = "postgres")]
pub mod postgres;
mod prefix;
mod protocol;

pub use database::{
    Append, Database, DatabaseCall, DatabaseError, DatabaseErrorKind, Exchange, Head, Heartbeat,
    JournalPlace, JournalSnapshot, Response, Row, RowBatch,
};
pub use disagreements::{Disagreement, Disagreements};
pub use format::{JournalSnapshotSummary, Label, PeerMessage};
pub use prefix::{JournalFault, verify};
pub use protocol::{CommittedRow, Peer, Protocol, ProtocolOptions, Ready, RowCursor};
