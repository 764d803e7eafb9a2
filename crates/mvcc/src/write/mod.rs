//! Writes: validates requests, and evaluates them in groups. The store commits the result.

pub mod check;
pub mod cost;
pub(crate) mod deferred;
pub(crate) mod group;
pub(crate) mod large_delete;
pub mod txn;
