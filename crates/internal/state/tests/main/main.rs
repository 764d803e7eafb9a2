//! Tests of the state machine. The keys and their history are tested in `stentor-mvcc`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod damage;
mod relays;
mod snapshots;
mod tables;
