//! The task behind a [`Follow`](crate::Follow), which owns it. It watches, and decides how to recover.
//!
//! ```text
//! start ─► list ─► watch ◄───── caught up ─────┐
//!           ▲       │ └──── compacted ─► retained history
//!           │       │ another history          │ not retained
//!           └─ gap ─┴──────────────────────────┘
//! ```

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use tokio::time::{Instant, sleep, timeout};

use crate::feed::Output;
use crate::follow::known::Known;
use crate::follow::list::{List, Values};
use crate::follow::position::{LastEvent, digest, digest_of};
use crate::kv::ReadPoint;
use crate::{
    Backoff, Client, Error, ErrorKind, Interruption, KeyRange, KeyValue, Prev, Result, Revision,
    Update, WatchControl, WatchItem,
};

/// Maximum delay after a failure, and before a list.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Time over which followers spread their lists, since one compaction or restore hits a whole fleet. It grows with the
/// cost of the list.
const SPREAD: Duration = Duration::from_secs(1);
const SPREAD_PER_KEY: Duration = Duration::from_micros(200);

/// Number of failed reads of retained history after which a gap is better than waiting. Outages don't count, since the
/// server has responded to a watch before each read.
const RETAINED_TRIES: u32 = 12;

/// A message from the task to its handle.
pub(crate) enum Report {
    Updates(Vec<(Update, Prev)>),
    /// Changes arrive as they happen.
    Watching(WatchControl),
    /// Changes have stopped arriving, and will resume without anybody's help.
    Interrupted {
        error: Option<Error>,
        since: Instant,
    },
    /// A call has failed, and will be repeated.
    Failed(Error),
}

pub(super) struct Task {
    pub(super) client: Client,
    pub(super) range: KeyRange,
    pub(super) prev_kv: bool,
    pub(super) known: Known,
    pub(super) output: Output<Report>,
}

impl Task {
    /// Runs until a permanent error. Begins with the list, if there is one.
    pub(super) async fn run(mut self, mut list: Option<List>) -> Result<()> {
        self.check_range()?;
        if self.prev_kv && list.is_none() {
            // A watch lacks the previous pairs at the compacted revision. It takes over wherever this fails.
            self.read_retained().await.ok();
        }
        let mut pauses = Backoff::default().longest(LONGEST_PAUSE).start();
        let mut retained_tries = 0;
        loop {
            let before = self.known.position.point;
            let result = match &mut list {
                Some(list) => self.list(list).await,
                None => self.deliver_changes(&mut retained_tries).await,
            };
            if self.known.position.point != before {
                pauses.reset();
                retained_tries = 0;
            }
            match result {
                Ok(()) => list = None,
                Err(error) if error.is_final() => return Err(error),
                Err(error) => self.recover(&mut list, error).await?,
            }
            let pause = self.client.core.pause(&mut pauses);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    /// Refuses the position of another range: the program would never learn of the keys that exist in this one.
    fn check_range(&mut self) -> Result<()> {
        let (start, end) = self.client.namespace.to_wire(self.range.covering())?;
        let range = digest(&start, &end);
        let saved = std::mem::replace(&mut self.known.position.range, range);
        if saved != 0 && saved != range {
            return Err(Error::with(
                ErrorKind::InvalidArgument,
                "the position is of another range: start without it",
            ));
        }
        Ok(())
    }

    /// Reports an error, and begins a new list if nothing else helps.
    async fn recover(&mut self, list: &mut Option<List>, error: Error) -> Result<()> {
        tracing::debug!(range = ?self.range, error = format_args!("{error:#}"), "following is interrupted");
        let values = match (error.kind(), &*list) {
            (ErrorKind::HistoryReset | ErrorKind::FutureRevision, _) => Values::All,
            (ErrorKind::Compacted, Some(overtaken)) => overtaken.values,
            (ErrorKind::Compacted | ErrorKind::TooLarge, None) => Values::Changed,
            _ => return self.output.send(Report::Failed(error)).await,
        };
        self.interrupted(Some(error.clone()), Instant::now())
            .await?;
        *list = Some(List::new(values, Some(error)));
        let spread = SPREAD + SPREAD_PER_KEY * u32::try_from(self.known.len()).unwrap_or(u32::MAX);
        sleep(
            self.client
                .core
                .fork_random()
                .below(spread.min(LONGEST_PAUSE)),
        )
        .await;
        Ok(())
    }

    /// Watches, and then reads what the watch couldn't deliver from retained history.
    async fn deliver_changes(&mut self, retained_tries: &mut u32) -> Result<()> {
        let Err(ended) = self.watch().await;
        if !matches!(ended.kind(), ErrorKind::Compacted | ErrorKind::TooLarge) {
            return Err(ended);
        }
        self.interrupted(Some(ended.clone()), Instant::now())
            .await?;
        self.check_history().await?;
        let Err(error) = self.read_retained().await else {
            return Ok(());
        };
        tracing::debug!(
            error = format_args!("{error:#}"),
            "can't read retained history"
        );
        *retained_tries += 1;
        let is_worth_retrying = error.is_recoverable() && *retained_tries < RETAINED_TRIES;
        Err(
            if is_worth_retrying || error.kind() == ErrorKind::HistoryReset {
                error
            } else {
                ended
            },
        )
    }

    async fn watch(&mut self) -> Result<Infallible> {
        let request = self
            .client
            .watch(self.range.clone())
            .after(self.known.position.point)
            .progress()
            .notices();
        let mut watch = if self.prev_kv {
            request.prev_kv()
        } else {
            request
        }
        .await?;
        loop {
            // Only now that the watcher exists: if the store is replaced after the check, its stream breaks again.
            self.check_history().await?;
            self.output.send(Report::Watching(watch.control())).await?;
            loop {
                match watch.next().await.ok_or_else(Error::closed)?? {
                    WatchItem::Events(batch) => self.known.events(batch),
                    WatchItem::Progress(revision) => self.known.reached(revision),
                    WatchItem::Interrupted(Interruption::Broken { error, since }) => {
                        self.interrupted(Some(error), since.into()).await?;
                    }
                    WatchItem::Interrupted(_) => self.interrupted(None, Instant::now()).await?,
                    WatchItem::Resumed { .. } => break,
                    #[cfg(feature = "raw")]
                    WatchItem::Response(_) => {}
                }
                self.flush().await?;
            }
        }
    }

    /// Fails if the last event is evidently not part of the store's history. A data directory that went back in time
    /// keeps its cluster id, and its revision may have passed the position again.
    async fn check_history(&mut self) -> Result<()> {
        let Some(last) = self.known.position.last.clone() else {
            if !self.known.position.point.cluster.is_known() {
                // The program began at a bare revision. Its next positions should name the cluster.
                self.read(&self.range.covering().start().clone(), Revision::ZERO)
                    .await?;
            }
            return Ok(());
        };
        let is_possible = match self.has_event(&last).await {
            Err(error) if error.kind() == ErrorKind::Compacted => {
                // Only the present is left, which contradicts the event unless it is the same or newer.
                match self.read(&last.key, Revision::ZERO).await? {
                    Some(now) => {
                        now.mod_revision() > last.revision || Some(digest_of(&now)) == last.digest
                    }
                    None => last.digest.is_none() || !self.has_vanished(&last.key).await?,
                }
            }
            checked => checked?,
        };
        if is_possible {
            Ok(())
        } else {
            Err(self.known.contradicted(&last.key))
        }
    }

    async fn has_event(&mut self, event: &LastEvent) -> Result<bool> {
        // The position is compacted later than the event's revision.
        match self
            .read(&event.key, self.known.position.revision())
            .await?
        {
            // A deleted key is also missing from a history in which it never existed.
            None if event.digest.is_none() => Ok(self
                .read(&event.key, event.revision.previous())
                .await?
                .is_some()),
            pair => Ok(pair.as_ref().map(digest_of) == event.digest),
        }
    }

    /// Returns whether a key that existed at the position is missing, although the store has no change of it since. Stentor
    /// knows that even of compacted revisions, and so wouldn't end the watch.
    async fn has_vanished(&mut self, key: &Bytes) -> Result<bool> {
        let request = self
            .client
            .watch(KeyRange::key(key.clone()))
            .after(self.known.position.point);
        let first = async {
            let mut watch = request.own_stream().progress().await?;
            watch.control().request_progress();
            watch.next().await.transpose()
        };
        // etcd may ignore the request.
        match timeout(LONGEST_PAUSE, first).await {
            Ok(Ok(Some(WatchItem::Progress(unchanged)))) => {
                Ok(self.read(key, unchanged).await?.is_none())
            }
            Ok(Err(error)) if error.kind() != ErrorKind::Compacted => Err(error),
            _ => Ok(false),
        }
    }

    /// Reads a key from the position's cluster.
    async fn read(&mut self, key: &Bytes, revision: Revision) -> Result<Option<KeyValue>> {
        let mut point = ReadPoint {
            revision,
            ..self.known.position.point
        };
        let mut response = point
            .range(
                &self.client,
                &KeyInterval::key(key.clone()),
                Default::default(),
            )
            .await?;
        self.known.position.point.cluster = point.cluster;
        Ok(response
            .kvs
            .pop()
            .map(|pair| self.client.namespace.pair(pair)))
    }

    async fn interrupted(&self, error: Option<Error>, since: Instant) -> Result<()> {
        self.output.send(Report::Interrupted { error, since }).await
    }

    /// Sends the queued updates. Waits while the program is far behind.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let updates = std::mem::take(&mut self.known.updates);
        if updates.is_empty() {
            return Ok(());
        }
        self.output.send(Report::Updates(updates)).await
    }
}
