//! Compares `stentorctl` with etcdctl on real servers, and tests features that only Stentor has.
//!
//! `stentor_harness::programs` explains how the programs are found. If versions of etcdctl differ, the newest one is
//! the reference.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod accounts;
mod certificates;
mod compare;
mod configuration;
mod defaults;
mod etcdutl;
mod failover;
mod follow;
mod guesses;
mod guide;
mod harness;
mod history;
mod input;
mod locks;
mod member_set;
mod members;
mod operations;
mod read_only;
mod render;
mod restarts;
mod shell_agent;
mod stentor_only;
mod steps;
mod watchers;
mod watches;
