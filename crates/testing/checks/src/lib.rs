//! Random workloads, and checkers for everything that clients observe. Shared by all test suites, so that they are
//! equally strict.
//!
//! The simulation, chaos and the crash test all draw their operations and watches from [`workload`]. [`log`] records
//! what happened, as published by the members, and [`lineages`] has one log for each restore. [`history`] checks the
//! responses to clients against the log, and [`watch`] the events of a watch. For tests that use the Watch service
//! directly, [`ledger`] adds the rules of the protocol.

pub mod history;
pub mod keys;
pub mod ledger;
pub mod lineages;
pub mod log;
#[cfg(feature = "perform")]
pub mod perform;
pub mod random;
pub mod watch;
pub mod workload;
