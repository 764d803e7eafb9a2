//! Reads. A [`View`](view::View) holds one published state, and serves them from its key index and from history.
//!
//! A response is built in three layers: `range` selects keys, `cursor` reads their pairs a piece at a time, and `encoder`
//! puts the pieces into a message.

mod by_value;
pub(crate) mod cache;
pub(crate) mod cursor;
pub(crate) mod encoder;
pub(crate) mod footprint;
pub(crate) mod gap;
pub(crate) mod hash;
mod pairs;
pub(crate) mod range;
pub(crate) mod source;
pub(crate) mod state;
pub(crate) mod view;

#[cfg(test)]
mod tests;
