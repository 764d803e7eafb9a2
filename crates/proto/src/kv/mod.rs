//! Keys, values, events and transactions as programs see them. The client and the embedded store re-export these types.
//!
//! Hidden items are for those two crates, and may change in any release.

mod compare;
mod conditional;
mod event;
mod into_bytes;
mod key_range;
mod key_value;
mod listing;
mod namespace;
mod nested;
mod op;
mod outcome;

pub use compare::{Comparable, Compare, Operand, Subject, each, key};
pub use conditional::Conditional;
pub use event::{EventKind, Prev, WatchEvent};
pub use into_bytes::IntoBytes;
pub use key_range::KeyRange;
pub use key_value::{KeyValue, LeaseId, revision};
pub use listing::Listing;
#[doc(hidden)]
pub use namespace::{InvalidKeys, Namespace};
pub use nested::{Nested, nested};
pub use op::{DeleteOp, GetOp, ListOp, Op, PutOp, delete, delete_range, get, list, put};
pub use outcome::{Deleted, OpResult, TxnOutcome};

pub use crate::Revision;
