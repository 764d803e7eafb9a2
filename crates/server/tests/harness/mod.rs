//! The parts of `stentor-harness` that most tests use.

#[cfg(all(feature = "binary", feature = "rocksdb"))]
pub(crate) use stentor_harness::in_process::corrupt;
pub(crate) use stentor_harness::in_process::{Setup, TIMEOUT, TestMember, until};
pub(crate) use stentor_harness::requests::{get, prefixed, put, refused, revision};
