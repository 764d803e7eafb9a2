//! Reads and writes database files of [bbolt](https://github.com/etcd-io/bbolt), the storage engine of etcd.
//!
//! A file consists of *buckets*, which contain pairs of a key and a value, sorted by key. [`Database`] reads a file
//! page by page, so memory use doesn't depend on its size. [`BboltWriter`] creates a new file from sorted pairs. Only
//! top-level buckets are supported, since etcd has no others.

mod format;
mod reader;
mod writer;

pub use format::is_bbolt;
pub(crate) use reader::Database;
pub use reader::Error;
pub(crate) use writer::BboltWriter;

#[cfg(test)]
mod tests;
