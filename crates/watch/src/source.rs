//! Access to the cluster of which the local store is a copy.

use std::pin::Pin;
use std::task::{Context, Poll};

use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::Event;
use stentor_proto::{EtcdError, KeyInterval, Revision};

/// A cluster with the same revisions as the local store, and possibly more keys and older history.
///
/// A watcher that needs events which the local store lacks is *remote*: it receives them from the source, and continues
/// locally as soon as it can. The methods are called while the stream is locked, so they must not block.
pub trait RelaySource: Send + Sync {
    /// Returns whether the local store has all keys of a range. The result never changes.
    fn is_copied(&self, range: &KeyInterval) -> bool;

    /// Starts to read events, until the returned watch is dropped. The request has a start revision.
    fn watch(&self, request: WatchCreateRequest) -> Box<dyn SourceWatch>;

    /// Returns the revision below which delivered events are *void*, if any: they may differ from the source's current
    /// history. Watchers that may have received such events are cancelled as compacted, so that their clients read
    /// their keys again. Call [`Hub::permissions_changed`](crate::engine::Hub::permissions_changed) to reach idle
    /// streams.
    fn void_below(&self) -> Option<Revision>;

    /// Returns a number that changes after the client's permissions at the source may have changed.
    fn permissions_version(&self) -> u64;

    /// Asks which of these ranges the client may no longer watch. The stream sends no events until it has the result.
    fn check_permissions(&self, ranges: Vec<KeyInterval>) -> PermissionCheck;
}

/// Future for the ranges that a [`RelaySource`] refuses, with the reasons. `None` ends the stream, so that the client
/// resumes with new credentials.
pub type PermissionCheck =
    Pin<Box<dyn Future<Output = Option<Vec<(KeyInterval, EtcdError)>>> + Send>>;

/// A watch at the [`RelaySource`], which yields the events of one remote watcher. Polled only while the client can take more data.
pub trait SourceWatch: Send {
    /// Returns the next item, or wakes the task when there is one.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<SourceItem>;

    /// Requests a [`SourceItem::Progress`]. There may be none until the source has a newer revision.
    fn request_progress(&mut self);
}

/// An item of a [`SourceWatch`].
#[derive(Debug)]
pub enum SourceItem {
    /// Events of complete revisions, in order.
    Events(Vec<Event>),
    /// A response of a gap, if the request asked for net changes: which part it is, the revision in its header, and its
    /// changes. A gap is interrupted only by the end of the watcher or the stream.
    Gap(GapPart, Revision, Vec<Event>),
    /// Every event up to this revision was yielded.
    Progress(Revision),
    /// The source has compacted its history at this revision. Ends the watcher.
    Compacted(Revision),
    /// The source refuses the watcher with this message. Ends the watcher.
    Failed(String),
    /// The source no longer has the history of the local store. Ends the stream.
    Lost,
}
