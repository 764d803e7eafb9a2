//! Remote watchers, which receive their events from the [`Source`] of the store, and the permissions of that source.
//!
//! A remote watcher is in none of the stream's other parts. It keeps its id, its cursor and its reserved range while it
//! moves between them and this one.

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
use crate::engine::{PermissionCheck, Source, SourceItem, SourceWatch, StreamOptions};
use crate::overtaken::Ask;
use crate::sync::Mutex;
use crate::watcher::Watcher;

/// Upper bound for the bytes of a response without events, and for the bytes that an event adds beside its own.
const HEAD_BYTES: usize = 64;
const EVENT_OVERHEAD_BYTES: usize = 6;

/// The remote watchers of a stream.
pub(super) struct Remote {
    source: Arc<dyn Source>,
    watchers: BTreeMap<i64, RemoteWatcher>,
    woken: Arc<Woken>,
    /// Id of the watcher that was polled last. The others have their turn first.
    last: i64,
    /// Version of the permissions that were checked last, or are being checked.
    permissions: u64,
    check: Option<PermissionCheck>,
    /// Last result of [`Source::void_below`].
    void_below: Option<Revision>,
}

/// A watcher with its watch at the source.
pub(super) struct RemoteWatcher {
    pub(super) watcher: Watcher,
    /// True if the local store has its keys, so that it is remote only until it has caught up.
    pub(super) is_copied: bool,
    pub(super) ask: Ask,
    /// Lowest revision that a progress notification may report.
    floor: Revision,
    /// True if the next progress from the source is sent to the client.
    pub(super) wants_progress: bool,
    source_watch: Box<dyn SourceWatch>,
    waker: Waker,
}

/// Ids of the watchers for which the source may have an item.
struct Woken {
    ids: Mutex<BTreeSet<i64>>,
    stream: Weak<SharedStream>,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        if let Some(stream) = self.stream.upgrade() {
            stream.inbox.alert();
        }
    }
}

struct RemoteWaker {
    id: i64,
    woken: Arc<Woken>,
}

impl Wake for RemoteWaker {
    fn wake(self: Arc<Self>) {
        self.woken.ids.lock().insert(self.id);
        self.woken.wake_by_ref();
    }
}

impl Remote {
    pub(super) fn new(source: Arc<dyn Source>, stream: Weak<SharedStream>) -> Remote {
        let woken = Arc::new(Woken {
            ids: Mutex::default(),
            stream,
        });
        let permissions = source.permissions_version();
        Remote {
            source,
            watchers: BTreeMap::new(),
            woken,
            last: 0,
            permissions,
            check: None,
            void_below: None,
        }
    }

    pub(super) fn is_copied(&self, range: &KeyInterval) -> bool {
        self.source.is_copied(range)
    }

    pub(super) fn watchers(&self) -> &BTreeMap<i64, RemoteWatcher> {
        &self.watchers
    }

    /// Adds a watcher, which continues at its cursor. It gets no progress notification below `floor`.
    pub(super) fn add(&mut self, watcher: Watcher, floor: Revision, ask: Ask) {
        let id = watcher.id;
        let is_copied = self.is_copied(&watcher.span.range());
        let mut request = watcher.request();
        request.net_changes = watcher.options.net_changes() && ask == Ask::AsRequested;
        let source_watch = self.source.watch(request);
        let waker = Waker::from(Arc::new(RemoteWaker {
            id,
            woken: self.woken.clone(),
        }));
        self.woken.ids.lock().insert(id);
        self.watchers.insert(
            id,
            RemoteWatcher {
                watcher,
                is_copied,
                ask,
                floor,
                wants_progress: false,
                source_watch,
                waker,
            },
        );
    }

    pub(super) fn remove(&mut self, id: i64) -> Option<Watcher> {
        self.watchers.remove(&id).map(|remote| remote.watcher)
    }

    /// Takes an item of the next watcher that has one. If there is none, the stream is woken when there is.
    pub(super) fn next_item(&mut self) -> Option<(&mut RemoteWatcher, SourceItem)> {
        // A watch at the source may wake itself while it is polled.
        let woken = self.woken.ids.lock().len();
        for _ in 0..woken {
            let id = {
                let mut ids = self.woken.ids.lock();
                let id = *ids
                    .range((Bound::Excluded(self.last), Bound::Unbounded))
                    .next()
                    .or(ids.first())?;
                ids.take(&id)?
            };
            self.last = id;
            // The watcher may have been removed.
            let Some(remote) = self.watchers.get_mut(&id) else {
                continue;
            };
            if let Poll::Ready(item) = remote
                .source_watch
                .poll_next(&mut Context::from_waker(&remote.waker))
            {
                self.woken.ids.lock().insert(id);
                return Some((self.watchers.get_mut(&id)?, item));
            }
        }
        None
    }

    /// Requests progress for the selected watchers. Returns the ids and positions of those that have reached the local
    /// revision `now` already, since the source may have nothing newer to report.
    pub(super) fn request_progress(
        &mut self,
        now: Revision,
        mut is_selected: impl FnMut(&mut Watcher) -> bool,
    ) -> Vec<(i64, Revision)> {
        let mut reached = Vec::new();
        for (id, remote) in &mut self.watchers {
            if is_selected(&mut remote.watcher) {
                remote.wants_progress = true;
                remote.source_watch.request_progress();
                let position = remote.watcher.from.previous();
                reached.extend((position >= now.max(remote.floor)).then_some((*id, position)));
            }
        }
        reached
    }

    /// Returns the result of [`Source::void_below`] if it has changed.
    pub(super) fn newly_void_below(&mut self) -> Option<Revision> {
        let now = self.source.void_below();
        now.filter(|_| std::mem::replace(&mut self.void_below, now) != now)
    }

    /// Returns whether the stream waits for the source's permissions.
    pub(super) fn is_checking(&self) -> bool {
        self.check.is_some()
    }

    /// Checks the permissions of all watchers if they may have changed. Returns the ids of those that are refused, or
    /// `None` if the source can't tell.
    pub(super) fn poll_permissions(
        &mut self,
        local: &Watchers,
    ) -> Poll<Option<Vec<(i64, EtcdError)>>> {
        let all = || {
            local
                .iter()
                .map(|(_, watcher)| watcher)
                .chain(self.watchers.values().map(|r| &r.watcher))
        };
        loop {
            if let Some(check) = &mut self.check {
                let waker = Waker::from(self.woken.clone());
                let checked = ready!(check.as_mut().poll(&mut Context::from_waker(&waker)));
                self.check = None;
                let Some(refused) = checked.map(HashMap::<_, _>::from_iter) else {
                    return Poll::Ready(None);
                };
                let ids: Vec<_> = all()
                    .filter_map(|w| Some((w.id, *refused.get(&w.span.range())?)))
                    .collect();
                if !ids.is_empty() {
                    return Poll::Ready(Some(ids));
                }
            }
            let version = self.source.permissions_version();
            if std::mem::replace(&mut self.permissions, version) == version {
                return Poll::Ready(Some(Vec::new()));
            }
            self.check = Some(
                self.source
                    .check_permissions(all().map(|watcher| watcher.span.range()).collect()),
            );
        }
    }
}

/// Returns whether the history of a copy has all events from `from` on. It may lack those of its compacted revision,
/// since a copy begins with a list. The first revision has no events.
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
    let mut bytes = 0;
    for event in events {
        let revision = event
            .kv
            .as_ref()
            .and_then(|pair| Revision::new(pair.mod_revision))
            .unwrap_or_default();
        let length = event.encoded_len() + EVENT_OVERHEAD_BYTES;
        let is_inside = revision < watcher.from;
        let is_full = match is_inside {
            true => watcher.options.fragment() && bytes + length > options.fragment_bytes,
            false => bytes + length > options.response_bytes.min(options.fragment_bytes),
        };
        let header = Some((options.header)(revision));
        match responses.last_mut() {
            Some(response) if !is_full => {
                response.header = header;
                response.events.push(event);
            }
            previous => {
                if let Some(previous) = previous {
                    previous.fragment = is_inside;
                }
                responses.push(WatchResponse {
                    header,
                    watch_id: watcher.id,
                    events: vec![event],
                    ..Default::default()
                });
                bytes = HEAD_BYTES;
            }
        }
        bytes += length;
        watcher.from = watcher.from.max(revision.next());
    }
    responses
}
