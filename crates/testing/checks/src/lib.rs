//! Random workloads, and checkers for everything that clients observe. Shared by the simulation and the tests with real
//! processes, so that both are equally strict.
//!
//! [`log`] records what happened, as published by the members. [`history`] checks the responses to clients against it,
//! and [`watch`] the events of watches.

pub mod history;
pub mod log;
pub mod perform;
pub mod random;
pub mod watch;
pub mod workload;
