//! Watchers over a [`stentor_mvcc::Store`], independent of gRPC, clocks and async runtimes.
//!
//! A watcher is a key range, options and a *cursor*: the next revision it needs. No event is queued for it. A
//! [`WatchStream`] encodes responses into an [`Outbox`] while that has room, so a client that stops reading costs only
//! its cursors. Missed events are read again, from recent commits in memory or from history on disk. If compaction has
//! removed one, the watcher is cancelled with the compacted revision. A watcher that has missed nothing continues.
//!
//! To watch keys in your own program, use [`store::WatchableStore`]. The rest is for those who serve watches to others:
//!
//! - [`Hub`]: observes a store, keeps its recent commits, and wakes the streams that a commit concerns.
//! - [`WatchStream`]: the watchers of one client. A state machine: requests go in, responses come out.
//! - [`History`]: provides the events that are no longer in memory. Implemented for `Store`.
//! - [`Source`]: provides the events that the store lacks, if it is the copy of another cluster.
//! - [`OpenStream`]: introspection of a stream.
//!
//! ```
//! use std::sync::Arc;
//! use stentor_mvcc::{Store, engine::memory};
//! use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
//! use stentor_watch::{Hub, StreamOptions, Authority, WatchStream};
//!
//! let store = Arc::new(Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?);
//! let hub = Hub::new(&store, Default::default());
//! let mut stream = WatchStream::open(&hub, StreamOptions::default());
//! stream.create(WatchCreateRequest { key: "hello".into(), ..Default::default() });
//! assert!(stream.next_response().is_some_and(|response| response.created));
//!
//! store.put(PutRequest { key: "hello".into(), value: "world".into(), ..Default::default() })?;
//! let response = stream.next_response().expect("the event");
//! assert_eq!(response.events[0].kv.as_ref().map(|kv| kv.mod_revision), Some(2));
//! assert!(stream.next_response().is_none());
//! # Ok::<(), stentor_mvcc::Error>(())
//! ```

#[cfg(feature = "store")]
pub mod store;

mod catch_up; // How an unsynced watcher finds what it has missed.
mod history; // Where events come from: chunks of history, on disk and in memory.
mod hub; // What all streams share, and which of them a commit wakes.
mod stream; // The watchers of one client, and their responses.

// What a stream exchanges with its caller.
mod outbox;
mod read;
mod source;

mod collections;
mod counts;
mod integrity;
mod sync;
mod watcher;

pub use counts::{Canceled, ChangesRead, Gauges, Sent};
pub use history::{History, HistoryView};
pub use hub::{CompactedStart, Hub, HubOptions, Tip};
pub use outbox::Outbox;
pub use read::{Read, ReadDone};
pub use source::{Feed, FeedItem, PermissionCheck, Source};
pub use stream::{
    Authority, FanOut, HeaderFn, Next, OpenStream, StreamError, StreamOptions, StreamReport, WatchStream,
    WatcherReport, WatcherState,
};

/// Runs the example of the README as a test.
#[cfg(all(doctest, feature = "rocksdb"))]
#[doc = include_str!("../README.md")]
struct Readme;

// Lets a test include the example.
#[cfg(all(test, feature = "rocksdb"))]
extern crate self as stentor_watch;
