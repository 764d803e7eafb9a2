//! Reads. A [`View`](view::View) holds one published state, and answers from its key index and from history.

mod batch;
mod cost;
pub(crate) mod encode;
pub(crate) mod hash;
pub(crate) mod limits;
pub(crate) mod list_cache;
pub(crate) mod pairs;
pub(crate) mod range;
pub(crate) mod segments;
pub(crate) mod source;
pub(crate) mod state;
pub(crate) mod view;
