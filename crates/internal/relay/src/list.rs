//! The first copy: one list of all keys, as log entries.
//!
//! A store takes changes only in the order of their revisions, so nothing can be applied before the list has ended. For
//! a large source, this and the applying take longer than the source keeps its history. So a list of several pages has
//! a watch, whose changes are applied after it. If the source compacts the revision of the list, the other pages are
//! read at a later one, skipping the pairs that the watch delivers. The copy is then complete from that revision on.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::FusedStream as _;
use prost::Message as _;
use stentor_client::{Error, ErrorKind, Watch, WatchItem};
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::Revision;
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Relayed;
use tokio::time::{Instant, timeout};

use crate::compaction::oldest_revision;
use crate::copy::{self, Changes, CopyError};
use crate::pair::to_wire;
use crate::prefix::REPEAT_INTERVAL;
use crate::relay::Relay;
use crate::spool::Spool;

/// Approximate size of a log entry in bytes.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;

/// Maximum size in bytes of the changes that are taken from the watch after each page or log entry.
const COLLECTED_BYTES: usize = 16 << 20;

/// Number of older revisions that a new relay copies too, if the source still has them. Clients that resume their
/// watches after a restart of the relay then find what they have missed.
const OLDER_REVISIONS: i64 = 10_000;

/// Revision at which a copy starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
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
    /// When the copy was complete; `None` if the source may have been restored before.
    pub(crate) at: Option<Instant>,
    /// A watch that continues after the copy.
    pub(crate) watch: Option<Watch>,
}

/// All pairs of the source at a revision, and its changes since then.
pub(crate) struct List<'a> {
    relay: &'a Relay,
    /// Revision of the first page.
    revision: Revision,
    /// Revision of the last page.
    complete: Revision,
    /// Revision up to which all changes were pushed to the spool.
    seen: Revision,
    spool: Spool,
    /// Number of events that were pushed to the spool.
    events: u64,
    watch: Option<Watch>,
    is_interrupted: bool,
    progress_requested: Instant,
}

impl<'a> List<'a> {
    /// Lists all pairs of the source.
    pub(crate) async fn read(relay: &'a Relay, start: Start) -> Result<List<'a>, AttemptError> {
        let source = relay.source();
        let newest = source.newest().await?.revision();
        let older = Revision::new(newest.get() - OLDER_REVISIONS)
            .unwrap_or_default()
            .max(Revision::FIRST);
        let revision = match start {
            Start::Newest => newest,
            Start::WithHistory => oldest_revision(source, older).await?,
        };
        let mut list = List {
            relay,
            revision,
            complete: revision,
            seen: revision,
            spool: Spool::new(
                relay.node().local.environment.workers,
                source.directory.clone(),
            ),
            events: 0,
            watch: None,
            is_interrupted: false,
            progress_requested: Instant::now(),
        };
        list.read_pages().await?;
        while list.seen < list.complete {
            list.collect(Some(REPEAT_INTERVAL)).await?;
        }
        Ok(list)
    }

    async fn read_pages(&mut self) -> Result<(), AttemptError> {
        let source = self.relay.source();
        let client = source.client();
        let mut last = Bytes::new();
        let mut progress = None;
        let mut pages = client.list(source.keys()).at(self.revision).pages();
        while let Some(page) = pages.next().await {
            match page {
                Ok(page) => {
                    let is_last = pages.is_terminated();
                    self.complete = self.complete.max(pages.revision());
                    if !is_last && self.watch.is_none() {
                        self.watch = Some(copy::watch(self.relay, self.revision).await?);
                        let keys = client.count(source.keys()).await.unwrap_or(0);
                        progress = Some(ProgressLog::new(
                            "listing the keys of the source",
                            "keys",
                            keys,
                        ));
                    }
                    let pairs = page
                        .iter()
                        .filter(|pair| pair.mod_revision() <= self.revision);
                    let mut events: Vec<_> = pairs
                        .map(|pair| Event {
                            kv: Some(to_wire(pair)),
                            ..Event::default()
                        })
                        .collect();
                    if events.len() < page.len() {
                        // Otherwise a few pairs would keep their whole page in memory.
                        for pair in events.iter_mut().filter_map(|event| event.kv.as_mut()) {
                            pair.key = Bytes::copy_from_slice(&pair.key);
                            pair.value = Bytes::copy_from_slice(&pair.value);
                        }
                    }
                    self.push(events).await?;
                    progress
                        .iter()
                        .for_each(|progress| progress.add(page.len() as u64));
                    last = page.last().map_or(last, |pair| pair.key().clone());
                }
                Err(error) if self.watch.is_some() && error.kind() == ErrorKind::Compacted => {
                    pages = client.list(source.keys()).after_key(last.clone()).pages();
                }
                Err(error) if self.watch.is_some() && error.is_retryable() => {
                    copy::retry_after(self.relay, error).await?;
                    pages = client
                        .list(source.keys())
                        .after_key(last.clone())
                        .at(self.complete)
                        .pages();
                }
                Err(error) => return Err(error.into()),
            }
            self.collect(None).await?;
        }
        Ok(())
    }

    /// Moves the changes that have arrived into the spool. Waits up to `wait` for the first one.
    async fn collect(&mut self, mut wait: Option<Duration>) -> Result<(), AttemptError> {
        let Some(watch) = &mut self.watch else {
            return Ok(());
        };
        let prefix = self.relay.source().prefix();
        let mut changes = Changes::default();
        if !prefix.is_empty() && self.progress_requested.elapsed() >= REPEAT_INTERVAL {
            watch.control().request_progress();
            self.progress_requested = Instant::now();
        }
        while changes.bytes < COLLECTED_BYTES {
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
        self.seen = self.seen.max(changes.revision);
        Ok(self.push(changes.events).await?)
    }

    async fn push(&mut self, events: Vec<Event>) -> Result<(), CopyError> {
        self.events += events.len() as u64;
        self.spool.push(events).await.map_err(CopyError::Spool)
    }

    /// Applies the list and the changes since. Only the last entry makes the store complete, by compacting it.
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
                let last = Relayed {
                    revision: self.seen.get(),
                    events,
                    compacted: self.complete.get(),
                };
                copy::apply(self.relay, last).await?;
                let listed = Listed {
                    at: Some(Instant::now()),
                    watch: self.watch,
                };
                return Ok(if self.is_interrupted {
                    Listed::default()
                } else {
                    listed
                });
            }
            let revision = events.last().map_or(0, revision_of);
            copy::apply(
                self.relay,
                Relayed {
                    revision,
                    events,
                    compacted: 0,
                },
            )
            .await?;
            match self.collect(None).await {
                Ok(()) => {}
                // The next watch continues, or has the same problem and reports it.
                Err(AttemptError::Source(_)) => (self.watch, self.is_interrupted) = (None, true),
                Err(AttemptError::Copy(error)) => return Err(error),
            }
        }
    }
}

pub(crate) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Splits sorted events into batches of complete revisions, each of which ends once it has `bytes`.
pub(crate) fn batches(
    events: impl Iterator<Item = Event>,
    bytes: usize,
) -> impl Iterator<Item = Vec<Event>> {
    let mut rest = events.peekable();
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut taken = 0;
        let mut last = 0;
        while let Some(event) = rest.next_if(|event| taken < bytes || revision_of(event) == last) {
            last = revision_of(&event);
            taken += event.encoded_len();
            batch.push(event);
        }
        Some(batch).filter(|batch| !batch.is_empty())
    })
}
