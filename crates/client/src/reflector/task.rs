//! Applies the updates of a [`Follow`](crate::Follow) to the copy.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::follow::FollowReport;
use crate::reason::describe;
use crate::reflector::ReflectBuilder;
use crate::reflector::shared::SharedCopy;
use crate::reflector::status::SyncState;
use crate::reflector::store::StagedChange;
use crate::transport::sleep_until;
use crate::{Error, KeyValue, Result, Revision, Update, WatchControl};

/// First delay between the progress requests that are sent while a caller waits for a revision. It doubles up to
/// [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(1);
const _: () = assert!(FIRST_DELAY.as_millis() <= MAX_DELAY.as_millis());

pub(super) struct ReflectorTask<V> {
    options: ReflectBuilder<V>,
    shared: Arc<SharedCopy<V>>,
    /// Changes since the last `Synced`. They are applied together, so that readers never see only some of them.
    staged: Vec<StagedChange<V>>,
    /// During a reset, the keys of the copy that have not been listed yet.
    unlisted_keys: BTreeSet<Bytes>,
    source: StagedFrom,
    watch: Option<WatchControl>,
}

/// The source of the staged changes.
#[derive(Clone, Copy, PartialEq)]
enum StagedFrom {
    Revision,
    List,
}

impl<V> ReflectorTask<V> {
    pub(super) fn new(options: ReflectBuilder<V>, shared: Arc<SharedCopy<V>>) -> ReflectorTask<V> {
        ReflectorTask {
            options,
            shared,
            staged: Vec::new(),
            unlisted_keys: BTreeSet::new(),
            source: StagedFrom::List,
            watch: None,
        }
    }

    pub(super) async fn run(mut self) {
        let Err(error) = self.follow().await;
        self.shared.end(error);
    }

    /// Applies reports until a permanent error. While callers wait for a revision, also requests progress
    /// notifications, so that the copy's revision advances even if its range doesn't change.
    async fn follow(&mut self) -> Result<Infallible> {
        let mut follow = self.options.client.follow(self.options.range.clone());
        let mut progress = ProgressRequests::default();

        loop {
            tokio::select! {
                report = poll_fn(|cx| follow.reports().poll_next(cx)) => {
                    let report = report.ok_or_else(Error::closed)??;
                    self.handle_report(report);
                }
                () = self.shared.waiter_added.notified() => progress.schedule_soon(),
                () = progress.due() => {
                    if let Some(watch) = &self.watch && self.shared.has_waiters() {
                        watch.request_progress();
                    }
                }
            }

            if self.watch.is_some() && self.shared.has_waiters() {
                progress.keep_scheduled();
            } else {
                progress.cancel();
            }
        }
    }

    fn handle_report(&mut self, report: FollowReport) {
        match report {
            FollowReport::Updates(updates) => {
                for (update, _) in updates {
                    self.stage_update(update);
                }
                // Publish the copy's new revision and size.
                self.shared.publish(|_| {});
            }
            FollowReport::Watching(watch) => {
                self.watch = Some(watch);
                self.shared.publish(SyncState::watching);
            }
            FollowReport::InSync => self.shared.publish(SyncState::in_sync),
            FollowReport::Interrupted { error, since } => {
                self.watch = None;
                self.shared.publish(|state| state.interrupted(error, since));
            }
            FollowReport::Failed(error) => self
                .shared
                .publish(|state| state.failed(error, Instant::now())),
        }
    }

    fn stage_update(&mut self, update: Update) {
        match update {
            Update::Reset(_) => {
                self.source = StagedFrom::List;
                self.staged.clear();
                self.unlisted_keys = self.shared.read().keys();
            }
            Update::Put(pair) => {
                // A reset repeats pairs that the copy has. Subscribers must not see them as changes.
                let is_listed_again = self.unlisted_keys.remove(pair.key());
                let is_unchanged =
                    is_listed_again && self.shared.read().current(pair.key()) == Some(&pair);
                if !is_unchanged {
                    self.staged.push(self.decode(&pair));
                }
            }
            Update::Delete(pair) => {
                let key = Bytes::copy_from_slice(pair.key());
                self.staged.push(StagedChange::Delete(key));
            }
            Update::Gap(_) => self.source = StagedFrom::List,
            Update::Synced(position) => self.commit(position.revision()),
        }
    }

    /// Applies the staged changes to the copy, all at once.
    fn commit(&mut self, revision: Revision) {
        let deleted_keys = std::mem::take(&mut self.unlisted_keys);
        self.staged
            .extend(deleted_keys.into_iter().map(StagedChange::Delete));

        let changes = std::mem::take(&mut self.staged);
        self.shared.write().apply(changes, revision);

        if self.source == StagedFrom::List {
            self.shared.publish(SyncState::listed);
        }
        self.source = StagedFrom::Revision;
    }

    fn decode(&self, pair: &KeyValue) -> StagedChange<V> {
        let error = match (self.options.decode)(pair.detached()) {
            Ok(value) => return StagedChange::Put(value),
            Err(error) => error,
        };

        let key = self.options.client.namespace.text(pair.key());
        tracing::warn!(key, revision = %pair.mod_revision(), reason = %describe(error.reason()), "can't decode a value");
        StagedChange::Invalid(error)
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

    /// Waits until a request is due, and schedules the next one.
    async fn due(&mut self) {
        sleep_until(self.due).await;
        self.pause = (self.pause * 2).clamp(FIRST_DELAY, MAX_DELAY);
        self.due = Some(Instant::now() + self.pause);
    }

    fn keep_scheduled(&mut self) {
        if self.due.is_none() {
            self.schedule_soon();
        }
    }

    fn cancel(&mut self) {
        self.due = None;
    }
}

/// If the task ends for any reason, including the end of its runtime, waiting callers receive an error.
impl<V> Drop for ReflectorTask<V> {
    fn drop(&mut self) {
        self.shared.end(Error::closed());
    }
}
