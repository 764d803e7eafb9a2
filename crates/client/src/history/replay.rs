use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::{FusedStream, Stream};
use futures_util::StreamExt;
use stentor_proto::debug_fields;
use stentor_proto::historypb::{ChangesRequest, ChangesResponse, Position};
use stentor_proto::mvccpb::{Event, event::EventType};

use crate::awaitable::awaitable;
use crate::history::calls::Calls;
use crate::history::feed::{Feed, Output};
use crate::history::version::without_key;
use crate::history::{History, Moment, Stamp};
use crate::keyspace::revision;
use crate::kv::ReadPoint;
use crate::{Batch, Client, Error, ErrorKind, KeyRange, Result, Revision, WatchEvent, WatchItem};

/// Request for a [`Replay`]; see [`History::watch`]. Await it to start.
///
/// # Errors
/// Returns the errors of [`History::resolve`]. All others, including
/// [`PermissionDenied`](ErrorKind::PermissionDenied), are the last item of the stream.
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone, Debug)]
#[must_use = "a replay starts when it is awaited"]
pub struct ReplayBuilder {
    client: Client,
    range: KeyRange,
    since: Moment,
    prev_kv: bool,
}

/// Stream of the past and future changes to a range of keys, without gaps or repetitions; see [`History::watch`].
///
/// Use it as a [`Stream`] or call [`next`](Self::next). Like a [`Watch`](crate::Watch), it waits for an available
/// member indefinitely, and ends only with a permanent error. Unlike a watch, it survives compaction as long as the
/// server keeps the history that it needs; otherwise, it ends with [`OutsideHistory`](ErrorKind::OutsideHistory).
#[must_use = "a replay that is dropped is cancelled"]
pub struct Replay {
    since: Stamp,
    batches: Feed<Batch>,
}

impl History {
    /// Returns every change to a range after a moment, and then continues with new changes as they happen.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    /// use stentor_client::KeyRange;
    /// use stentor_client::history::Moment;
    ///
    /// let since = Moment::Ago(Duration::from_secs(600));
    /// let mut changes = client.history().watch(KeyRange::prefix("/app/"), since).await?;
    /// while let Some(batch) = changes.next().await {
    ///     for event in batch? {
    ///         println!("{:?} {:?}", event.kind(), event.kv());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, range: KeyRange, since: impl Into<Moment>) -> ReplayBuilder {
        ReplayBuilder { client: self.client.clone(), range, since: since.into(), prev_kv: false }
    }
}

impl ReplayBuilder {
    /// Includes the previous pair in each event; see [`WatchEvent::prev`].
    pub fn prev_kv(mut self) -> Self {
        self.prev_kv = true;
        self
    }

    async fn start(self) -> Result<Replay> {
        let mut calls = Calls::new(&self.client);
        let since = Stamp::read(calls.resolve(Some(self.since)).await?.at)?;
        let ReplayBuilder { range, prev_kv, .. } = self;
        let batches = Feed::spawn(|output| Task { calls, range, prev_kv, seen: since.revision, output }.run())?;
        Ok(Replay { since, batches })
    }
}

awaitable!(ReplayBuilder::start -> Replay);

impl Replay {
    /// Returns the next changes, or `None` after an error. Each revision of a batch is complete.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Batch>> {
        StreamExt::next(self).await
    }

    /// Returns the revision after which the changes begin.
    pub fn since(&self) -> Stamp {
        self.since
    }
}

impl Stream for Replay {
    type Item = Result<Batch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.batches.poll_next(cx)
    }
}

impl FusedStream for Replay {
    fn is_terminated(&self) -> bool {
        self.batches.has_ended()
    }
}

debug_fields!(Replay { since });

/// Alternates between reading history and watching.
struct Task {
    calls: Calls,
    range: KeyRange,
    prev_kv: bool,
    /// Revision after which the next read or watch begins.
    seen: Revision,
    output: Output<Batch>,
}

impl Task {
    async fn run(mut self) -> Result<()> {
        loop {
            self.catch_up().await?;
            match self.watch().await {
                Err(error) if error.kind() == ErrorKind::Compacted => {}
                ended => return ended,
            }
        }
    }

    /// Delivers the changes up to the newest revision.
    async fn catch_up(&mut self) -> Result<()> {
        let namespace = self.calls.client.namespace.clone();
        let (key, range_end) = namespace.to_wire(self.range.covering())?;
        let start = Some(Position { revision: self.seen.next().get(), sub: 0 });
        let mut request = ChangesRequest { key, range_end, start, prev_kv: self.prev_kv, ..ChangesRequest::default() };
        let mut events = Vec::new();
        loop {
            let page = self.page(&request).await?;
            let next = page.next.ok_or_else(|| Error::with(ErrorKind::Protocol, "a page without a position"))?;
            for change in page.changes {
                let version = change.version.ok_or_else(without_key)?;
                let kind = if version.deleted { EventType::Delete } else { EventType::Put };
                let event = Event { r#type: kind.into(), kv: version.kv, prev_kv: change.prev_kv };
                let event = namespace.event(event, self.prev_kv).ok_or_else(without_key)?;
                if self.range.contains(event.kv().key()) {
                    events.push(event);
                }
            }
            // A page may end within a revision, whose events then wait for the rest.
            let incomplete = events.split_off(events.partition_point(|event| event.revision().get() < next.revision));
            let complete = std::mem::replace(&mut events, incomplete);
            if let Some(last) = complete.last().map(WatchEvent::revision) {
                self.output.send(Batch::new(complete, last)).await?;
            }
            if !page.more {
                self.seen = revision(next.revision).previous();
                return Ok(());
            }
            request.start = Some(next);
        }
    }

    /// Reads a page, and retries until a member is available.
    async fn page(&mut self, request: &ChangesRequest) -> Result<ChangesResponse> {
        let mut pauses = self.calls.client.core.backoff.start();
        loop {
            match self.calls.page(request).await {
                Err(error) if error.is_recoverable() => {
                    self.calls.client.core.back_off(&mut pauses).await;
                }
                result => return result,
            }
        }
    }

    /// Delivers new changes until the watch ends.
    async fn watch(&mut self) -> Result<()> {
        let point = ReadPoint { revision: self.seen, cluster: self.calls.cluster };
        let request = self.calls.client.watch(self.range.clone()).after(point).ready_timeout(None);
        let mut watch = if self.prev_kv { request.prev_kv() } else { request }.await?;
        while let Some(item) = watch.next().await {
            self.seen = watch.position().unwrap_or(self.seen);
            if let WatchItem::Events(batch) = item? {
                self.output.send(batch).await?;
            }
        }
        Ok(())
    }
}
