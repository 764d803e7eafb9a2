//! Reads and writes of keys.
//!
//! | module | purpose |
//! |---|---|
//! | `calls` | get, put and delete |
//! | `conditional` | writes that depend on the state of their key |
//! | `put_all` | puts many pairs in few transactions |
//! | `count` | counts keys |
//! | `list`, `pages` | lists a range of any size in pages |
//! | `read_point` | keeps several requests at the same revision of the same cluster |

mod calls;
mod conditional;
mod count;
mod list;
mod page_size;
mod pages;
mod put_all;
mod read_point;

pub use calls::{Delete, Get, Put, PutPrev, Written};
pub use conditional::{ConditionalDelete, ConditionalPut};
pub use count::Count;
pub use list::ListBuilder;
pub use pages::Pages;
pub use put_all::PutAll;
#[cfg(feature = "history")]
pub(crate) use put_all::{MAX_TXN_BYTES, MAX_TXN_OPS, exceeds_txn_limits};
pub use read_point::ReadPoint;
pub use stentor_proto::kv::{Deleted, Listing};
