//! State machine for a stream and its watchers, free of I/O. Responses and failures are inputs, [`Action`]s are
//! outputs, and time and randomness are arguments. Events for the program go to each watcher's
//! [`Buffer`](crate::watch::buffer::Buffer).
//!
//! A group outlives its streams. When one breaks, the group requests another after a pause, reads the store once to
//! verify that its history is still the same, and creates every watcher again at its first undelivered revision. See
//! docs/reference/client.md for the states.
//!
//! | module | purpose |
//! |---|---|
//! | `group` | the stream, and the watchers that share it |
//! | `watcher` | a single watcher and its cursor |
//! | `create` | create requests in flight, and refusals |
//! | `progress` | progress requests |
//! | `version` | etcd versions with known watch bugs |

mod create;
mod group;
mod progress;
mod version;
mod watcher;

#[cfg(test)]
mod tests;

pub(crate) use group::{Action, Counters, GroupOptions, WatcherGroup};
pub(crate) use version::ServerVersion;
pub(crate) use watcher::{Distance, Spec, Start, Watcher, WatcherId};
