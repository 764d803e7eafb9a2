//! Progress notifications: "every matching event up to this revision was delivered".
//!
//! A notification reports the matched revision, and is sent only while everything up to that revision was delivered. It
//! must not be below a revision that the watcher has already seen, nor below its start revision. Such a watcher has a
//! *floor* until the matched revision has reached it. Only the response to a request may report the revision just before
//! a watcher's start, since clients use it as a heartbeat. This module doesn't deliver events.

use std::collections::{BTreeSet, VecDeque};

use stentor_proto::Revision;

use super::reply::NO_WATCHER;
use super::watchers::Watchers;
use crate::collections::revision_queue::RevisionQueue;
use crate::watcher::{Notification, SyncState, Watcher, WatcherKey};

/// Progress notifications that are due, and their recipients.
#[derive(Default)]
pub(super) struct Progress {
    requested: Option<Requested>,
    /// Watchers that get a notification of their own once everything up to `due_at` was matched. Watchers that can't
    /// get it yet are added again when they can. May contain keys of watchers that are gone.
    due: VecDeque<WatcherKey>,
    due_at: Revision,
    /// Watchers with `progress_notify`.
    subscribers: BTreeSet<WatcherKey>,
    /// Lowest revision that a notification may report, for watchers that are ahead of the matched revision.
    floors: RevisionQueue<WatcherKey>,
    /// The highest floor that a watcher has already seen, as opposed to one that it starts at.
    seen: Revision,
}

/// The client's requests for a notification of the whole stream.
#[derive(Clone, Copy)]
struct Requested {
    /// The store's revision at the first request and at the last one.
    first: Revision,
    last: Revision,
}

impl Progress {
    /// Adds a watcher with `progress_notify`.
    pub(super) fn subscribe(&mut self, key: WatcherKey) {
        self.subscribers.insert(key);
    }

    /// Removes a cancelled watcher.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        self.subscribers.remove(&key);
        self.floors.remove(key);
    }

    /// Returns whether any watcher needs [`Progress::tick`].
    pub(super) fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    /// Requests a notification for the whole stream. The store is at revision `now`.
    pub(super) fn request(&mut self, now: Revision) {
        let first = self.requested.map_or(now, |requested| requested.first);
        self.requested = Some(Requested { first, last: now });
    }

    /// Schedules notifications for watchers that received no event since the last tick.
    pub(super) fn tick(&mut self, watchers: &mut Watchers, now: Revision) {
        self.schedule(Notification::IfIdle, now, watchers);
        for key in &self.subscribers {
            if let Ok(watcher) = watchers.existing_mut(*key) {
                watcher.active = false;
            }
        }
    }

    /// Schedules notifications that report at least `revision`.
    pub(super) fn schedule(
        &mut self,
        notification: Notification,
        revision: Revision,
        watchers: &mut Watchers,
    ) {
        self.due_at = self.due_at.max(revision);
        mark_due(&mut self.due, &self.subscribers, notification, watchers);
    }

    /// Schedules a notification that reports at least `revision` for the selected watchers, even without
    /// `progress_notify`.
    pub(super) fn schedule_for(
        &mut self,
        revision: Revision,
        watchers: &mut Watchers,
        is_selected: impl Fn(&Watcher) -> bool,
    ) {
        self.due_at = self.due_at.max(revision);
        let selected = watchers.select(is_selected).into_iter().collect();
        mark_due(&mut self.due, &selected, Notification::Always, watchers);
    }

    /// Prevents notifications below `floor` for a watcher whose cursor is `from`. There are none below the matched revision
    /// anyway.
    pub(super) fn set_floor(
        &mut self,
        key: WatcherKey,
        floor: Revision,
        from: Revision,
        matched: Revision,
    ) {
        if floor < from {
            self.seen = self.seen.max(floor);
        }
        if floor > matched {
            self.floors.insert(
                key,
                self.floors.get(key).map_or(floor, |old| floor.max(old)),
            );
        }
    }

    /// Queues the scheduled notification of a watcher that has become synced or has reached its floor.
    pub(super) fn resume(&mut self, key: WatcherKey, watcher: &Watcher) {
        let is_ready = watcher.state != SyncState::Unsynced && self.floors.get(key).is_none();
        if is_ready && watcher.notification != Notification::None {
            self.due.push_back(key);
        }
    }

    /// Returns the watch id of the next notification that can be sent. Call this only while everything up to the
    /// matched revision was delivered. `wake_at` has the stream woken at a revision that no event may ever reach.
    pub(super) fn next(
        &mut self,
        watchers: &mut Watchers,
        matched: Revision,
        has_unsynced: bool,
        wake_at: impl FnOnce(Revision),
    ) -> Option<i64> {
        while let Some(key) = self.floors.pop_up_to(matched) {
            self.resume(key, watchers.existing_mut(key).ok()?);
        }
        if watchers.is_empty() && !has_unsynced {
            self.requested = None;
        }
        if let Some(Requested { first, last }) = self.requested
            && matched >= first
            && !has_unsynced
        {
            let lowest = self
                .floors
                .highest()
                .map(|floor| floor.previous().max(self.seen));
            match lowest.filter(|lowest| *lowest > matched) {
                Some(lowest) => wake_at(lowest),
                None => {
                    self.requested = (matched < last).then_some(Requested { first: last, last });
                    return Some(NO_WATCHER);
                }
            }
        }
        if matched < self.due_at {
            return None;
        }
        while let Some(key) = self.due.pop_front() {
            let Some(watcher) = watchers.get_mut(key) else {
                continue;
            };
            // A watcher that was added again may be queued twice.
            if watcher.notification == Notification::None {
                continue;
            }
            let is_wanted = watcher.notification == Notification::Always || !watcher.active;
            if is_wanted && (watcher.state == SyncState::Unsynced || self.floors.get(key).is_some())
            {
                continue;
            }
            watcher.notification = Notification::None;
            if is_wanted {
                return Some(watcher.id);
            }
        }
        None
    }
}

/// Marks a notification as due for some watchers, and queues those that can get it now.
fn mark_due(
    due: &mut VecDeque<WatcherKey>,
    keys: &BTreeSet<WatcherKey>,
    notification: Notification,
    watchers: &mut Watchers,
) {
    for key in keys {
        let Ok(watcher) = watchers.existing_mut(*key) else {
            return;
        };
        let is_unsynced = watcher.state == SyncState::Unsynced;
        if notification == Notification::IfIdle && (is_unsynced || watcher.active) {
            continue;
        }
        if watcher.notification == Notification::None && !is_unsynced {
            due.push_back(*key);
        }
        if watcher.notification != Notification::Always {
            watcher.notification = notification;
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};

    use crate::engine::{Hub, StreamOptions, WatchStream};
    use crate::hub::StoreRevisions;
    use crate::tests::{empty_store, put_key};

    /// Returns the revision of the notification that is sent when the store is at `tip`.
    fn note_at(stream: &WatchStream, tip: StoreRevisions) -> Option<i64> {
        let mut core = stream.shared.core.lock();
        core.observe_tip(tip);
        core.advance_matched(&stream.shared, tip);
        Some(
            core.next_notification(&stream.shared)?
                .encode(&core.options.header)
                .header
                .unwrap()
                .revision,
        )
    }

    /// Regression test for etcd issue 20262: an idle watcher lost its position to a compaction.
    #[test]
    fn compaction_triggers_progress_notification_under_writes() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        let request = WatchCreateRequest {
            key: "quiet".into(),
            progress_notify: true,
            ..Default::default()
        };
        stream.create(request);
        assert!(
            stream
                .next_response()
                .is_some_and(|response| response.created)
        );
        let put = || put_key(&store, "other", 0);
        for _ in 0..2 {
            (0..3).for_each(|_| put());
            store.compact(hub.revision()).unwrap();
            let tip = hub.revisions();
            // The stream isn't notified of this write.
            put();
            // No notification below the compacted revision.
            assert_eq!(
                note_at(
                    &stream,
                    StoreRevisions {
                        revision: tip.revision.previous(),
                        ..tip
                    }
                ),
                None
            );
            assert_eq!(note_at(&stream, tip), Some(tip.revision.get()));
            assert_eq!(note_at(&stream, hub.revisions()), None);
        }
    }

    #[test]
    fn unsynced_watchers_get_their_progress_notification_once_synced() {
        let store = empty_store();
        let hub = Hub::new(&store, Default::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for (key, progress_notify) in [("busy", true), ("other", false)] {
            stream.create(WatchCreateRequest {
                key: key.into(),
                progress_notify,
                ..Default::default()
            });
            assert!(
                stream
                    .next_response()
                    .is_some_and(|response| response.created)
            );
        }
        let put = |key: &str, bytes| {
            let put = PutRequest {
                key: key.to_owned().into(),
                value: vec![b'v'; bytes].into(),
                ..Default::default()
            };
            store.put(put).unwrap();
        };
        // Exceeds one response, while the client reads nothing.
        (0..8).for_each(|_| put("busy", 20 << 10));
        (0..3).for_each(|_| put("nobody's", 1));
        store.compact(hub.revision()).unwrap();
        let mut responses: Vec<_> = std::iter::from_fn(|| stream.next_response()).collect();
        let note = responses.pop().unwrap();
        assert_eq!(
            responses
                .iter()
                .map(|response| response.events.len())
                .sum::<usize>(),
            8
        );
        assert!(responses.len() > 1 && responses.iter().all(|response| !response.canceled));
        assert_eq!((note.watch_id, note.events.len()), (0, 0));
        assert_eq!(note.header.unwrap().revision, hub.revision().get());
    }
}
