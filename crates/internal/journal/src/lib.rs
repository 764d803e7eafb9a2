//! A replicated log that is kept in a database. See docs/design/journal.md.
//!
//! - [`Database`] is what a database has to offer.
//! - [`Protocol`] is the state machine of one member. Its caller passes in the time, entries and the replies of the
//!   database, and receives the exchanges to make and the entries to apply.
//!
//! ```
//! use std::time::Duration;
//! use stentor_journal::{Cursor, Database, Label, Options, Protocol};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let database = stentor_harness::database::Service::new().connect();
//! let label = Label { cluster_id: 7, generation: 1, is_restored: false, reopening: 0 };
//! database.create(label.to_bytes()).await?;
//!
//! let election_timeout = Duration::from_secs(1);
//! let heartbeat = Duration::from_millis(100);
//! let options = Options { member: 1, election_timeout, heartbeat, is_bookkeeping: |_| false };
//! let mut protocol = Protocol::new(options, label, Cursor::default());
//! protocol.propose("hello".into());
//! let now = Duration::ZERO;
//! let mut applied = Vec::new();
//! while !protocol.is_idle() {
//!     let reply = database.exchange(protocol.begin(now, "".into())).await?;
//!     applied.extend(protocol.finish(now, reply)?.rows.into_iter().flat_map(|row| row.entries));
//! }
//! assert_eq!(applied, ["hello"]);
//! # Ok(())
//! # }
//! ```

mod database;
mod format;
#[cfg(feature = "postgres")]
pub mod postgres;
mod prefix;
mod protocol;

pub use database::{
    Append, Batch, Call, Database, DatabaseError, ErrorKind, Exchange, Head, Place, Presence, Reply, Row, Snapshot,
};
pub use format::{Label, Letter, Summary};
pub use prefix::{Fault, verify};
pub use protocol::{Committed, Cursor, News, Options, Other, Protocol};
