//! Applies the updates of a [`Follow`](crate::Follow) to the copy.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::follow::Report;
use crate::reason::describe;
use crate::reflector::ReflectBuilder;
use crate::reflector::shared::SharedCopy;
use crate::reflector::status::SyncState;
use crate::reflector::store::Op;
use crate::transport::sleep_until;
use crate::{Error, KeyValue, Result, Update, WatchControl};

/// Interval at which the server is asked for its progress while a caller waits: the first one, and the maximum.
const FIRST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Task<V> {
    options: ReflectBuilder<V>,
    shared: Arc<SharedCopy<V>>,
    /// Changes since the last mark. Readers must not see a part of them.
    staged: Vec<Op<V>>,
    /// During a reset, the keys of the copy that it has not listed yet.
    stale: BTreeSet<Bytes>,
    source: Source,
    watch: Option<WatchControl>,
}

/// The source of the staged changes.
#[derive(Clone, Copy, PartialEq)]
enum Source {
    Revision,
    List,
}

impl<V> Task<V> {
    pub(super) fn new(options: ReflectBuilder<V>, shared: Arc<SharedCopy<V>>) -> Task<V> {
        Task {
            options,
            shared,
            staged: Vec::new(),
            stale: BTreeSet::new(),
            source: Source::List,
            watch: None,
        }
    }

    pub(super) async fn run(mut self) {
        let Err(error) = self.follow().await;
        self.shared.end(error);
    }

    async fn follow(&mut self) -> Result<Infallible> {
        let mut follow = self.options.client.follow(self.options.range.clone());
        let mut progress = ProgressRequests::default();
        loop {
            tokio::select! {
                report = poll_fn(|cx| follow.reports().poll_next(cx)) => self.take(report.ok_or_else(Error::closed)??),
                () = self.shared.waiter_added.notified() => progress.schedule_soon(),
                () = progress.due() => if let Some(watch) = &self.watch && self.shared.has_waiters() {
                    watch.request_progress();
                },
            }
            progress.update(self.watch.is_some() && self.shared.has_waiters());
        }
    }

    fn take(&mut self, report: Report) {
        match report {
            Report::Updates(updates) => {
                updates
                    .into_iter()
                    .for_each(|(update, _)| self.update(update));
                self.shared.publish(|_| {});
            }
            Report::Watching(watch) => {
                self.watch = Some(watch);
                self.shared.publish(SyncState::watching);
            }
            Report::Interrupted { error, since } => {
                self.watch = None;
                self.shared.publish(|state| state.interrupted(error, since));
            }
            Report::Failed(error) => self
                .shared
                .publish(|state| state.failed(error, Instant::now())),
        }
    }

    fn update(&mut self, update: Update) {
        match update {
            Update::Reset(_) => {
                self.source = Source::List;
                self.staged.clear();
                self.stale = self.shared.read().keys();
            }
            Update::Put(pair) => {
                let is_unchanged = self.stale.remove(pair.key())
                    && self.shared.read().current(pair.key()) == Some(&pair);
                if !is_unchanged {
                    self.staged.push(self.decode(&pair));
                }
            }
            Update::Delete(pair) => self
                .staged
                .push(Op::Delete(Bytes::copy_from_slice(pair.key()))),
            Update::Gap(_) => self.source = Source::List,
            Update::Synced(position) => {
                let gone = std::mem::take(&mut self.stale);
                self.staged.extend(gone.into_iter().map(Op::Delete));

                let source = std::mem::replace(&mut self.source, Source::Revision);
                self.shared
                    .write()
                    .apply(std::mem::take(&mut self.staged), position.revision());
                if source == Source::List {
                    self.shared.publish(SyncState::listed);
                }
            }
        }
    }

    fn decode(&self, pair: &KeyValue) -> Op<V> {
        let error = match (self.options.decode)(pair.detached()) {
            Ok(value) => return Op::Put(value),
            Err(error) => error,
        };
        let key = self.options.client.namespace.text(pair.key());
        tracing::warn!(key, revision = %pair.mod_revision(), reason = %describe(error.reason()), "can't decode a value");
        Op::Invalid(error)
    }
}

/// Decides when to request progress notifications. The server may not respond, so requests are repeated with increasing
/// delays.
#[derive(Default)]
struct ProgressRequests {
    due: Option<Instant>,
    pause: Duration,
}

impl ProgressRequests {
    /// Schedules a progress request. One request serves all callers that start to wait within a short time.
    fn schedule_soon(&mut self) {
        let soon = Instant::now() + FIRST_DELAY;
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
        self.pause = FIRST_DELAY;
    }

    async fn due(&mut self) {
        sleep_until(self.due).await;
        self.pause = (self.pause * 2).clamp(FIRST_DELAY, MAX_DELAY);
        self.due = Some(Instant::now() + self.pause);
    }

    fn update(&mut self, has_waiters: bool) {
        if !has_waiters {
            self.due = None;
        } else if self.due.is_none() {
            self.schedule_soon();
        }
    }
}

/// If the task ends for any reason, including the end of its runtime, waiting callers receive an error.
impl<V> Drop for Task<V> {
    fn drop(&mut self) {
        self.shared.end(Error::closed());
    }
}
