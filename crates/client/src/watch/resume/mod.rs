//! State machine for a stream and its watchers, free of I/O. Responses and failures are inputs, [`Action`]s are
//! outputs, and time and randomness are arguments. Events for the program go to each watcher's
//! [`WatchBuffer`](crate::watch::buffer::WatchBuffer).
//!
//! # Resuming
//!
//! Each watcher has a cursor, with one invariant: the buffer has received every event below the cursor, and none at or
//! above it. A group outlives its streams. When one breaks:
//!
//! 1. Drop partial revisions. The cursor is still at their start, so the server sends them again in full.
//! 2. Open a new stream, after a pause.
//! 3. Read the store's revision, linearizably. A server accepts a watcher for a future revision, so after a restore from
//!    a backup it would silently wait, and then deliver another history. The headers of the stream can't replace the
//!    read: there, a member that lags looks the same as a store that has lost revisions. Stentor also names its
//!    [epoch](crate::epochs), which shows a loss even after the store has passed the cursor again.
//! 4. Only then create each watcher at its cursor.
//!
//! Only complete revisions and trusted progress notifications move a cursor.
//! `every_watch_receives_the_stores_history_or_a_justified_error` checks this against a model of faulty servers.
//!
//! # Compactions of old etcds
//!
//! etcd before 3.4.36 and 3.5.18 accepts a watcher that starts at the compacted revision, but leaves out the deletes of
//! that revision. So unless the server is known to be free of that bug, a watcher that is behind needs a second read in
//! step 3, at the revision before its cursor. If that is compacted, the watcher is created one revision early. The server
//! then cancels it and names the compacted revision, which the failed read doesn't. Starting early in every case would
//! need no read, but would repeat a revision that may be huge.
//!
//! # Large responses
//!
//! Stentor is asked for fragments. Any other server counts as etcd, whose responses the client splits itself. Such a
//! response can be gigabytes long, and etcd makes all of it again if the watcher is created again. So in two cases, a
//! watcher makes a *detour* over a stream of its own, until it has caught up:
//!
//! - Its buffer overflows in the middle of a response. Its own stream is read only as fast as the program reads.
//! - The response is too large for etcd or a proxy to send. On its own stream, it does ask for fragments.
//!
//! # Silent streams
//!
//! A silent stream is pinged, and given up if it ignores the ping. But the server may just be busy with a large
//! response, and would start it again for each new stream. So each stream that is given up doubles the silence that
//! its watchers accept, until they make progress. There is no limit while etcd makes fragments for a detour. The extra
//! time counts only while the member responds to other calls, so a dead member is left as early as ever.
//!
//! | module | purpose |
//! |---|---|
//! | `group` | the stream, and the watchers that share it |
//! | `watcher` | a single watcher and its cursor |
//! | `create` | create requests in flight, and refusals |
//! | `progress` | progress requests |
//! | `version` | kinds of servers, and etcd versions with known watch bugs |

mod create;
mod group;
mod progress;
mod version;
mod watcher;

#[cfg(test)]
mod tests;

pub(crate) use group::{Action, Counters, GroupOptions, StreamFlow, WatcherGroup};
pub(crate) use version::ServerVersion;
pub(crate) use watcher::{Detour, Spec, StartDistance, StartPoint, Watcher, WatcherId};
