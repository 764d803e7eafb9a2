//! The first copy: one list of all keys, as log entries.
//!
//! A store accepts changes only in the order of their revisions, so the whole list is first collected in a [`Spool`].
//! For a large source, listing and applying take longer than the source keeps its history. A list of several pages
//! therefore runs beside a watch, whose changes go into the same spool.
//!
//! If the source compacts the revision of the list, the remaining pages are read at a later revision. Pairs that
//! changed in between are skipped, since the watch delivers them. The copy is then complete from that later revision
//! on.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::FusedStream as _;
use prost::Message as _;
use stentor_client::{Error, ErrorKind, KeyValue, Watch, WatchItem};
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::Revision;
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Relayed;
use tokio::time::{Instant, timeout};

use crate::compaction::oldest_revision;
use crate::copy::{self, CopyError, PendingChanges};
use crate::epochs;
use crate::pair::to_wire;
use crate::prefix::REPEAT_INTERVAL;
use crate::relay::Relay;
use crate::spool::Spool;

/// Approximate size of a log entry in bytes.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;

/// Maximum size in bytes of the changes that are taken from the watch after each page or log entry.
const MAX_COLLECTED_BYTES: usize = 16 << 20;

/// Number of older revisions that a new relay copies too, if the source still has them. Clients that resume their
/// watches after a restart of the relay then find what they have missed.
const OLDER_REVISIONS: i64 = 10_000;

/// Revision at which a copy starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListStart {
    /// The newest revision of the source.
    Newest,
    /// An older revision, so that the history since then is copied as well.
    WithHistory,
}

/// Reason why a list or a watch of the source has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AttemptError {
    /// Another attempt may succeed.
    #[error(transparent)]
    Source(#[from] Error),
    #[error(transparent)]
    Copy(#[from] CopyError),
}

/// What is known about the source since a copy was listed.
#[derive(Default)]
pub(crate) struct Listed {
    /// When the copy was completed. `None` if the source wasn't watched throughout, and may have been restored.
    pub(crate) at: Option<Instant>,
    /// A watch that continues after the copy.
    pub(crate) watch: Option<Watch>,
}

/// All pairs of the source at a revision, and its changes since then.
pub(crate) struct InitialList<'a> {
    relay: &'a Relay,
    /// Revision of the first page.
    revision: Revision,
    /// Revision of the last page.
    last_page_revision: Revision,
    /// Revision up to which all changes were pushed to the spool.
    spooled_revision: Revision,
    spool: Spool,
    /// Number of events that were pushed to the spool.
    events: u64,
    watch: Option<Watch>,
    is_interrupted: bool,
    progress_requested: Instant,
}

impl<'a> InitialList<'a> {
    /// Lists all pairs of the source.
    pub(crate) async fn read(
        relay: &'a Relay,
        start: ListStart,
    ) -> Result<InitialList<'a>, AttemptError> {
        let source = relay.source();
        let newest = source.newest().await?.revision();
        let revision = match start {
            ListStart::Newest => newest,
            ListStart::WithHistory => {
                let wanted = source.skips().await?.step(newest, -OLDER_REVISIONS);
                oldest_revision(source, wanted.max(Revision::FIRST)).await?
            }
        };

        let mut list = InitialList {
            relay,
            revision,
            last_page_revision: revision,
            spooled_revision: revision,
            spool: Spool::new(
                relay.node().local.environment.workers,
                source.directory.clone(),
            ),
            events: 0,
            watch: None,
            is_interrupted: false,
            progress_requested: Instant::now(),
        };
        // The source may compact an old revision at any moment. A watch that is opened after the list would then fail
        // only once the copy is made.
        if revision < newest {
            list.watch = Some(copy::watch(relay, revision).await?);
        }
        list.read_pages().await?;

        // Pages that were read at a later revision omit the pairs that changed in between. Wait until the watch has
        // delivered those.
        while list.spooled_revision < list.last_page_revision {
            list.spool_watched_changes(Some(REPEAT_INTERVAL)).await?;
        }
        Ok(list)
    }

    /// Moves all pages into the spool. After a failure, continues after the last key if the watch is running.
    async fn read_pages(&mut self) -> Result<(), AttemptError> {
        let source = self.relay.source();
        let client = source.client();
        let mut last_key = Bytes::new();
        let mut progress = None;

        let mut pages = client.list(source.keys()).at(self.revision).pages();
        while let Some(page) = pages.next().await {
            match page {
                Ok(page) => {
                    let is_last = pages.is_terminated();
                    self.last_page_revision = self.last_page_revision.max(pages.revision());
                    if !is_last && progress.is_none() {
                        progress = Some(self.begin_watch().await?);
                    }

                    self.push(unchanged_since(self.revision, &page)).await?;

                    if let Some(progress) = &progress {
                        progress.add(page.len() as u64);
                    }
                    if let Some(pair) = page.last() {
                        last_key = pair.key().clone();
                    }
                }
                // Continue at the newest revision. The watch covers the changes in between.
                Err(error) if self.watch.is_some() && error.kind() == ErrorKind::Compacted => {
                    pages = client
                        .list(source.keys())
                        .after_key(last_key.clone())
                        .pages();
                }
                Err(error) if self.watch.is_some() && error.is_retryable() => {
                    copy::pause_or_fail(self.relay, error).await?;
                    pages = client
                        .list(source.keys())
                        .after_key(last_key.clone())
                        .at(self.last_page_revision)
                        .pages();
                }
                Err(error) => return Err(error.into()),
            }

            self.spool_watched_changes(None).await?;
        }
        Ok(())
    }

    /// Starts the watch that a list of several pages needs. Returns a log for the progress of that list.
    async fn begin_watch(&mut self) -> Result<ProgressLog, Error> {
        if self.watch.is_none() {
            self.watch = Some(copy::watch(self.relay, self.revision).await?);
        }

        let source = self.relay.source();
        let keys = source.client().count(source.keys()).await.unwrap_or(0);
        Ok(ProgressLog::new(
            "listing the keys of the source",
            "keys",
            keys,
        ))
    }

    /// Moves the changes that the watch has received into the spool. Waits up to `wait` for the first change.
    async fn spool_watched_changes(
        &mut self,
        mut wait: Option<Duration>,
    ) -> Result<(), AttemptError> {
        let Some(watch) = &mut self.watch else {
            return Ok(());
        };

        // Only progress notifications show that other keys than those of a prefix, or a skip, have advanced the revision.
        let prefix = self.relay.source().prefix();
        let needs_progress = !prefix.is_empty() || watch.epoch() != 0;
        if needs_progress && self.progress_requested.elapsed() >= REPEAT_INTERVAL {
            watch.control().request_progress();
            self.progress_requested = Instant::now();
        }

        let mut changes = PendingChanges::default();
        while changes.bytes < MAX_COLLECTED_BYTES {
            let item = match wait.take() {
                Some(wait) => timeout(wait, watch.next()).await.ok(),
                None => watch.next().now_or_never(),
            };
            let Some(item) = item else { break };

            match item.ok_or_else(copy::ended_without_error)?? {
                WatchItem::Events(batch) => changes.add(batch, prefix)?,
                WatchItem::Progress(revision) => changes.revision = changes.revision.max(revision),
                WatchItem::Interrupted(_) | WatchItem::Resumed { .. } => self.is_interrupted = true,
                _ => {}
            }
        }

        self.spooled_revision = self.spooled_revision.max(changes.revision);
        Ok(self.push(changes.events).await?)
    }

    async fn push(&mut self, events: Vec<Event>) -> Result<(), CopyError> {
        self.events += events.len() as u64;
        self.spool.push(events).await.map_err(CopyError::Spool)
    }

    /// Applies the spooled list and changes to the local store. The last entry compacts the store, which marks the copy
    /// as complete.
    pub(crate) async fn apply(mut self) -> Result<Listed, CopyError> {
        let progress = ProgressLog::new("storing the keys of the source", "changes", self.events);
        loop {
            let events = self
                .spool
                .take(ENTRY_BYTES)
                .await
                .map_err(CopyError::Spool)?;
            progress.add(events.len() as u64);

            if self.spool.is_empty() {
                return self.finish(events).await;
            }
            copy::apply(self.relay, copy::entry_up_to_last_event(events)).await?;

            match self.spool_watched_changes(None).await {
                Ok(()) => {}
                // Finish without the watch. The next watch continues from here, or meets the same error and reports it.
                Err(AttemptError::Source(_)) => {
                    self.watch = None;
                    self.is_interrupted = true;
                }
                Err(AttemptError::Copy(error)) => return Err(error),
            }
        }
    }

    /// Applies the last events, which completes the copy.
    async fn finish(&mut self, events: Vec<Event>) -> Result<Listed, CopyError> {
        // A complete copy serves watchers, so it must know the skips in its history.
        loop {
            match epochs::copy_current(self.relay, self.spooled_revision).await {
                Ok(()) => break,
                Err(AttemptError::Source(error)) => copy::pause_or_fail(self.relay, error).await?,
                Err(AttemptError::Copy(error)) => return Err(error),
            }
        }

        let last = Relayed {
            revision: self.spooled_revision.get(),
            events,
            compacted: self.last_page_revision.get(),
            epochs: None,
        };
        copy::apply(self.relay, last).await?;

        // The source may have been restored while it wasn't watched, so the copy must then be compared with it.
        if self.is_interrupted {
            return Ok(Listed::default());
        }
        Ok(Listed {
            at: Some(Instant::now()),
            watch: self.watch.take(),
        })
    }
}

/// Returns a put for each pair of a page that has not changed since `revision`.
fn unchanged_since(revision: Revision, page: &[KeyValue]) -> Vec<Event> {
    let mut events: Vec<_> = page
        .iter()
        .filter(|pair| pair.mod_revision() <= revision)
        .map(|pair| Event {
            kv: Some(to_wire(pair)),
            ..Event::default()
        })
        .collect();

    // If pairs were skipped, copy the remaining ones. Otherwise they would keep the buffer of the whole page alive.
    if events.len() < page.len() {
        for pair in events.iter_mut().filter_map(|event| event.kv.as_mut()) {
            pair.key = Bytes::copy_from_slice(&pair.key);
            pair.value = Bytes::copy_from_slice(&pair.value);
        }
    }
    events
}

pub(crate) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Splits sorted events into batches of complete revisions, each of which ends once it has `target_bytes`.
pub(crate) fn batches(
    events: impl Iterator<Item = Event>,
    target_bytes: usize,
) -> impl Iterator<Item = Vec<Event>> {
    let mut rest = events.peekable();
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut last_revision = 0;
        while let Some(event) =
            rest.next_if(|event| batch_bytes < target_bytes || revision_of(event) == last_revision)
        {
            last_revision = revision_of(&event);
            batch_bytes += event.encoded_len();
            batch.push(event);
        }

        if batch.is_empty() { None } else { Some(batch) }
    })
}
