//! Tests the watch engine against simple models of its guarantees, without network, clocks or threads.

#![allow(clippy::unwrap_used, clippy::expect_used)]

// The test harness.
mod connection;
mod model;
mod origin;
mod requests;
mod run;

// Random operations.
mod many_watchers;
mod random;

// Tests by example.
mod catch_up;
mod compaction;
mod create;
mod delivery;
mod known_bugs;
mod large_revisions;
mod reads;
mod rewrites;
mod scale;
mod source;
