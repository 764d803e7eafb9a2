//! A watch stream that separates the responses to requests, progress notifications, and the events of each watcher.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
pub use stentor_checks::ledger::revision_of;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchProgressRequest};
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use stentor_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::client::Client;

/// Maximum time for a response or an event on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between progress requests. etcd doesn't respond while a watcher catches up, so the request is repeated.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// A progress notification, with the number of events that each watcher had received before it.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct ProgressNotification {
    pub revision: i64,
    pub seen: HashMap<i64, usize>,
}

/// A response that confirms or cancels a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Confirmation {
    pub watch_id: i64,
    /// True if the header contains cluster, member and term.
    pub has_full_header: bool,
    pub revision: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub cancel_reason: String,
}

/// A watch stream.
pub struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
    confirmations: VecDeque<Confirmation>,
    live: HashMap<i64, Vec<Event>>,
    /// Watchers cancelled by the server, for which no cancel request was sent yet.
    ended_by_server: HashSet<i64>,
    /// Watchers cancelled by the server and then by a request. The second confirmation is skipped.
    twice: HashSet<i64>,
    notifications: Vec<ProgressNotification>,
    /// Revision of the last notification for the whole stream.
    last_requested: i64,
    fragment_of: Option<i64>,
    violations: Vec<String>,
}

impl Stream {
    /// Opens a stream.
    pub fn open(client: &Client) -> Stream {
        Stream::open_with(client, MetadataMap::new())
    }

    /// Opens a stream with this metadata, which may contain a token.
    pub fn open_with(client: &Client, metadata: MetadataMap) -> Stream {
        let (requests, to_send) = mpsc::channel(1024);
        let mut client = client.watch.clone();
        let request = Request::from_parts(
            metadata,
            Extensions::default(),
            ReceiverStream::new(to_send),
        );
        let responses = spawn_call(async move { client.watch(request).await });

        Stream {
            requests,
            responses,
            confirmations: VecDeque::new(),
            live: HashMap::new(),
            ended_by_server: HashSet::new(),
            twice: HashSet::new(),
            notifications: Vec::new(),
            last_requested: 0,
            fragment_of: None,
            violations: Vec::new(),
        }
    }

    /// Sends a create request.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn create(&self, create: WatchCreateRequest) -> Result<()> {
        self.send(Some(RequestUnion::CreateRequest(create))).await
    }

    /// Sends a cancel request.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn cancel(&mut self, watch_id: i64) -> Result<()> {
        if self.ended_by_server.remove(&watch_id) {
            self.twice.insert(watch_id);
        }
        self.send(Some(RequestUnion::CancelRequest(WatchCancelRequest {
            watch_id,
        })))
        .await
    }

    /// Sends a progress request.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn progress(&self) -> Result<()> {
        self.send(Some(RequestUnion::ProgressRequest(WatchProgressRequest {})))
            .await
    }

    /// Sends an empty request.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn send_empty(&self) -> Result<()> {
        self.send(None).await
    }

    async fn send(&self, request_union: Option<RequestUnion>) -> Result<()> {
        self.requests
            .send(WatchRequest { request_union })
            .await
            .map_err(|_| anyhow!("the watch stream has ended"))
    }

    /// Returns the next response to a create or cancel request.
    ///
    /// # Errors
    /// There is no response in time, or the stream ends.
    pub async fn confirmation(&mut self) -> Result<Confirmation> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(confirmation) = self.confirmations.pop_front() {
                return Ok(confirmation);
            }
            self.receive(deadline)
                .await
                .context("waiting for the response to a create or cancel request")?;
        }
    }

    /// Waits until a watcher has received `count` events of a revision, or an event of a later one. Also returns after
    /// the timeout.
    ///
    /// # Errors
    /// The stream ends.
    pub async fn await_events(&mut self, watch_id: i64, revision: i64, count: usize) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while let Some(events) = self.live.get(&watch_id)
            && !has_reached(events, revision, count)
        {
            if Instant::now() >= deadline {
                return Ok(());
            }
            self.receive_until(deadline).await?;
        }
        Ok(())
    }

    /// Waits until a watcher has received an event at or above this revision.
    ///
    /// # Errors
    /// There is no such event in time, or the stream ends.
    pub async fn await_revision(&mut self, watch_id: i64, revision: i64) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while let Some(events) = self.live.get(&watch_id)
            && last_revision(events) < revision
        {
            self.receive(deadline)
                .await
                .with_context(|| format!("waiting for an event of revision {revision}"))?;
        }
        Ok(())
    }

    /// Requests progress repeatedly until a new notification reports this revision or a later one.
    ///
    /// # Errors
    /// There is no such notification in time, or the stream ends.
    pub async fn await_notification(&mut self, revision: i64) -> Result<()> {
        self.last_requested = 0;
        let deadline = Instant::now() + TIMEOUT;
        while self.last_requested < revision {
            if Instant::now() >= deadline {
                bail!("no progress notification for revision {revision} within {TIMEOUT:?}");
            }
            self.progress().await?;
            let ask_again = Instant::now() + REQUEST_INTERVAL;
            while self.last_requested < revision && self.receive_until(ask_again).await? {}
        }
        Ok(())
    }

    /// Processes one response. Returns false if there is none before the deadline.
    async fn receive_until(&mut self, deadline: Instant) -> Result<bool> {
        let Ok(response) = timeout_at(deadline, self.responses.recv()).await else {
            return Ok(false);
        };
        match response {
            Some(Ok(response)) => self.take(response),
            Some(Err(status)) => bail!("the watch stream ended: {status}"),
            None => bail!("the watch stream ended without an error"),
        }
        Ok(true)
    }

    async fn receive(&mut self, deadline: Instant) -> Result<()> {
        if self.receive_until(deadline).await? {
            Ok(())
        } else {
            bail!("no response within {TIMEOUT:?}")
        }
    }

    /// Processes all responses that have arrived, without waiting.
    pub fn drain(&mut self) {
        while let Ok(Ok(response)) = self.responses.try_recv() {
            self.take(response);
        }
    }

    fn take(&mut self, response: WatchResponse) {
        let id = response.watch_id;
        if let Some(open) = self.fragment_of
            && (open != id || response.events.is_empty())
        {
            self.violations.push(format!(
                "a response for watcher {id} between two fragments for watcher {open}"
            ));
        }

        if response.created || response.canceled {
            self.take_confirmation(&response);
        } else if response.events.is_empty() {
            self.take_notification(&response);
        } else {
            self.take_events(response);
        }
    }

    fn take_confirmation(&mut self, response: &WatchResponse) {
        let id = response.watch_id;
        let has_ended = response.canceled && !response.created;
        if has_ended && !self.live.contains_key(&id) && self.twice.remove(&id) {
            return;
        }

        if response.created && !response.canceled {
            self.live.insert(id, Vec::new());
        } else if has_ended {
            self.live.remove(&id);
            if response.compact_revision > 0 || !response.cancel_reason.is_empty() {
                self.ended_by_server.insert(id);
            }
        }

        let header = response.header.unwrap_or_default();
        self.confirmations.push_back(Confirmation {
            watch_id: id,
            has_full_header: header.cluster_id != 0
                && header.member_id != 0
                && header.raft_term != 0,
            revision: header.revision,
            created: response.created,
            canceled: response.canceled,
            compact_revision: response.compact_revision,
            cancel_reason: response.cancel_reason.clone(),
        });
    }

    fn take_notification(&mut self, response: &WatchResponse) {
        // A notification with a watcher's own id applies to that watcher only.
        let watchers = self
            .live
            .iter()
            .filter(|(id, _)| response.watch_id == -1 || response.watch_id == **id);
        let seen = watchers.map(|(id, events)| (*id, events.len())).collect();
        let revision = response.header.unwrap_or_default().revision;
        self.notifications
            .push(ProgressNotification { revision, seen });
        if response.watch_id == -1 {
            self.last_requested = revision;
        }
    }

    fn take_events(&mut self, mut response: WatchResponse) {
        let id = response.watch_id;
        let continued = self.fragment_of == Some(id);
        self.fragment_of = response.fragment.then_some(id);
        let Some(events) = self.live.get_mut(&id) else {
            self.violations
                .push(format!("events for watcher {id}, which doesn't exist"));
            return;
        };

        let first = response.events.first().map_or(0, revision_of);
        let before = last_revision(events);
        if first < before || first == before && !continued {
            self.violations.push(format!(
                "watcher {id}: revision {first} was received after {before}"
            ));
        }

        events.append(&mut response.events);
        let header = response.header.unwrap_or_default().revision;
        if header < last_revision(events) {
            self.violations.push(format!(
                "watcher {id}: the header revision {header} is below that of an event"
            ));
        }
    }

    /// Returns the ids of the live watchers.
    pub fn live(&self) -> Vec<i64> {
        self.live.keys().copied().collect()
    }

    /// Returns whether a watcher has been created and not cancelled.
    pub fn is_live(&self, watch_id: i64) -> bool {
        self.live.contains_key(&watch_id)
    }

    /// Sends cancel requests for watchers that the server has cancelled. Until then etcd responds to no progress requests,
    /// and considers their ids in use.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn forget_compacted(&mut self) -> Result<()> {
        for id in self.ended_by_server.iter().copied().collect::<Vec<_>>() {
            self.cancel(id).await?;
        }
        Ok(())
    }

    /// Returns the events that a live watcher has received.
    pub fn events(&self, watch_id: i64) -> &[Event] {
        self.live.get(&watch_id).map_or(&[], Vec::as_slice)
    }

    /// Removes and returns the progress notifications received so far.
    pub fn take_notifications(&mut self) -> Vec<ProgressNotification> {
        std::mem::take(&mut self.notifications)
    }

    /// Returns the detected violations of the protocol.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }
}

/// Makes a streaming call in a separate task, since etcd sends no headers before its first response. Returns the
/// responses, and the error that ends them.
pub(crate) fn spawn_call<T: Send + 'static>(
    call: impl Future<Output = Result<Response<Streaming<T>>, Status>> + Send + 'static,
) -> mpsc::UnboundedReceiver<Result<T, Status>> {
    let (received, responses) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut stream = match call.await {
            Ok(response) => response.into_inner(),
            Err(status) => return drop(received.send(Err(status))),
        };
        while let Some(response) = stream.message().await.transpose() {
            let ended = response.is_err();
            if received.send(response).is_err() || ended {
                return;
            }
        }
    });
    responses
}

/// Returns whether the events end with at least `count` events of a revision, or with a later revision.
fn has_reached(events: &[Event], revision: i64, count: usize) -> bool {
    let newest_first = events.iter().rev();
    let of_revision = newest_first.take_while(|event| revision_of(event) == revision);
    last_revision(events) > revision || of_revision.count() >= count
}

fn last_revision(events: &[Event]) -> i64 {
    events.last().map_or(0, revision_of)
}
