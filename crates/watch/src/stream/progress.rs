//! Progress notifications: "every matching event up to this revision was delivered".
//!
//! A notification reports the matched revision, and is sent only while everything up to that revision was delivered. It
//! must not be below a revision that the watcher has already seen, nor below its start revision. Such a watcher has a
//! *minimum revision* until the matched revision has reached it. Only the response to a request may report the revision
//! just before a watcher's start, since clients use it as a heartbeat. This module doesn't deliver events.

use std::collections::{BTreeSet, VecDeque};

use stentor_proto::Revision;

use super::reply::NO_WATCHER;
use super::watchers::Watchers;
use crate::collections::revision_queue::RevisionQueue;
use crate::watcher::{Notification, StartPosition, SyncState, Watcher, WatcherKey};

/// Progress notifications that are due, and their recipients.
#[derive(Default)]
pub(super) struct ProgressNotifier {
    requested: Option<ProgressRequests>,
    /// Watchers that get an individual notification once the matched revision reaches `due_at`. A watcher that can't be
    /// notified yet is queued again later. May contain keys of removed watchers.
    due: VecDeque<WatcherKey>,
    due_at: Revision,
    /// Watchers with `progress_notify`.
    subscribers: BTreeSet<WatcherKey>,
    /// Lowest revision that a notification may report, for watchers that are ahead of the matched revision.
    min_revisions: RevisionQueue<WatcherKey>,
    /// The highest minimum revision that a client has already seen, as opposed to merely asking to start there.
    highest_seen: Revision,
}

/// The client's requests for a notification of the whole stream.
#[derive(Clone, Copy)]
struct ProgressRequests {
    /// The store's revision at the first request and at the last one.
    first: Revision,
    last: Revision,
}

impl ProgressNotifier {
    /// Adds a watcher with `progress_notify`.
    pub(super) fn subscribe(&mut self, key: WatcherKey) {
        self.subscribers.insert(key);
    }

    /// Removes a cancelled watcher.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        self.subscribers.remove(&key);
        self.min_revisions.remove(key);
    }

    /// Returns whether any watcher needs [`ProgressNotifier::tick`].
    pub(super) fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    /// Requests a notification for the whole stream. The store is at revision `now`.
    pub(super) fn request(&mut self, now: Revision) {
        let first = self.requested.map_or(now, |requested| requested.first);
        self.requested = Some(ProgressRequests { first, last: now });
    }

    /// Forgets the pending request for the whole stream. Returns whether there was one.
    pub(super) fn withdraw_request(&mut self) -> bool {
        self.requested.take().is_some()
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

    /// Ensures that a watcher gets no notification below `start.min_progress_revision`. Needs an entry only if that is
    /// above `matched`, since notifications report the matched revision.
    pub(super) fn set_min_revision(
        &mut self,
        key: WatcherKey,
        start: StartPosition,
        matched: Revision,
    ) {
        let min_revision = start.min_progress_revision;
        let client_has_seen_it = min_revision < start.from;
        if client_has_seen_it {
            self.highest_seen = self.highest_seen.max(min_revision);
        }

        if min_revision > matched {
            let earlier = self.min_revisions.get(key).unwrap_or_default();
            self.min_revisions.insert(key, min_revision.max(earlier));
        }
    }

    /// Queues the scheduled notification of a watcher that has become synced, or whose minimum revision was reached.
    pub(super) fn resume(&mut self, key: WatcherKey, watcher: &Watcher) {
        if self.is_in_step(key, watcher) && watcher.notification != Notification::None {
            self.due.push_back(key);
        }
    }

    /// Returns whether a watcher is neither behind the matched revision nor ahead of it, and can thus be notified.
    fn is_in_step(&self, key: WatcherKey, watcher: &Watcher) -> bool {
        watcher.state != SyncState::Unsynced && self.min_revisions.get(key).is_none()
    }

    /// Returns the watch id of the next notification that can be sent. Call this only while everything up to the
    /// matched revision was delivered.
    ///
    /// Calls `wake_at` if a request must wait for a later revision, since no event may ever wake the stream for it.
    pub(super) fn next(
        &mut self,
        watchers: &mut Watchers,
        matched: Revision,
        has_unsynced: bool,
        wake_at: impl FnOnce(Revision),
    ) -> Option<i64> {
        while let Some(key) = self.min_revisions.pop_up_to(matched) {
            self.resume(key, watchers.existing_mut(key).ok()?);
        }

        // A notification for the whole stream speaks for every watcher, so it waits until all have caught up.
        if !has_unsynced {
            if watchers.is_empty() {
                self.requested = None;
            }
            if self.take_request(matched, wake_at) {
                return Some(NO_WATCHER);
            }
        }

        if matched < self.due_at {
            return None;
        }
        self.next_due_watcher(watchers)
    }

    /// Returns whether a notification at `matched` answers a request of the client, and if so forgets that request.
    fn take_request(&mut self, matched: Revision, wake_at: impl FnOnce(Revision)) -> bool {
        let Some(ProgressRequests { first, last }) = self.requested else {
            return false;
        };
        if matched < first {
            return false;
        }

        // Some watchers are ahead. The answer may be one below a watcher's start revision, but not below any revision
        // that the client has seen.
        if let Some(highest) = self.min_revisions.highest() {
            let lowest_reportable = highest.previous().max(self.highest_seen);
            if matched < lowest_reportable {
                wake_at(lowest_reportable);
                return false;
            }
        }

        // A request that was made at a later revision needs another notification.
        self.requested = (matched < last).then_some(ProgressRequests { first: last, last });
        true
    }

    /// Returns the id of the next watcher that gets an individual notification.
    fn next_due_watcher(&mut self, watchers: &mut Watchers) -> Option<i64> {
        while let Some(key) = self.due.pop_front() {
            let Some(watcher) = watchers.get_mut(key) else {
                continue;
            };

            match watcher.notification {
                // A watcher that was added again may be queued twice.
                Notification::None => {}
                Notification::IfIdle if watcher.active => watcher.notification = Notification::None,
                // `resume` queues the watcher again once it is in step.
                _ if !self.is_in_step(key, watcher) => {}
                Notification::IfIdle | Notification::Always => {
                    watcher.notification = Notification::None;
                    return Some(watcher.id);
                }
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
    use stentor_proto::etcdserverpb::WatchCreateRequest;

    use crate::engine::{Hub, StreamOptions, WatchStream};
    use crate::hub::StoreRevisions;
    use crate::tests::{create_confirmed, empty_store, put_key};

    /// Returns the revision of the notification that is sent when the store is at `tip`.
    fn note_at(stream: &WatchStream, tip: StoreRevisions) -> Option<i64> {
        let mut core = stream.shared.core.lock();
        core.observe_tip(tip);
        core.advance_matched(&stream.shared, tip).unwrap();

        let notification = core.next_notification(&stream.shared)?;
        let response = notification.encode(&core.options.header);
        Some(response.header.unwrap().revision)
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
        create_confirmed(&mut stream, request);

        for _ in 0..2 {
            for _ in 0..3 {
                put_key(&store, "other", 0);
            }
            store.compact(hub.revision()).unwrap();
            let tip = hub.revisions();
            // The stream isn't notified of this write.
            put_key(&store, "other", 0);

            let below_compacted = StoreRevisions {
                revision: tip.revision.previous(),
                ..tip
            };
            assert_eq!(note_at(&stream, below_compacted), None);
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
            let request = WatchCreateRequest {
                key: key.into(),
                progress_notify,
                ..Default::default()
            };
            create_confirmed(&mut stream, request);
        }

        // These events exceed one response, and the client reads nothing meanwhile.
        for _ in 0..8 {
            put_key(&store, "busy", 20 << 10);
        }
        for _ in 0..3 {
            put_key(&store, "nobody's", 1);
        }
        store.compact(hub.revision()).unwrap();

        let mut responses: Vec<_> = std::iter::from_fn(|| stream.next_response()).collect();
        let note = responses.pop().unwrap();
        let events: usize = responses.iter().map(|response| response.events.len()).sum();
        assert_eq!(events, 8);
        assert!(responses.len() > 1 && responses.iter().all(|response| !response.canceled));
        assert_eq!((note.watch_id, note.events.len()), (0, 0));
        assert_eq!(note.header.unwrap().revision, hub.revision().get());
    }
}
