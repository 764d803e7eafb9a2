//! Watch over gRPC. These tests cover what the tests of the engine can't, and repeat each of their cases from the
//! perspective of a client. docs/guarantees.md states what clients can rely on.
//!
//! Most tests run on one thread with a paused clock, which advances only when all tasks are idle. Waiting therefore
//! takes no real time, and missing responses are detected immediately.

pub(crate) mod client;
pub(crate) mod compaction;
mod raw;
pub(crate) mod writes;

pub(crate) mod backpressure;
mod cancel;
mod create;
mod fragments;
mod guarantees;
mod introspection;
mod kubernetes;
mod live;
mod progress;
mod replay;
mod sharing;
mod slow;
mod stream;
