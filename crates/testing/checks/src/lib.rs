//! Random workloads, and checkers for everything that clients observe. Shared by all test suites, so that they are
//! equally strict.
//!
//! [`log`] records what happened, as published by the members. [`history`] checks the responses to clients against it,
//! and [`watch`] the events of watches. [`ledger`] checks the responses of a Watch stream.

pub mod history;
pub mod ledger;
pub mod log;
#[cfg(feature = "perform")]
pub mod perform;
pub mod random;
pub mod watch;
pub mod workload;
