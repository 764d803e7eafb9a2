//! Tests of the journal and its databases.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod postgres;
mod protocol;
