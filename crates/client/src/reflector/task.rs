//! Maintains the copy: reads a list, watches all later changes, and reads a new list if the history is gone.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::kv::ReadPoint;
use crate::reason::describe;
use crate::reflector::entry::Decoded;
use crate::reflector::relist::Relist;
use crate::reflector::shared::SharedCopy;
use crate::reflector::store::Op;
use crate::reflector::{ReflectBuilder, status};
use crate::transport::{Backoff, Pauses, Random, sleep_until};
use crate::{
    Batch, Error, ErrorKind, EventKind, Interruption, KeyValue, Pair, Result, Revision, Watch, WatchEvent, WatchItem,
};

/// Maximum delay after a failure.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Time in sync after which delays start again at the minimum.
const HEALTHY: Duration = Duration::from_secs(30);

/// Interval at which the server is asked for its progress while a caller waits: the first one, and the maximum.
const FIRST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Task<V: Pair> {
    options: ReflectBuilder<V>,
    /// Point of the latest list.
    list: ReadPoint,
    pauses: Pauses,
    random: Random,
    shared: Arc<SharedCopy<V>>,
}

impl<V: Pair> Task<V> {
    pub(super) fn new(options: ReflectBuilder<V>, shared: Arc<SharedCopy<V>>) -> Task<V> {
        let random = options.client.core.fork_random();
        let list = Revision::ZERO.into();
        let pauses = Backoff::default().longest(LONGEST_PAUSE).start();
        Task { options, list, pauses, random, shared }
    }

    pub(super) async fn run(mut self) {
        // True if the copy can be updated by a watch.
        let mut can_watch = false;
        loop {
            let error = if can_watch {
                self.watch().await
            } else {
                match self.list().await {
                    Ok(()) => {
                        can_watch = true;
                        continue;
                    }
                    Err(error) => error,
                }
            };
            if error.is_final() {
                return self.shared.end(error);
            }
            can_watch &= !status::needs_list(&error);
            let pause = self.pauses.after_failure(&mut self.random);
            tracing::debug!(range = ?self.options.range, %error, ?pause, list = !can_watch, "reflector is out of sync");
            self.shared.out_of_sync(Some(error), Instant::now());
            sleep(pause).await;
        }
    }

    /// Updates the copy with a new list.
    async fn list(&mut self) -> Result<()> {
        let ReflectBuilder { client, range, page_entries, .. } = &self.options;
        let mut pages = client.list(range.clone()).page_entries(*page_entries).pages();
        let mut relist = Relist::new();
        while let Some(page) = pages.next().await {
            // The store must not be locked during an await, or while the program's decoder runs.
            let differs = relist.page(&self.shared.read(), page?);
            let differs = differs.map_err(|error| Error::with(ErrorKind::Protocol, error.to_string()))?;
            relist.put(differs.iter().map(|pair| self.decode(pair)));
        }
        if pages.revision() == Revision::ZERO {
            return Err(Error::with(ErrorKind::InvalidArgument, "the range is empty"));
        }
        self.list = (&pages).into();
        relist.apply(&mut self.shared.write(), pages.revision());
        self.shared.publish(status::SyncState::listed);
        Ok(())
    }

    /// Updates the copy with a watch, until that fails.
    async fn watch(&mut self) -> Error {
        let revision = self.shared.read().revision();
        let watch = self.options.client.watch(self.options.range.clone()).after(ReadPoint { revision, ..self.list });
        let mut watch = match watch.progress().notices().await {
            Ok(watch) => watch,
            Err(error) => return error,
        };
        self.shared.in_sync();
        let since = Instant::now();
        let error = self.process_watch(&mut watch).await;
        if since.elapsed() >= HEALTHY {
            self.pauses.reset();
        }
        error
    }

    async fn process_watch(&self, watch: &mut Watch) -> Error {
        let control = watch.control();
        let mut progress = ProgressRequests::default();
        loop {
            tokio::select! {
                item = watch.next() => match item {
                    Some(Ok(item)) => self.take(item),
                    Some(Err(error)) => return error,
                    None => return Error::closed(),
                },
                () = self.shared.waiters.added.notified() => progress.schedule_soon(),
                () = progress.due() => control.request_progress(),
            }
            progress.update(self.shared.waiters.is_beyond(self.shared.read().revision()));
        }
    }

    fn take(&self, item: WatchItem) {
        match item {
            WatchItem::Events(batch) => self.apply(&batch),
            WatchItem::Progress(revision) => self.shared.write().progress(revision),
            WatchItem::Interrupted(Interruption::Broken { error, since }) => {
                return self.shared.out_of_sync(Some(error), since.into());
            }
            WatchItem::Interrupted(Interruption::SlowConsumer | Interruption::Moved) => {
                return self.shared.out_of_sync(None, Instant::now());
            }
            WatchItem::Resumed { .. } => {}
            #[cfg(feature = "raw")]
            WatchItem::Response(_) => {}
        }
        self.shared.in_sync();
    }

    fn apply(&self, batch: &Batch) {
        for (revision, events) in batch.revisions() {
            let ops = events.iter().filter_map(|event| self.op(event)).collect();
            self.shared.write().apply(revision, ops);
        }
    }

    fn op(&self, event: &WatchEvent) -> Option<Op<V>> {
        match event.kind() {
            EventKind::Put => Some(Op::Put(self.decode(event.kv()))),
            EventKind::Delete => Some(Op::Delete(event.kv().key().clone())),
            _ => None,
        }
    }

    fn decode(&self, pair: &KeyValue) -> Decoded<V> {
        let decoded = (self.options.decode)(pair.detached());
        if let Err(error) = &decoded {
            let key = self.options.client.namespace.text(error.pair().key());
            let revision = error.pair().mod_revision();
            tracing::warn!(key, %revision, reason = %describe(error.reason()), "can't decode a value");
        }
        decoded
    }
}

/// Decides when to request progress notifications. The server may not answer, so requests are repeated with increasing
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
impl<V: Pair> Drop for Task<V> {
    fn drop(&mut self) {
        self.shared.end(Error::closed());
    }
}
