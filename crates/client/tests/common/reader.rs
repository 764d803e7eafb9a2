//! Reads a watch, and compares its events with the store's history.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use stentor_client::{Error, EventKind, KeyRange, Prev, Watch, WatchEvent, WatchItem};
use stentor_proto::mvccpb;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::fixture::{TIMEOUT, within};

/// A watch that is read by its own task.
pub(crate) struct Reader {
    range: KeyRange,
    after: i64,
    progress: watch::Receiver<Progress>,
    events: Arc<Mutex<Vec<WatchEvent>>>,
    reading: JoinHandle<Option<Error>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) revision: i64,
    pub(crate) resumes: u64,
    pub(crate) ended: bool,
}

impl Reader {
    /// Reads a watch with `notices` and `progress` that starts after a revision.
    pub(crate) fn new(mut watch: Watch, after: i64) -> Reader {
        let events = Arc::new(Mutex::new(Vec::new()));
        let (report, progress) = watch::channel(Progress::default());
        let range = watch.range().clone();

        let seen = events.clone();
        let reading = tokio::spawn(async move {
            let mut error = None;
            while let Some(item) = watch.next().await {
                match item {
                    Ok(WatchItem::Events(batch)) => {
                        let revision = batch.revision().get();
                        lock(&seen).extend(batch);
                        report.send_modify(|progress| progress.revision = revision);
                    }
                    Ok(WatchItem::Progress(revision)) => {
                        report.send_modify(|progress| progress.revision = revision.get());
                    }
                    Ok(WatchItem::Resumed { .. }) => {
                        report.send_modify(|progress| progress.resumes += 1)
                    }
                    Ok(_) => {}
                    Err(end) => error = Some(end),
                }
            }

            report.send_modify(|progress| progress.ended = true);
            error
        });

        Reader {
            range,
            after,
            progress,
            events,
            reading,
        }
    }

    /// Waits until a condition holds.
    pub(crate) async fn until(
        &mut self,
        what: &str,
        met: impl Fn(&Progress) -> bool,
    ) -> Result<Progress> {
        let waited = tokio::time::timeout(TIMEOUT, self.progress.wait_for(|p| met(p) || p.ended))
            .await
            .is_ok();
        let now = *self.progress.borrow();
        match waited {
            true if met(&now) => Ok(now),
            _ => bail!("{what}: {:?} is at {now:?}", self.range),
        }
    }

    /// Returns the error with which the watch ends.
    pub(crate) async fn end(&mut self) -> Result<Error> {
        let ended = within("the end", &mut self.reading).await??;
        ended.context("it ended without an error")
    }

    pub(crate) fn resumes(&self) -> u64 {
        self.progress.borrow().resumes
    }

    /// Waits until it has received all of its events in `history`.
    pub(crate) async fn wait_for_history(&mut self, history: &[ComparedEvent]) -> Result<()> {
        let last = self.due(history).last().map_or(0, |event| event.revision);
        self.until("events", |progress| progress.revision >= last)
            .await
            .map(|_| ())
    }

    fn due<'a>(
        &'a self,
        history: &'a [ComparedEvent],
    ) -> impl DoubleEndedIterator<Item = &'a ComparedEvent> {
        history
            .iter()
            .filter(|event| event.revision > self.after && self.range.contains(&event.pair.0))
    }

    /// Compares the received events with history: the same events in the same order, with the right previous values.
    pub(crate) fn check(&self, history: &[ComparedEvent]) -> Result<usize> {
        let due: Vec<_> = self.due(history).collect();
        let came: Vec<_> = lock(&self.events)
            .iter()
            .map(ComparedEvent::from_client)
            .collect();
        let revisions: BTreeSet<_> = came.iter().map(|seen| seen.revision).collect();
        ensure!(
            came.iter().eq(due.iter().copied()),
            "{:?}: {came:#?} came instead of {due:#?}",
            self.range
        );
        Ok(revisions.len())
    }
}

/// The compared attributes of an event.
#[derive(Debug, PartialEq)]
pub(crate) struct ComparedEvent {
    pub(super) revision: i64,
    delete: bool,
    pair: (Vec<u8>, Vec<u8>),
    version: u64,
    prev: Option<Vec<u8>>,
}

impl ComparedEvent {
    pub(super) fn from_store(event: &mvccpb::Event) -> Result<ComparedEvent> {
        let kv = event.kv.as_ref().context("an event without a pair")?;
        Ok(ComparedEvent {
            revision: kv.mod_revision,
            delete: event.r#type == mvccpb::event::EventType::Delete as i32,
            pair: (kv.key.to_vec(), kv.value.to_vec()),
            version: kv.version.cast_unsigned(),
            prev: event.prev_kv.as_ref().map(|prev| prev.value.to_vec()),
        })
    }

    fn from_client(event: &WatchEvent) -> ComparedEvent {
        ComparedEvent {
            revision: event.revision().get(),
            delete: event.kind() == EventKind::Delete,
            pair: (event.kv().key().to_vec(), event.kv().value().to_vec()),
            version: event.kv().version(),
            prev: match event.prev() {
                Prev::Value(prev) => Some(prev.value().to_vec()),
                _ => None,
            },
        }
    }
}

/// Events are pushed atomically, so a panic elsewhere doesn't matter.
fn lock(events: &Mutex<Vec<WatchEvent>>) -> MutexGuard<'_, Vec<WatchEvent>> {
    events.lock().unwrap_or_else(PoisonError::into_inner)
}
