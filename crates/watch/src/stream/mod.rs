//! The watchers of one client.
//!
//! [`WatchStream`] is the interface. Behind a lock, [`Core`] coordinates the parts, each of which can be read alone:
//!
//! - `watchers.rs` indexes the watchers and matches changes; `slots.rs` stores them, `ids.rs` chooses their ids.
//! - `synced.rs` and `unsynced.rs` keep track of what each watcher has received.
//! - `chunks.rs` provides history, `encoder.rs` encodes responses, and `large.rs` encodes responses that don't fit into
//!   memory.
//! - `progress.rs` schedules progress notifications; `reply.rs` has all other responses without events.
//! - `remote.rs` has the watchers whose events come from the source of a copied store.
//! - `output.rs` sends one response after another.
//! - `report.rs` and `usage.rs` are for introspection and metrics, and `fan_out.rs` is for backpressure.

mod chunks;
mod core;
mod encoder;
mod fan_out;
mod ids;
mod large;
mod output;
mod progress;
mod remote;
mod reply;
mod report;
mod slots;
mod synced;
mod unsynced;
mod usage;
mod watchers;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use prost::Message;
use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use stentor_proto::{EtcdError, KeyInterval, Revision};

use self::core::Core;
pub use self::fan_out::FanOut;
pub use self::report::{StreamReport, WatchStreamHandle, WatcherReport, WatcherState};
use crate::engine::{HistoryRead, Hub, Outbox, ReadDone, RelaySource, SentEvents};
use crate::hub::filter::StreamId;
use crate::hub::inbox::Inbox;
use crate::integrity::{Integrity, InternalError};
use crate::outbox::PIECE_BYTES;
use crate::sync::Mutex;
use crate::watcher::WatcherKey;

/// Default of [`StreamOptions::response_bytes`].
pub(crate) const DEFAULT_RESPONSE_BYTES: usize = 32 << 10;

// An ordinary response is encoded at once, so that its watchers can share it.
const _: () = assert!(DEFAULT_RESPONSE_BYTES <= PIECE_BYTES);

/// Creates the response header for a revision.
pub type HeaderFn = Arc<dyn Fn(Revision) -> ResponseHeader + Send + Sync>;

/// Settings of a [`WatchStream`].
#[derive(Clone)]
pub struct StreamOptions {
    /// Provides the cluster id, member id and term of a header, beside its revision. Must return the same header for
    /// the same revision while the stream is open.
    pub header: HeaderFn,
    /// Maximum encoded size in bytes of a response to a watcher with `fragment`.
    pub fragment_bytes: usize,
    /// Size in bytes at which a response is closed. A revision is never split, so a response may exceed it.
    pub response_bytes: usize,
    /// Identifies the client in reports.
    pub label: Option<Arc<str>>,
    /// Decides what the client may watch.
    pub authority: Arc<dyn Authority>,
    /// Provides the events that the store lacks, if it is the copy of another cluster.
    pub source: Option<Arc<dyn RelaySource>>,
    /// Determines the header of the response that confirms a watcher.
    pub created_revision: CreatedRevision,
}

/// The revision in the header of the response that confirms a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreatedRevision {
    /// The store's revision, as in etcd.
    Current,
    /// The revision before the watcher's start, if that is lower. This is for clients that resume from the header, and
    /// would otherwise skip the events that they have yet to receive.
    BeforeStart,
}

/// Decides which ranges the client of a stream may watch.
///
/// Permissions may change while the stream is open. A change must be visible here before the commits after it are
/// reported to the hub. No event after the change is then sent without permission. Call
/// [`Hub::permissions_changed`] to end the watchers of idle streams as well.
pub trait Authority: Send + Sync {
    /// Returns a number that changes whenever the permissions of the client do.
    fn version(&self) -> u64;

    /// Returns whether the client may watch a range.
    ///
    /// # Errors
    /// Returns the reason for a refusal.
    fn check(&self, range: &KeyInterval) -> Result<(), EtcdError>;

    /// Returns whether the client may keep a watcher after its permissions have changed.
    ///
    /// # Errors
    /// Returns the reason for a refusal.
    fn check_again(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        self.check(range)
    }
}

/// Lets the client watch everything.
struct AllowAll;

impl Authority for AllowAll {
    fn version(&self) -> u64 {
        0
    }

    fn check(&self, _: &KeyInterval) -> Result<(), EtcdError> {
        Ok(())
    }
}

impl Default for StreamOptions {
    /// Headers with only a revision, fragments of up to 2 MiB, responses of about 32 KiB, and permission to watch
    /// everything.
    fn default() -> StreamOptions {
        StreamOptions {
            header: Arc::new(|revision| ResponseHeader {
                revision: revision.get(),
                ..Default::default()
            }),
            fragment_bytes: 2 << 20,
            response_bytes: DEFAULT_RESPONSE_BYTES,
            label: None,
            authority: Arc::new(AllowAll),
            source: None,
            created_revision: CreatedRevision::Current,
        }
    }
}

/// Next step for the caller, after a stream has filled an outbox.
#[must_use = "it says what the stream waits for"]
pub enum FillOutcome {
    /// The outbox is full. Call [`WatchStream::fill`] again when it has room.
    Full,
    /// There is more to send. Yield to other tasks, then call [`WatchStream::fill`] again.
    More,
    /// History has to be read. Run the read and pass its result to [`WatchStream::read_done`], or drop it and call
    /// [`WatchStream::forget_read`].
    Read(HistoryRead),
    /// There is nothing to do until the next request, tick, or [`WatchStream::changed`].
    Idle,
    /// The stream can't continue. End it with an error, without completing a partially sent response: the client
    /// reconnects and resumes after the last revision that it has received completely.
    Broken(StreamError),
}

/// Reason why a stream can't continue. Its watchers lose nothing if they are created again on another stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// A response was sent partially, and compaction has removed the rest. When the client resumes, it learns of the
    /// compaction.
    #[error("the rest of a response was compacted before it was read")]
    IncompleteResponse,
    /// The state of the stream is inconsistent, so it might miss events. This is a bug, which was logged.
    #[error("internal error of the watch stream, resume with a new one")]
    Internal,
    /// The stream's user was deleted, or authentication was enabled after it was opened.
    #[error(
        "the credentials of this watch stream are no longer valid: log in again, and resume with a new one"
    )]
    Credentials,
    /// The storage engine failed. The failure may be transient, or limited to this member. The cause was logged.
    #[error("history can't be read at the moment, resume with a new stream")]
    Storage,
    /// The [`RelaySource`] was replaced, or no longer accepts the credentials of the stream.
    #[error("the source can't continue this watch stream, resume with a new one")]
    Source,
    /// The store was replaced by one with [another history](stentor_mvcc::Commit::is_rewrite). When the client resumes,
    /// it learns whether it has seen changes that are lost.
    #[error("this member has received a store with another history, resume with a new stream")]
    Rewritten,
}

/// Reason why a stream can't send the next response.
enum Stop {
    /// This read has to be done first.
    Read(HistoryRead),
    /// The next events of this watcher don't fit into a message.
    TooLarge(WatcherKey),
    Failed(StreamError),
}

impl From<HistoryRead> for Stop {
    fn from(read: HistoryRead) -> Stop {
        Stop::Read(read)
    }
}

impl From<InternalError> for Stop {
    fn from(_: InternalError) -> Stop {
        Stop::Failed(StreamError::Internal)
    }
}

impl From<Violation> for Stop {
    fn from(violation: Violation) -> Stop {
        InternalError::from(violation).into()
    }
}

/// The watchers of one client: a state machine without I/O.
///
/// The caller passes requests in, and **whenever the client can take more data**, an [`Outbox`] to fill. A slow client
/// costs only the cursors of its watchers, the responses to a few requests, and at most 40 KiB of a partially sent
/// response. Only events from a [`RelaySource`] can take [more](WatchStream::excess_bytes).
pub struct WatchStream {
    shared: Arc<SharedStream>,
    hub: Arc<Hub>,
    /// True while events are held back until the source has confirmed the permissions.
    awaits_permissions: bool,
    excess_bytes: usize,
}

/// The part of a stream that its hub can reach.
pub(crate) struct SharedStream {
    pub(crate) id: StreamId,
    serial: u64,
    pub(crate) inbox: Inbox,
    /// Lets the hub end the stream without taking its lock.
    pub(crate) integrity: Integrity,
    core: Mutex<Core>,
}

impl WatchStream {
    /// Opens a stream without watchers.
    pub fn open(hub: &Arc<Hub>, options: StreamOptions) -> WatchStream {
        let tip = hub.revisions();
        let shared = hub.open(|id, serial| {
            Arc::new_cyclic(|shared| {
                let core = Mutex::new(Core::new(hub, options, tip, shared));
                SharedStream {
                    id,
                    serial,
                    inbox: Inbox::default(),
                    integrity: Integrity::default(),
                    core,
                }
            })
        });

        WatchStream {
            shared,
            hub: hub.clone(),
            awaits_permissions: false,
            excess_bytes: 0,
        }
    }

    /// Returns whether the stream takes further requests. It refuses while many responses are unsent (backpressure), so
    /// that a client that sends requests without reading can't fill memory.
    pub fn accepts_requests(&self) -> bool {
        self.shared.core.lock().output.accepts_requests()
    }

    /// Handles any request.
    pub fn request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create),
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(),
            // An empty request, or one of a newer protocol version.
            None => {}
        }
    }

    /// Creates a watcher, and queues a response that confirms or refuses it.
    pub fn create(&mut self, request: WatchCreateRequest) {
        self.shared.core.lock().create(&self.shared, &request);
    }

    /// Cancels a watcher and queues the confirmation. A watcher that the server has cancelled is confirmed too, since
    /// the client may wait for that. Does nothing for other ids.
    pub fn cancel(&mut self, id: i64) {
        self.shared.core.lock().cancel(&self.shared, id);
    }

    /// Requests one progress notification for the whole stream. It is sent once all watchers are synced. A stream
    /// without watchers never sends one. If only the [`RelaySource`] has the keys of a watcher, the watchers have no common
    /// position, and each gets a notification of its own.
    pub fn request_progress(&mut self) {
        self.shared.core.lock().request_progress();
    }

    /// Returns whether any watcher needs [`WatchStream::tick`].
    pub fn wants_ticks(&self) -> bool {
        self.shared.core.lock().wants_ticks()
    }

    /// Call this at every `--watch-progress-notify-interval`. Synced watchers with `progress_notify` that received no
    /// event since the last tick get a progress notification.
    pub fn tick(&mut self) {
        self.shared.core.lock().tick();
    }

    /// Prepares for shutdown: synced watchers with `progress_notify` get a final progress notification, from which
    /// clients can resume.
    pub fn stop(&mut self) {
        self.shared.core.lock().stop();
    }

    /// Writes responses to the outbox until it is full or nothing is left to send.
    pub fn fill(&mut self, out: &mut dyn Outbox) -> FillOutcome {
        let mut core = self.shared.core.lock();
        let outcome = core.fill(&self.shared, out);
        self.awaits_permissions = core.awaits_permissions();
        self.excess_bytes = core.output.excess_bytes();
        outcome
    }

    /// Returns how many bytes of responses the last [`WatchStream::fill`] has left in memory, beyond the usual 40 KiB.
    ///
    /// A remote watcher's events aren't in the local history, so the stream keeps a whole [`SourceItem`] until it is
    /// sent. Streams share equal events [up to a limit](crate::engine::HubOptions::remote_bytes), and only the rest
    /// counts here. To bound the memory of many slow clients, the caller must count these bytes.
    ///
    /// [`SourceItem`]: crate::engine::SourceItem
    pub fn excess_bytes(&self) -> usize {
        self.excess_bytes
    }

    /// Accepts the result of a [`FillOutcome::Read`].
    pub fn read_done(&mut self, done: ReadDone) {
        self.shared.core.lock().read_done(&self.shared, done);
    }

    /// Abandons a [`FillOutcome::Read`]. The next call of [`WatchStream::fill`] requests what is still needed.
    pub fn forget_read(&mut self) {
        self.shared.core.lock().forget_read();
    }

    /// Returns whether the last response was sent completely, so that the stream can end without truncating one.
    pub fn is_between_responses(&self) -> bool {
        self.shared.core.lock().output.is_between_responses()
    }

    /// Returns why the stream can't continue, once [`WatchStream::fill`] has returned [`FillOutcome::Broken`].
    pub fn error(&self) -> Option<StreamError> {
        self.shared.core.lock().output.error()
    }

    /// Returns approximately the lowest revision that any watcher still needs. Returns `None` while a watcher replays
    /// changes from before its creation. Of many unsynced watchers, only those count that have waited longest.
    pub fn live_cursor(&self) -> Option<Revision> {
        self.shared.core.lock().live_cursor(&self.shared)
    }

    /// Returns how many events a change causes on this stream. Each entry applies from its key up to the next entry's
    /// key.
    ///
    /// Visits every watcher. Leaves out those that never had an event, and further ranges once the result has reached
    /// about `max_bytes`.
    pub fn fan_out(&self, max_bytes: usize) -> Vec<(Bytes, FanOut)> {
        fan_out::of(&self.shared.core.lock().watchers, max_bytes)
    }

    /// Returns the number of the stream, which is unique within the process.
    pub fn id(&self) -> u64 {
        self.shared.serial
    }

    /// Returns whether any watcher is catching up from history.
    pub fn has_unsynced(&self) -> bool {
        !self.shared.core.lock().unsynced.is_empty()
    }

    /// Returns the events and bytes sent on this stream.
    pub fn sent(&self) -> SentEvents {
        self.shared.core.lock().usage.sent
    }

    /// Returns the next response, decoded. Returns `None` if there is nothing to send, or if the stream can't continue:
    /// see [`WatchStream::error`]. Blocks while it reads history.
    pub fn next_response(&mut self) -> Option<WatchResponse> {
        let mut response = OneResponse::default();
        loop {
            let outcome = self.fill(&mut response);
            if response.is_complete() {
                return self.decode(&response);
            }

            match outcome {
                FillOutcome::Read(read) => self.read_done(read.run()),
                FillOutcome::Full | FillOutcome::More => {}
                FillOutcome::Idle | FillOutcome::Broken(_) => return None,
            }
        }
    }

    /// Waits for the next response and decodes it. `run` runs the reads of history, which may block. Returns `None` if
    /// `run` fails, or if the stream can't continue: see [`WatchStream::error`].
    ///
    /// Not cancel safe: a response that was taken partially is lost, so the stream must be dropped with the future.
    pub async fn response<R, E>(&mut self, run: impl Fn(HistoryRead) -> R) -> Option<WatchResponse>
    where
        R: Future<Output = Result<ReadDone, E>>,
    {
        let mut response = OneResponse::default();
        loop {
            let outcome = self.fill(&mut response);
            if response.is_complete() {
                return self.decode(&response);
            }

            match outcome {
                FillOutcome::Read(read) => self.read_done(run(read).await.ok()?),
                FillOutcome::Full | FillOutcome::More => {}
                FillOutcome::Idle => self.changed().await,
                FillOutcome::Broken(_) => return None,
            }
        }
    }

    fn decode(&self, response: &OneResponse) -> Option<WatchResponse> {
        // The encoding matches prost's, which tests verify.
        match WatchResponse::decode(&response.bytes[..]) {
            Ok(response) => Some(response),
            Err(error) => {
                let violation = bug!("a response is not encoded correctly: {error}");
                self.shared.core.lock().output.fail_for(violation);
                None
            }
        }
    }

    /// Ready if there may be something to send. Otherwise the task is woken as soon as there is.
    pub fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.shared.inbox.poll(cx, || {
            if self.awaits_permissions {
                // No event can be sent now. A tip of zero hides the revisions in the inbox, which would keep the task
                // spinning.
                Revision::ZERO
            } else {
                self.hub.revision()
            }
        })
    }

    /// Waits until there may be something to send. Returns at once if there already is.
    ///
    /// Cancel safe: dropping the future loses nothing.
    pub async fn changed(&mut self) {
        poll_fn(|cx| self.poll_changed(cx)).await;
    }

    /// Returns the number of watchers.
    pub fn len(&self) -> usize {
        let core = self.shared.core.lock();
        core.watchers.len() + core.remote_watchers().count()
    }

    /// Returns whether the stream has no watchers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        // Leave the filter before giving up the id, which the next stream may reuse.
        self.shared.core.lock().close(&self.shared);
        self.hub.close(self.shared.id);
    }
}

/// An outbox that takes a single response of any size.
#[derive(Default)]
pub(crate) struct OneResponse {
    len: Option<usize>,
    pub(crate) bytes: Vec<u8>,
}

impl OneResponse {
    pub(crate) fn is_complete(&self) -> bool {
        self.room() == 0
    }
}

impl Outbox for OneResponse {
    fn room(&self) -> usize {
        self.len.map_or(usize::MAX, |len| len - self.bytes.len())
    }

    fn begin(&mut self, len: usize) {
        self.len = Some(len);
        self.bytes.reserve_exact(len);
    }

    fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use stentor_conventions::invariants::planned;

    use super::*;
    use crate::tests::{create_confirmed, empty_store, put_key};
    use crate::watcher::WatcherKey;

    fn watch_from(hub: &Arc<Hub>, start_revision: i64) -> WatchStream {
        let mut stream = WatchStream::open(hub, StreamOptions::default());
        let request = WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..Default::default()
        };
        create_confirmed(&mut stream, request);
        stream
    }

    #[test]
    fn streams_that_may_miss_events_end_with_an_error() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = watch_from(&hub, 0);
        put_key(&store, "k", 0);

        // Looks up a watcher that must exist and doesn't.
        let unknown = WatcherKey {
            slot: 7,
            generation: 0,
        };
        let core = &stream.shared.core;
        let is_found = planned::expect("its watcher is gone", || {
            core.lock().watchers.existing_mut(unknown).is_ok()
        });
        assert!(!is_found);

        assert_eq!(stream.error(), None);
        assert!(stream.next_response().is_none());
        assert_eq!(
            (stream.error(), stream.sent().events),
            (Some(StreamError::Internal), 0)
        );

        // The client resumes with a new stream.
        let response = watch_from(&hub, 2).next_response().unwrap();
        assert_eq!(response.events.len(), 1);
    }
}
