//! Follows a range for ever: its keys or what has changed since a position, and then every change.
//!
//! A program that crashes may have handled updates beyond its saved position. Resuming is still correct: each such
//! update either changed nothing, or concerned a key that has changed since the position, which the replayed events or
//! the server's net changes overwrite.
//!
//! A list doesn't name deleted keys. It is therefore delivered as a reset, unless an earlier list of the same run shows
//! which keys the program has.
//!
//! | module | purpose |
//! |---|---|
//! | `handle`, `update` | the public API: [`Follow`] and what it yields |
//! | `status` | whether the updates are up to date |
//! | `position` | a point in history, and its text |
//! | `tracker` | advances a position; free of I/O |
//! | `history` | checks a position against a store; free of I/O |
//! | `known` | what the program has received, and how a list differs from it; free of I/O |
//! | `task` | watches, and decides how to recover |
//! | `identify` | finds the cluster of a saved position |
//! | `reads` | small reads that compare a position with the store |
//! | `list` | reads all keys, or the difference |

mod handle;
mod history;
mod identify;
mod known;
mod list;
mod position;
mod reads;
mod status;
mod task;
mod tracker;
mod update;

pub use handle::Follow;
#[cfg(feature = "raw")]
pub use history::{Past, Replay};
pub use position::Position;
pub(crate) use status::Freshness;
pub use status::{FollowMonitor, FollowStatus};
pub(crate) use task::FollowReport;
#[cfg(feature = "raw")]
pub use tracker::Tracker;
pub use update::{Gap, Reset, Update};
