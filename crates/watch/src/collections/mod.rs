//! Data structures that know nothing about watchers.

pub(crate) mod revision_queue;
pub(crate) mod span;
pub(crate) mod tree;
