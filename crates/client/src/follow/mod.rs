//! Follows a range for ever: its keys, then its changes, and after a loss of history the difference.
//!
//! | module | purpose |
//! |---|---|
//! | `handle`, `update` | the public API: [`Follow`] and what it yields |
//! | `position` | a point in history, and the event that identifies that history |
//! | `known` | what the program has received, and how a list differs from it; free of I/O |
//! | `task` | watches, and decides how to recover |
//! | `retained` | reads missed changes from the server's retained history |
//! | `list` | reads the existing keys, or the difference |

mod handle;
mod known;
mod list;
mod position;
mod retained;
mod task;
mod update;

pub use handle::Follow;
pub use position::Position;
pub(crate) use task::Report;
pub use update::{Gap, Update};
