//! Proposals of writes, from the call to its answer.
//!
//! [`Proposer`] numbers a proposal, queues it and waits for the answer. `pending.rs` tracks the waiting proposals, and
//! `health.rs` tracks whether this member can write at all.

mod health;
mod pending;
mod proposer;

pub(crate) use health::{Part, Retry, WriteHealth};
pub(crate) use pending::{Pending, Waiting};
pub use proposer::{Halt, MAX_PENDING, ProposeError};
pub(crate) use proposer::{Limits, Proposal, Proposer};
