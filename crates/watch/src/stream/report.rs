//! Reports on streams and watchers, for introspection.
//!
//! A report describes the state that the stream would have if it ran now. It must not change what the stream delivers,
//! or keep events in memory.

use std::collections::HashSet;
use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};

use super::SharedStream;
use super::core::Core;
use super::watchers::Watchers;
use crate::catch_up::Phase;
use crate::engine::{Gauges, Hub};
use crate::hub::inbox::Inbox;
use crate::watcher::{SyncState, Watcher, WatcherKey};

/// State of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatcherState {
    /// Has received every event so far, or waits for a future revision.
    Synced,
    /// Catching up from history.
    Unsynced,
    /// Events are ready, but its stream can't take them at the moment (backpressure).
    Victim,
}

impl Gauges {
    /// Adds the counts of a stream.
    pub fn add(&mut self, report: &StreamReport) {
        self.streams += 1;
        self.synced += report.synced;
        self.unsynced += report.unsynced;
        self.victims += report.victims;
    }
}

/// Summary of a stream.
#[derive(Clone, Debug)]
pub struct StreamReport {
    /// Process-wide unique number.
    pub id: u64,
    /// [`crate::engine::StreamOptions::label`], which identifies the client.
    pub label: Option<Arc<str>>,
    /// Number of watchers.
    pub watchers: u64,
    /// Watchers in state [`WatcherState::Synced`].
    pub synced: u64,
    /// Watchers in state [`WatcherState::Unsynced`].
    pub unsynced: u64,
    /// Watchers in state [`WatcherState::Victim`].
    pub victims: u64,
    /// The lowest revision that any of the watchers still needs.
    pub cursor: Revision,
    /// Buffered bytes of a partially sent response.
    pub held_bytes: u64,
    /// Events sent.
    pub events: u64,
    /// Bytes of events sent.
    pub bytes: u64,
    /// Commit time of the oldest undelivered event, in milliseconds since the Unix epoch. `None` if every event was
    /// delivered. For watchers that are catching up it is known only as far as history was read.
    pub behind_since_unix_ms: Option<u64>,
}

/// Report on a watcher.
#[derive(Clone, Debug)]
pub struct WatcherReport {
    /// Watch id within the stream.
    pub id: i64,
    /// The watched range.
    pub range: KeyInterval,
    /// State of the watcher.
    pub state: WatcherState,
    /// The next revision it needs.
    pub cursor: Revision,
    /// Events sent.
    pub events: u64,
    /// Bytes of events sent.
    pub bytes: u64,
    /// Commit time of the oldest undelivered event, as in [`StreamReport::behind_since_unix_ms`].
    pub behind_since_unix_ms: Option<u64>,
    /// True if events include the previous key-value pair.
    pub prev_kv: bool,
    /// True if the watcher receives periodic progress notifications.
    pub progress_notify: bool,
    /// True if large responses are split into fragments.
    pub fragment: bool,
}

/// A handle to an open stream. The stream delivers nothing while a method runs.
#[derive(Clone)]
pub struct OpenStream(pub(crate) Arc<SharedStream>);

impl OpenStream {
    /// Returns a summary.
    pub fn report(&self) -> StreamReport {
        self.0.core.lock().report(&self.0)
    }

    /// Calls `visit` with each watcher, in unspecified order.
    pub fn watchers(&self, visit: &mut dyn FnMut(WatcherReport)) {
        self.0.core.lock().report_watchers(&self.0, visit);
    }
}

/// Events that are not matched yet, because the client reads nothing, and the watchers they match. Each report
/// continues where the previous one ended, so a stalled stream costs only its new events.
pub(super) struct Backlog {
    /// The first unmatched revision.
    from: Revision,
    /// Commit time of `from`; unknown after the store was replaced.
    since_unix_ms: Option<u64>,
    /// The next revision to match.
    next: Revision,
    /// The matching watchers so far; `None` if events were evicted from memory before they could be matched.
    matching: Option<HashSet<WatcherKey>>,
}

impl Backlog {
    /// Matches the next chunk of events, continuing from the previous report. Returns `None` if there are no unmatched
    /// events.
    fn update(
        previous: Option<Backlog>,
        inbox: &Inbox,
        hub: &Hub,
        watchers: &mut Watchers,
    ) -> Option<Backlog> {
        let tip = hub.revision();
        let (from, since_unix_ms) = inbox.first_since(tip)?;
        let mut backlog = previous
            .filter(|previous| previous.from == from)
            .unwrap_or_else(|| Backlog {
                from,
                since_unix_ms: Some(since_unix_ms).filter(|ms| *ms > 0),
                next: from,
                matching: Some(HashSet::new()),
            });
        let Some(matching) = &mut backlog.matching else {
            return Some(backlog);
        };
        let notified = inbox.peek(tip);
        let Some(next) = notified.next(backlog.next).filter(|next| *next <= tip) else {
            return Some(backlog);
        };
        // Bypass the cache, which serves deliveries.
        match hub.merge_commits(next) {
            Some(chunk) => {
                watchers.each_match(chunk.between(next, tip), &notified, |key, _| {
                    matching.insert(key);
                });
                backlog.next = tip.min(chunk.to).next();
            }
            None => backlog.matching = None,
        }
        Some(backlog)
    }

    fn concerns(&self, key: WatcherKey) -> bool {
        self.matching
            .as_ref()
            .is_none_or(|matching| matching.contains(&key))
    }

    /// Removes a cancelled watcher.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        if let Some(matching) = &mut self.matching {
            matching.remove(&key);
        }
    }
}

impl Core {
    /// Summarizes the stream. Called once per second for every stream, so it doesn't visit every watcher.
    fn report(&mut self, shared: &SharedStream) -> StreamReport {
        self.backlog = Backlog::update(
            self.backlog.take(),
            &shared.inbox,
            &self.hub,
            &mut self.watchers,
        );
        let backlog = self.backlog.as_ref();
        let unsynced = self.unsynced.len();
        let in_step = self.watchers.len() - unsynced;
        let victims = match backlog {
            None => self.synced.victims(),
            Some(Backlog { matching: None, .. }) => in_step,
            Some(Backlog {
                matching: Some(matching),
                ..
            }) => self.synced.victims() + matching.len(),
        };
        let together = if self.synced.victims() > 0 {
            self.synced.batch_from()
        } else {
            self.matched_if_run(backlog).next()
        };
        let behind = self
            .unsynced
            .keys()
            .filter_map(|key| self.watchers.get(key))
            .map(|watcher| watcher.from)
            .min();
        let behind_since = [
            self.synced.behind_since_unix_ms(),
            self.unsynced.oldest_since_unix_ms(),
            backlog
                .filter(|_| victims > 0)
                .and_then(|backlog| backlog.since_unix_ms),
        ];
        let remote = self.remote_watchers().count();
        let replaying = self
            .remote_watchers()
            .filter(|remote| remote.is_copied)
            .count();
        let local_cursor = (!self.watchers.is_empty())
            .then(|| behind.map_or(together, |behind| behind.min(together)));
        let cursors = self
            .remote_watchers()
            .map(|remote| remote.watcher.from)
            .chain(local_cursor);
        StreamReport {
            id: shared.serial,
            label: self.options.label.clone(),
            watchers: (self.watchers.len() + remote) as u64,
            synced: (in_step - victims + remote - replaying) as u64,
            unsynced: (unsynced + replaying) as u64,
            victims: victims as u64,
            cursor: cursors.min().unwrap_or_default(),
            held_bytes: self.output.unsent_bytes() as u64,
            events: self.usage.sent.events,
            bytes: self.usage.sent.bytes,
            behind_since_unix_ms: behind_since.into_iter().flatten().min(),
        }
    }

    fn report_watchers(&mut self, shared: &SharedStream, visit: &mut dyn FnMut(WatcherReport)) {
        self.backlog = Backlog::update(
            self.backlog.take(),
            &shared.inbox,
            &self.hub,
            &mut self.watchers,
        );
        let matched = self.matched_if_run(self.backlog.as_ref());
        for (key, watcher) in self.watchers.iter() {
            let backlog = self
                .backlog
                .as_ref()
                .filter(|backlog| backlog.concerns(key));
            let (state, cursor, behind_since_unix_ms) = match (watcher.state, backlog) {
                (SyncState::Unsynced, _) => (
                    WatcherState::Unsynced,
                    watcher.from,
                    self.unsynced.behind_since_unix_ms(key),
                ),
                (SyncState::Victim, _) => (
                    WatcherState::Victim,
                    self.cursor(watcher),
                    self.synced.behind_since_unix_ms(),
                ),
                (SyncState::Synced | SyncState::Future, Some(backlog)) => (
                    WatcherState::Victim,
                    watcher.from.max(backlog.from),
                    backlog.since_unix_ms,
                ),
                (SyncState::Synced | SyncState::Future, None) => {
                    (WatcherState::Synced, watcher.from.max(matched.next()), None)
                }
            };
            visit(report(watcher, state, cursor, behind_since_unix_ms));
        }
        for remote in self.remote_watchers() {
            let state = if remote.is_copied {
                WatcherState::Unsynced
            } else {
                WatcherState::Synced
            };
            visit(report(&remote.watcher, state, remote.watcher.from, None));
        }
    }

    pub(super) fn live_cursor(&self, shared: &SharedStream) -> Option<Revision> {
        let tip = self.hub.revision();
        // Victims take turns, so the next one has received the least.
        let victim = self
            .synced
            .peek_victim()
            .and_then(|key| self.watchers.get(key))
            .map(|next| self.cursor(next));
        let unmatched = shared
            .inbox
            .first(tip)
            .filter(|_| self.watchers.len() > self.unsynced.len());
        let unsynced = self.unsynced.keys().filter_map(|key| {
            let from = self.watchers.get(key)?.from;
            Some((self.unsynced.phase(key, from) == Phase::Live).then_some(from))
        });
        let synced = victim
            .into_iter()
            .chain(unmatched)
            .min()
            .unwrap_or(tip.next());
        unsynced.fold(Some(synced), Option::min)
    }

    /// Returns the matched revision as it would be if the stream ran now. A stream without matching changes sleeps and
    /// doesn't advance it.
    fn matched_if_run(&self, backlog: Option<&Backlog>) -> Revision {
        let matched = self.synced.matched();
        match backlog {
            _ if !self.synced.is_delivered() => matched,
            Some(backlog) => matched.max(backlog.from.previous()),
            None => matched.max(self.hub.revision()),
        }
    }
}

fn report(
    watcher: &Watcher,
    state: WatcherState,
    cursor: Revision,
    behind_since_unix_ms: Option<u64>,
) -> WatcherReport {
    let sent = watcher.sent();
    WatcherReport {
        id: watcher.id,
        range: watcher.span.range(),
        state,
        cursor,
        events: sent.events,
        bytes: sent.bytes,
        behind_since_unix_ms,
        prev_kv: watcher.options.prev_kv(),
        progress_notify: watcher.options.progress_notify(),
        fragment: watcher.options.fragment(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use stentor_mvcc::Store;
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};

    use crate::engine::{Hub, HubOptions, StreamOptions, WatchStream};
    use crate::tests::{empty_store, put_key};

    #[test]
    fn reporting_a_stalled_stream_visits_each_watcher_once() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for n in 0..10_000 {
            // Some watchers filter out puts, others start in the future.
            let filters = vec![1 - n % 2];
            let start_revision = if n % 10 == 0 { 3_000 } else { 0 };
            let request = WatchCreateRequest {
                key: "k".into(),
                filters,
                start_revision,
                ..Default::default()
            };
            stream.create(request);
        }
        for _ in 0..4_000 {
            put_key(&store, "k", 0);
        }
        let visits =
            |stream: &WatchStream| std::mem::take(&mut stream.shared.core.lock().watchers.visits);
        assert_eq!(hub.gauges().victims, 5_000);
        assert_eq!(visits(&stream), 5_000);
        // A second report doesn't visit them again.
        assert_eq!(hub.gauges().victims, 5_000);
        assert_eq!(visits(&stream), 0);
        // Delivery counts the same watchers.
        let confirmations_and_an_event = std::iter::from_fn(|| stream.next_response()).take(10_001);
        assert_eq!(
            confirmations_and_an_event
                .filter(|response| response.created)
                .count(),
            10_000
        );
        assert_eq!(visits(&stream), 5_000);
    }

    #[test]
    fn a_stream_lags_until_its_last_watcher_has_the_event() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for _ in 0..2 {
            stream.create(WatchCreateRequest {
                key: "k".into(),
                ..Default::default()
            });
            assert!(stream.next_response().unwrap().created);
        }
        put_key(&store, "k", 0);
        let revision = store.view().revision();

        stream.next_response().unwrap();
        let halfway = hub.streams()[0].report();
        assert_eq!(halfway.cursor, revision);
        assert!(halfway.behind_since_unix_ms.is_some());

        stream.next_response().unwrap();
        let done = hub.streams()[0].report();
        assert_eq!(done.cursor, revision.next());
        assert_eq!(done.behind_since_unix_ms, None);
    }

    /// Another member wrote the received store, so the commit times are unknown here.
    #[test]
    fn lag_is_unknown_after_the_store_was_replaced() {
        let open = |disk: &Disk| {
            Store::open(MemoryEngine::open(disk).unwrap(), Default::default()).unwrap()
        };
        let store = Arc::new(open(&Disk::new()));
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        });
        let received = Disk::new();
        drop(
            open(&received)
                .put(PutRequest {
                    key: "k".into(),
                    ..Default::default()
                })
                .unwrap(),
        );
        store
            .replace(Arc::new(MemoryEngine::open(&received).unwrap()))
            .unwrap();
        let reports: Vec<_> = hub.streams().iter().map(|stream| stream.report()).collect();
        assert_eq!(
            (reports[0].victims, reports[0].behind_since_unix_ms),
            (1, None)
        );
    }

    #[test]
    fn reporting_a_stalled_stream_costs_only_new_events() {
        let store = empty_store();
        let hub = Hub::new(
            &store,
            HubOptions {
                recent_bytes: 100_000,
                ..HubOptions::default()
            },
        );
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for key in ["a", "b", "c"] {
            for _ in 0..100 {
                stream.create(WatchCreateRequest {
                    key: key.into(),
                    ..Default::default()
                });
            }
        }
        assert_eq!(std::iter::from_fn(|| stream.next_response()).count(), 300);
        let put = |key: &'static str, times: usize| {
            (0..times).for_each(|_| put_key(&store, key, 0));
        };
        let look = |stream: &WatchStream| {
            let held = hub.held_bytes();
            let victims = hub.gauges().victims;
            assert_eq!(
                hub.held_bytes(),
                held,
                "reading the gauges must not load events"
            );
            (
                victims,
                std::mem::take(&mut stream.shared.core.lock().watchers.visits),
            )
        };
        put("a", 10);
        assert_eq!(look(&stream), (100, 100));
        assert_eq!(look(&stream), (100, 0));
        put("b", 10);
        assert_eq!(look(&stream), (200, 100));
        assert_eq!(look(&stream), (200, 0));
        stream.cancel(0);
        stream.cancel(299);
        assert_eq!(look(&stream), (199, 0));
        // The result is kept after the events were evicted from memory.
        put("other", 2_000);
        assert_eq!(look(&stream), (199, 0));
        while stream.next_response().is_some() {}
        assert_eq!(look(&stream).0, 0);
        assert_eq!(stream.sent().events, 99 * 10 + 100 * 10);
    }
}
