//! Random workloads, and checkers for everything that clients observe. Shared by all test suites, so that they are
//! equally strict.
//!
//! [`log`] records what happened, as published by the members. [`history`] checks the responses to clients against it,
//! and [`watch`] the events of watches. [`ledger`] checks the responses of a Watch stream. [`lineages`] has one log for
//! each restore.

pub mod history;
pub mod ledger;
pub mod lineages;
pub mod log;
#[cfg(feature = "perform")]
pub mod perform;
pub mod random;
pub mod watch;
pub mod workload;
