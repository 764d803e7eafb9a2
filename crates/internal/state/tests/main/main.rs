//! Tests of the whole store, against a model and with failing disks.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod checkpoints;
mod failures;
#[cfg(feature = "rocksdb")]
mod formats;
mod model;
mod property;
mod relays;
mod snapshots;
mod space;
mod storage;
