//! Reports on streams and watchers, for introspection.
//!
//! A report never matches events, since that would cost the most when the server is overloaded. While a
//! stream has overdue changes that it hasn't matched, all its synced watchers count as victims: an upper bound.

use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};

use super::SharedStream;
use super::core::Core;
use crate::catch_up::CatchUpPhase;
use crate::engine::Gauges;
use crate::watcher::{SyncState, Watcher};

/// Number of unsynced watchers that [`Core::live_cursor`] looks at. A busy stream calls it all the time, so visiting
/// all of them would leave no time for their events.
const MAX_CURSORS: usize = 256;

/// State of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatcherState {
    /// Has no unsent event that is [overdue](crate::engine::Hub::begin_sample), or waits for a future revision.
    Synced,
    /// Catching up from history.
    Unsynced,
    /// Its stream has events that it can't send at the moment (backpressure), possibly for other watchers.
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
pub struct WatchStreamHandle(pub(crate) Arc<SharedStream>);

impl WatchStreamHandle {
    /// Returns a summary.
    pub fn report(&self) -> StreamReport {
        self.0.core.lock().report(&self.0)
    }

    /// Calls `visit` with each watcher, in unspecified order.
    pub fn watchers(&self, visit: &mut dyn FnMut(WatcherReport)) {
        self.0.core.lock().report_watchers(&self.0, visit);
    }
}

/// The first change that a stream has yet to match against its synced watchers.
#[derive(Clone, Copy)]
struct UnmatchedChange {
    from: Revision,
    /// Commit time of `from`; unknown after the store was replaced.
    since_unix_ms: Option<u64>,
    /// The state that is reported for the synced watchers.
    state: WatcherState,
}

impl Core {
    fn backlog(&self, shared: &SharedStream) -> Option<UnmatchedChange> {
        let notice = shared.inbox.first_notice(self.hub.revision())?;
        let state = if self.hub.is_overdue(notice.revision) {
            WatcherState::Victim
        } else {
            WatcherState::Synced
        };
        Some(UnmatchedChange {
            from: notice.revision,
            state,
            since_unix_ms: notice.known_unix_ms(),
        })
    }

    /// Summarizes the stream. Called once per second for every stream, so it doesn't visit every watcher.
    fn report(&self, shared: &SharedStream) -> StreamReport {
        let backlog = self.backlog(shared);
        let victims = match backlog {
            Some(backlog) if backlog.state == WatcherState::Victim => self.synced_len(),
            _ => self.synced.victim_count(),
        };

        // A remote watcher of copied keys is catching up, and counts as unsynced. Watchers of other keys stay remote
        // for good, and count as synced.
        let remote_count = self.remote_watchers().count();
        let remote_unsynced = self
            .remote_watchers()
            .filter(|remote| remote.is_copied)
            .count();
        let remote_synced = remote_count - remote_unsynced;

        let remote_cursors = self.remote_watchers().map(|remote| remote.watcher.from());
        let cursor = remote_cursors.chain(self.local_cursor(backlog)).min();

        StreamReport {
            id: shared.serial,
            label: self.options.label.clone(),
            watchers: (self.watchers.len() + remote_count) as u64,
            synced: (self.synced_len() - victims + remote_synced) as u64,
            unsynced: (self.unsynced.len() + remote_unsynced) as u64,
            victims: victims as u64,
            cursor: cursor.unwrap_or_default(),
            held_bytes: self.output.unsent_bytes() as u64,
            events: self.usage.sent.events,
            bytes: self.usage.sent.bytes,
            behind_since_unix_ms: self.behind_since_unix_ms(backlog),
        }
    }

    /// Returns the lowest revision that a local watcher still needs, or `None` if there is no local watcher.
    fn local_cursor(&self, backlog: Option<UnmatchedChange>) -> Option<Revision> {
        if self.watchers.is_empty() {
            return None;
        }

        let synced_cursor = if self.synced.victim_count() > 0 {
            self.synced.batch_from()
        } else {
            self.effective_matched(backlog).next()
        };

        let unsynced = self
            .unsynced
            .keys()
            .filter_map(|key| self.watchers.get(key));
        unsynced
            .map(|watcher| watcher.from())
            .chain([synced_cursor])
            .min()
    }

    /// See [`StreamReport::behind_since_unix_ms`].
    fn behind_since_unix_ms(&self, backlog: Option<UnmatchedChange>) -> Option<u64> {
        let victims = self.synced.behind_since_unix_ms();
        let unsynced = self.unsynced.oldest_since_unix_ms();
        let unmatched = match backlog {
            Some(backlog) if self.synced_len() > 0 => backlog.since_unix_ms,
            _ => None,
        };
        [victims, unsynced, unmatched].into_iter().flatten().min()
    }

    fn report_watchers(&self, shared: &SharedStream, visit: &mut dyn FnMut(WatcherReport)) {
        let backlog = self.backlog(shared);
        let matched = self.effective_matched(backlog);

        for (key, watcher) in self.watchers.iter() {
            visit(match (watcher.state, backlog) {
                (SyncState::Unsynced, _) => {
                    let since = self.unsynced.behind_since_unix_ms(key);
                    watcher_report(watcher, WatcherState::Unsynced, watcher.from(), since)
                }
                (SyncState::Victim, _) => {
                    let since = self.synced.behind_since_unix_ms();
                    watcher_report(watcher, WatcherState::Victim, self.cursor(watcher), since)
                }
                (SyncState::Synced | SyncState::Future, Some(backlog)) => {
                    let cursor = watcher.from().max(backlog.from);
                    watcher_report(watcher, backlog.state, cursor, backlog.since_unix_ms)
                }
                (SyncState::Synced | SyncState::Future, None) => {
                    let cursor = watcher.from().max(matched.next());
                    watcher_report(watcher, WatcherState::Synced, cursor, None)
                }
            });
        }

        for remote in self.remote_watchers() {
            let state = if remote.is_copied {
                WatcherState::Unsynced
            } else {
                WatcherState::Synced
            };
            visit(watcher_report(
                &remote.watcher,
                state,
                remote.watcher.from(),
                None,
            ));
        }
    }

    /// See [`WatchStream::live_cursor`](super::WatchStream::live_cursor).
    pub(super) fn live_cursor(&self, shared: &SharedStream) -> Option<Revision> {
        let mut lowest = self.synced_live_cursor(shared);
        for key in self.unsynced.longest_waiting().take(MAX_CURSORS) {
            let Some(watcher) = self.watchers.get(key) else {
                continue;
            };
            match self.unsynced.phase(key, watcher.from()) {
                CatchUpPhase::Replay => return None,
                CatchUpPhase::Live => lowest = lowest.min(watcher.from()),
            }
        }
        Some(lowest)
    }

    /// Returns approximately the lowest revision that a synced watcher still needs.
    fn synced_live_cursor(&self, shared: &SharedStream) -> Revision {
        let tip = self.hub.revision();

        // Victims take turns, so the next one has received the least.
        let next_victim = self
            .synced
            .peek_victim()
            .and_then(|key| self.watchers.get(key));
        let undelivered = next_victim.map(|victim| self.cursor(victim));
        let unmatched = if self.synced_len() > 0 {
            shared.inbox.first(tip)
        } else {
            None
        };

        let lowest = [undelivered, unmatched].into_iter().flatten().min();
        lowest.unwrap_or(tip.next())
    }

    /// Returns the matched revision as it would be if the stream ran now. A stream without matching changes sleeps and
    /// doesn't advance it.
    fn effective_matched(&self, backlog: Option<UnmatchedChange>) -> Revision {
        let matched = self.synced.matched();
        if !self.synced.is_delivered() {
            return matched;
        }

        match backlog {
            Some(backlog) => matched.max(backlog.from.previous()),
            None => matched.max(self.hub.revision()),
        }
    }
}

fn watcher_report(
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
    use stentor_proto::etcdserverpb::WatchCreateRequest;

    use crate::engine::{Hub, HubOptions, StreamOptions, WatchStream};
    use crate::tests::{empty_store, put_key};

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

    fn open(disk: &Disk) -> Store {
        Store::open(MemoryEngine::open(disk).unwrap(), Default::default()).unwrap()
    }

    /// Another member wrote the received store, so the commit times are unknown here.
    #[test]
    fn lag_is_unknown_after_the_store_was_replaced() {
        let store = Arc::new(open(&Disk::new()));
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        });

        let received = Disk::new();
        put_key(&open(&received), "k", 0);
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
    fn a_change_on_its_way_makes_no_victims() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        });

        // Every sample falls between a commit and its delivery.
        for _ in 0..3 {
            while stream.next_response().is_some() {}
            put_key(&store, "k", 0);
            hub.begin_sample();
            assert_eq!(hub.gauges().victims, 0);
        }

        hub.begin_sample();
        assert_eq!(hub.gauges().victims, 1);
    }

    #[test]
    fn a_report_counts_all_watchers_of_a_stalled_stream_without_matching_them() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for key in ["a", "b", "c"] {
            stream.create(WatchCreateRequest {
                key: key.into(),
                ..Default::default()
            });
        }
        put_key(&store, "other", 0);
        assert_eq!(hub.gauges().victims, 0);

        put_key(&store, "a", 0);
        assert_eq!(hub.gauges().victims, 3);
        assert_eq!(stream.shared.core.lock().watchers.visits, 0);

        while stream.next_response().is_some() {}
        assert_eq!((hub.gauges().victims, stream.sent().events), (0, 1));
    }
}
