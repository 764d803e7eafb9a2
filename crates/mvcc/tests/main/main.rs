//! Tests of the whole store, against a model and with failing disks.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod application;
mod checkpoints;
mod checksums;
mod failures;
mod gaps;
mod history;
mod large_deletes;
mod model;
mod property;
mod requests;
mod snapshots;
mod space;
mod storage;
