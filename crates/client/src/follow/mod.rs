//! Follows a range for ever: its keys or what has changed since a position, and then every change.
//!
//! A program that crashes has handled updates beyond its saved position. Each of those concerned a key that has changed
//! since that position, or repeated what the program had. So events and the server's net changes overwrite them all. A list
//! doesn't name the deleted keys, and is therefore a reset, unless an earlier list of this run shows what the program has.
//!
//! | module | purpose |
//! |---|---|
//! | `handle`, `update` | the public API: [`Follow`] and what it yields |
//! | `position` | a point in history, and its text |
//! | `tracker` | advances a position, and checks it against a store; free of I/O |
//! | `known` | what the program has received, and how a list differs from it; free of I/O |
//! | `task` | watches, and decides how to recover |
//! | `reads` | small reads that compare a position with the store |
//! | `list` | reads all keys, or the difference |

mod handle;
mod known;
mod list;
mod position;
mod reads;
mod task;
mod tracker;
mod update;

pub use handle::Follow;
pub use position::Position;
pub(crate) use task::Report;
#[cfg(feature = "raw")]
pub use tracker::{Past, Stored, Tracker};
pub use update::{Gap, Reset, Update};
