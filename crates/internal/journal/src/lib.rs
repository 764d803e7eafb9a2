//! A replicated log that is kept in a database. See docs/design/journal.md.

mod database;
pub mod memory;

pub use database::{
    Append, Batch, Call, Database, DatabaseError, ErrorKind, Exchange, Head, Place, Presence, Reply, Row, Snapshot,
};
