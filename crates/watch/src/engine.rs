//! The watch engine, for servers: it serves etcd's Watch protocol over a [`stentor_mvcc::Store`], independent of gRPC,
//! clocks and async runtimes.
//!
//! A watcher is a key range, options and a *cursor*: the next revision it needs. No event is queued for it. A
//! [`WatchStream`] encodes responses into an [`Outbox`] while that has room, so a client that stops reading costs only
//! its cursors. Missed events are read again, from recent commits in memory or from history on disk. If compaction has
//! removed one, and no archive has it, the watcher is cancelled with the compacted revision, unless it has asked for the
//! last change of each key instead.
//!
//! Only Stentor's own crates use this module, and it may change in any release. Programs use `WatchableStore`.
//! The parts of the engine are:
//!
//! - [`Hub`]: observes a store, keeps its recent commits, and wakes the streams that a commit concerns.
//! - [`WatchStream`]: the watchers of one client. A state machine: requests go in, responses come out.
//! - [`HistoryProvider`]: provides the events that are no longer in memory. Implemented for `Store`.
//! - [`RelaySource`]: provides the events that the store lacks, if it is the copy of another cluster.
//! - [`WatchStreamHandle`]: introspection of a stream.
//!
//! ```
//! use std::sync::Arc;
//! use stentor_mvcc::{Store, engine::memory::MemoryEngine};
//! use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
//! use stentor_watch::engine::{Hub, StreamOptions, WatchStream};
//!
//! let store = Arc::new(Store::open(MemoryEngine::default(), Default::default())?);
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

pub use crate::counts::{Canceled, ChangesRead, Gauges, SentEvents, Survived};
pub use crate::history::{HistoryProvider, HistoryView};
pub use crate::hub::{CompactedStart, Hub, HubOptions, StoreRevisions};
pub use crate::outbox::Outbox;
pub use crate::read::{HistoryRead, ReadDone};
pub use crate::source::{PermissionCheck, RelaySource, SourceItem, SourceWatch};
pub use crate::stream::{
    Authority, CreatedRevision, FanOut, FillOutcome, HeaderFn, StreamError, StreamOptions,
    StreamReport, WatchStream, WatchStreamHandle, WatcherReport, WatcherState,
};
