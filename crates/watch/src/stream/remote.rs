//! Remote watchers, which receive their events from the [`RelaySource`] of the store, and the permissions of that source.
//!
//! While a watcher is remote, it is absent from the stream's local indexes and queues. It keeps its id, its cursor and
//! its reserved range when it switches between local and remote.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use prost::Message as _;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::mvccpb::Event;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::SharedStream;
use super::watchers::Watchers;
use crate::engine::{PermissionCheck, RelaySource, SourceItem, SourceWatch, StreamOptions};
use crate::overtaken::SourceQuery;
use crate::sync::Mutex;
use crate::watcher::{Notification, Watcher};

/// Upper bounds in bytes for a response without events, and for the tag and length of each event.
const HEAD_BYTES: usize = 64;
const EVENT_OVERHEAD_BYTES: usize = 6;

/// The remote watchers of a stream.
pub(super) struct Remote {
    source: Arc<dyn RelaySource>,
    watchers: BTreeMap<i64, RemoteWatcher>,
    woken: Arc<WokenWatchers>,
    /// Id of the watcher that was polled last, for polling round-robin.
    last_polled: i64,
    /// Version of the permissions that were checked last, or are being checked.
    permissions_version: u64,
    permission_check: Option<PermissionCheck>,
    /// Last result of [`RelaySource::void_below`].
    void_below: Option<Revision>,
}

/// A watcher with its watch at the source.
pub(super) struct RemoteWatcher {
    pub(super) watcher: Watcher,
    /// True if the local store has its keys, so that it is remote only until it has caught up.
    pub(super) is_copied: bool,
    pub(super) query: SourceQuery,
    /// Lowest revision that a progress notification may report.
    min_progress_revision: Revision,
    /// True if the next progress from the source is sent to the client.
    pub(super) wants_progress: bool,
    /// Revision at which the watcher gets the notification that was requested while it was behind.
    progress_due_at: Option<Revision>,
    source_watch: Box<dyn SourceWatch>,
    waker: Waker,
}

impl RemoteWatcher {
    /// Returns the watcher's position if that answers a pending request for progress, and then forgets the request.
    pub(super) fn take_due_progress(&mut self) -> Option<Revision> {
        let position = self.watcher.from().previous();
        self.progress_due_at.take_if(|due_at| *due_at <= position)?;
        Some(position)
    }
}

/// Ids of the watchers for which the source may have an item.
struct WokenWatchers {
    ids: Mutex<BTreeSet<i64>>,
    stream: Weak<SharedStream>,
}

impl WokenWatchers {
    /// Removes and returns the next id after `last`, or else the lowest.
    fn take_after(&self, last: i64) -> Option<i64> {
        let mut ids = self.ids.lock();
        let next = ids.range((Bound::Excluded(last), Bound::Unbounded)).next();
        let id = *next.or(ids.first())?;
        ids.take(&id)
    }
}

impl Wake for WokenWatchers {
    fn wake(self: Arc<Self>) {
        if let Some(stream) = self.stream.upgrade() {
            stream.inbox.alert();
        }
    }
}

struct RemoteWaker {
    id: i64,
    woken: Arc<WokenWatchers>,
}

impl Wake for RemoteWaker {
    fn wake(self: Arc<Self>) {
        self.woken.ids.lock().insert(self.id);
        self.woken.wake_by_ref();
    }
}

impl Remote {
    pub(super) fn new(source: Arc<dyn RelaySource>, stream: Weak<SharedStream>) -> Remote {
        let woken = Arc::new(WokenWatchers {
            ids: Mutex::default(),
            stream,
        });
        let permissions_version = source.permissions_version();
        Remote {
            source,
            watchers: BTreeMap::new(),
            woken,
            last_polled: 0,
            permissions_version,
            permission_check: None,
            void_below: None,
        }
    }

    pub(super) fn is_copied(&self, range: &KeyInterval) -> bool {
        self.source.is_copied(range)
    }

    pub(super) fn watchers(&self) -> &BTreeMap<i64, RemoteWatcher> {
        &self.watchers
    }

    /// Adds a watcher, which continues at its cursor. It gets no progress notification below `min_progress_revision`.
    pub(super) fn add(
        &mut self,
        watcher: Watcher,
        min_progress_revision: Revision,
        query: SourceQuery,
    ) {
        let id = watcher.id;
        let is_copied = self.is_copied(&watcher.span.range());

        let mut request = watcher.request();
        request.net_changes = watcher.options.net_changes() && query == SourceQuery::AsRequested;
        let source_watch = self.source.watch(request);

        // Mark the watcher as woken, so that it is polled once. Only that poll gives the waker to the source.
        let waker = Waker::from(Arc::new(RemoteWaker {
            id,
            woken: self.woken.clone(),
        }));
        self.woken.ids.lock().insert(id);

        let remote = RemoteWatcher {
            watcher,
            is_copied,
            query,
            min_progress_revision,
            wants_progress: false,
            progress_due_at: None,
            source_watch,
            waker,
        };
        self.watchers.insert(id, remote);
    }

    /// Removes a watcher. A notification that it still waits for stays due, in case it continues as a local watcher.
    pub(super) fn remove(&mut self, id: i64) -> Option<Watcher> {
        let mut remote = self.watchers.remove(&id)?;
        if remote.progress_due_at.is_some() {
            remote.watcher.notification = Notification::Always;
        }
        Some(remote.watcher)
    }

    /// Polls the woken watchers round-robin, and returns the first item. After `None`, the next item wakes the stream.
    pub(super) fn next_item(&mut self) -> Option<(&mut RemoteWatcher, SourceItem)> {
        // The number of polls is fixed in advance, since a watch at the source may wake itself while it is polled.
        let woken_count = self.woken.ids.lock().len();
        for _ in 0..woken_count {
            let id = self.woken.take_after(self.last_polled)?;
            self.last_polled = id;

            // The watcher may have been removed.
            let Some(remote) = self.watchers.get_mut(&id) else {
                continue;
            };

            let cx = &mut Context::from_waker(&remote.waker);
            if let Poll::Ready(item) = remote.source_watch.poll_next(cx) {
                // The watch may have further items, for which no wake-up will come.
                self.woken.ids.lock().insert(id);
                return Some((self.watchers.get_mut(&id)?, item));
            }
        }
        None
    }

    /// Asks the source for the progress of the selected watchers. Returns the ids and positions of those that have
    /// already reached the local revision `now`. The caller notifies them at once, since the source may have nothing
    /// newer to report.
    pub(super) fn request_progress(
        &mut self,
        notification: Notification,
        now: Revision,
        mut is_selected: impl FnMut(&mut Watcher) -> bool,
    ) -> Vec<(i64, Revision)> {
        let mut reached = Vec::new();
        for (id, remote) in &mut self.watchers {
            if !is_selected(&mut remote.watcher) {
                continue;
            }

            remote.wants_progress = true;
            remote.source_watch.request_progress();

            let due_at = now.max(remote.min_progress_revision);
            let position = remote.watcher.from().previous();
            if position >= due_at {
                reached.push((*id, position));
            } else if notification == Notification::Always {
                // A periodic notification isn't kept, since a watcher that catches up by an event is not idle.
                remote.progress_due_at = Some(due_at);
            }
        }
        reached
    }

    /// Returns the result of [`RelaySource::void_below`] if it has changed.
    pub(super) fn newly_void_below(&mut self) -> Option<Revision> {
        let below = self.source.void_below()?;
        if self.void_below == Some(below) {
            return None;
        }

        self.void_below = Some(below);
        Some(below)
    }

    /// Returns whether the stream waits for the source's permissions.
    pub(super) fn is_checking(&self) -> bool {
        self.permission_check.is_some()
    }

    /// Checks the permissions of all watchers at the source, if they may have changed. Returns the refused watchers, or
    /// `None` if the source can't tell.
    pub(super) fn poll_permissions(
        &mut self,
        local: &Watchers,
    ) -> Poll<Option<Vec<(i64, EtcdError)>>> {
        loop {
            if let Some(permission_check) = &mut self.permission_check {
                let waker = Waker::from(self.woken.clone());
                let checked = ready!(
                    permission_check
                        .as_mut()
                        .poll(&mut Context::from_waker(&waker))
                );
                self.permission_check = None;

                let Some(refused_ranges) = checked else {
                    return Poll::Ready(None);
                };
                let ids = self.refused_watchers(local, refused_ranges);
                if !ids.is_empty() {
                    return Poll::Ready(Some(ids));
                }
            }

            // The permissions may also have changed again during a check.
            let version = self.source.permissions_version();
            if version == self.permissions_version {
                return Poll::Ready(Some(Vec::new()));
            }
            self.permissions_version = version;

            let ranges = self.all_watchers(local).map(|watcher| watcher.span.range());
            self.permission_check = Some(self.source.check_permissions(ranges.collect()));
        }
    }

    /// Returns the ids of the watchers whose ranges were refused, with the reasons.
    fn refused_watchers(
        &self,
        local: &Watchers,
        refused_ranges: Vec<(KeyInterval, EtcdError)>,
    ) -> Vec<(i64, EtcdError)> {
        let reasons: HashMap<_, _> = refused_ranges.into_iter().collect();
        self.all_watchers(local)
            .filter_map(|watcher| {
                let reason = reasons.get(&watcher.span.range())?;
                Some((watcher.id, *reason))
            })
            .collect()
    }

    /// Returns the local watchers, and then the remote ones.
    fn all_watchers<'a>(&'a self, local: &'a Watchers) -> impl Iterator<Item = &'a Watcher> {
        let local = local.iter().map(|(_, watcher)| watcher);
        let remote = self.watchers.values().map(|remote| &remote.watcher);
        local.chain(remote)
    }
}

/// Returns whether a relay's copy has all events from `from` on.
///
/// A copy begins with a list, so it may lack the events of its compacted revision. That doesn't matter for the first
/// revision, which has no events.
pub(super) fn is_in_copy(from: Revision, compacted: Option<Revision>) -> bool {
    compacted.is_some_and(|compacted| from > compacted || compacted == Revision::FIRST)
}

/// Converts events to responses with whole revisions, and moves the cursor past them. A revision that is too large for a
/// response is split into fragments if the watcher allows it.
pub(super) fn responses(
    watcher: &mut Watcher,
    events: Vec<Event>,
    options: &StreamOptions,
) -> Vec<WatchResponse> {
    let mut responses: Vec<WatchResponse> = Vec::new();
    let mut last_response_bytes = 0;
    for event in events {
        let revision = revision_of(&event);
        let event_bytes = event.encoded_len() + EVENT_OVERHEAD_BYTES;
        let continues_revision = revision < watcher.from();
        let is_full = if continues_revision {
            watcher.options.fragment() && last_response_bytes + event_bytes > options.fragment_bytes
        } else {
            last_response_bytes + event_bytes > options.response_bytes.min(options.fragment_bytes)
        };

        let header = Some((options.header)(revision));
        match responses.last_mut() {
            Some(response) if !is_full => {
                response.header = header;
                response.events.push(event);
            }
            previous => {
                if let Some(previous) = previous {
                    previous.fragment = continues_revision;
                }
                responses.push(WatchResponse {
                    header,
                    watch_id: watcher.id,
                    events: vec![event],
                    ..Default::default()
                });
                last_response_bytes = HEAD_BYTES;
            }
        }

        last_response_bytes += event_bytes;
        watcher.advance_past(revision);
    }
    responses
}

fn revision_of(event: &Event) -> Revision {
    let number = event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
    Revision::new(number).unwrap_or_default()
}
