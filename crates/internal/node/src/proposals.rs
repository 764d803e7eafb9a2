//! Proposals of writes, from the call to its answer.
//!
//! [`Proposer`] numbers a proposal, queues it and waits for the answer. `pending.rs` tracks the waiting proposals, and
//! `health.rs` tracks whether this member can write at all.

mod error;
mod health;
mod pending;
mod proposer;

pub use error::{Halt, ProposeError};
pub(crate) use health::{Part, Retry, WriteHealth};
pub(crate) use pending::{Applied, Pending};
pub(crate) use proposer::{MAX_PENDING, Proposal, Proposer};
