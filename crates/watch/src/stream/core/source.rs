//! Coordinates remote watchers with the other parts of a stream.

use std::task::Poll;

use stentor_proto::Revision;
use stentor_proto::etcdserverpb::watch_response::GapPart;

use super::{Core, Work};
use crate::engine::{SourceItem, StoreRevisions, StreamError};
use crate::overtaken::Ask;
use crate::stream::SharedStream;
use crate::stream::remote::{self, RemoteWatcher};
use crate::stream::reply::Reply;
use crate::watcher::{Notification, SyncState, Watcher, WatcherKey};

impl Core {
    /// Returns the watchers that receive their events from the source.
    pub(in crate::stream) fn remote_watchers(&self) -> impl Iterator<Item = &RemoteWatcher> {
        self.remote
            .iter()
            .flat_map(|remote| remote.watchers().values())
    }

    /// Returns the local and the remote watchers.
    pub(super) fn all_watchers(&self) -> impl Iterator<Item = &Watcher> {
        self.watchers
            .iter()
            .map(|(_, watcher)| watcher)
            .chain(self.remote_watchers().map(|remote| &remote.watcher))
    }

    /// Returns whether no events are sent until the source has confirmed the permissions.
    pub(in crate::stream) fn awaits_permissions(&self) -> bool {
        self.remote
            .as_ref()
            .is_some_and(|remote| remote.is_checking())
    }

    /// Lets the source serve a local watcher from `from` on.
    pub(super) fn make_remote(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        from: Revision,
        floor: Revision,
        ask: Ask,
    ) {
        if let (Some(mut watcher), Some(remote)) = (self.detach(shared, key), &mut self.remote) {
            watcher.from = from;
            watcher.state = SyncState::Synced;
            watcher.notification = Notification::None;
            remote.add(watcher, floor, ask);
        }
    }

    /// Queues the next responses from the source. A watcher that has reached the local history continues there.
    pub(super) fn deliver_remote(&mut self, shared: &SharedStream, tip: StoreRevisions) -> Work {
        let Some(all) = &mut self.remote else {
            return Work::Nothing;
        };
        let Some((remote, item)) = all.next_item() else {
            return Work::Nothing;
        };
        let id = remote.watcher.id;
        let watcher = &mut remote.watcher;
        match item {
            SourceItem::Events(events) => {
                self.usage.count_sent(watcher, &events);
                for response in remote::responses(watcher, events, &self.options) {
                    self.output.reply(Reply::Remote(Box::new(response)));
                }
            }
            SourceItem::Gap(part, revision, events) => {
                self.usage.count_sent(watcher, &events);
                self.output.reply(Reply::Gap {
                    id,
                    part,
                    revision,
                    events,
                });
                if part != GapPart::End {
                    return Work::Done;
                }
                watcher.from = revision.next();
            }
            SourceItem::Progress(revision) if revision < watcher.from => {}
            SourceItem::Progress(revision) => {
                watcher.from = revision.next();
                if std::mem::take(&mut remote.wants_progress) {
                    self.output.reply(Reply::Progress { id, revision });
                }
            }
            SourceItem::Compacted(_) if remote.ask == Ask::EventsOnly => {
                if let Some(watcher) = all.remove(id) {
                    let from = watcher.from;
                    let key = self.make_local(shared, watcher);
                    self.bypass_memory(key, from, tip.compacted);
                    self.source_refused(key, from);
                }
                return Work::Done;
            }
            SourceItem::Compacted(compacted) => {
                self.cancel_compacted(shared, id, compacted);
                return Work::Done;
            }
            SourceItem::Failed(reason) => {
                self.cancel_failed(shared, id, reason);
                return Work::Done;
            }
            SourceItem::Lost => return self.close_with_positions(shared, tip),
        }
        let from = watcher.from;
        if remote.is_copied
            && remote::is_in_copy(from, tip.compacted)
            && let Some(watcher) = all.remove(id)
        {
            self.make_local(shared, watcher);
        }
        Work::Done
    }

    /// Lets a watcher that was remote continue at its cursor.
    fn make_local(&mut self, shared: &SharedStream, watcher: Watcher) -> WatcherKey {
        let from = watcher.from;
        let key = self.add(shared, watcher);
        self.start(shared, key, from, from.previous(), self.hub.announced());
        key
    }

    /// Requests a progress notification of its own for each selected remote watcher.
    pub(super) fn request_remote_progress(
        &mut self,
        is_selected: impl FnMut(&mut Watcher) -> bool,
    ) {
        let Some(remote) = &mut self.remote else {
            return;
        };
        for (id, revision) in remote.request_progress(self.hub.revision(), is_selected) {
            self.output.reply(Reply::Progress { id, revision });
        }
    }

    /// Cancels the watchers whose events the source has declared void.
    pub(super) fn cancel_void(&mut self, shared: &SharedStream) -> Work {
        let Some(below) = self
            .remote
            .as_mut()
            .and_then(|remote| remote.newly_void_below())
        else {
            return Work::Nothing;
        };
        // Unlike the cursor, `from` passes a revision only by a delivery.
        let void: Vec<_> = self
            .all_watchers()
            .filter(|watcher| watcher.from < below)
            .map(|watcher| watcher.id)
            .collect();
        for id in void {
            self.cancel_compacted(shared, id, below);
        }
        Work::Done
    }

    /// Cancels the watchers that the source no longer permits. Pending while it is being asked.
    pub(super) fn enforce_source_permissions(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> Poll<Work> {
        let Some(remote) = &mut self.remote else {
            return Poll::Ready(Work::Nothing);
        };
        remote
            .poll_permissions(&self.watchers)
            .map(|refused| match refused {
                Some(refused) => self.revoke(shared, refused),
                None => self.close_with_positions(shared, tip),
            })
    }

    /// Ends the stream. First sends a progress notification to each synced watcher that has been idle since before the
    /// last compaction, so that its client resumes from a revision that still exists.
    ///
    /// Other watchers get none, since older Go clients of etcd resume at the reported revision instead of after it,
    /// and would receive an event of that revision twice.
    fn close_with_positions(&mut self, shared: &SharedStream, tip: StoreRevisions) -> Work {
        self.advance_matched(shared, tip);
        let is_behind = |watcher: &Watcher| Some(watcher.from) <= tip.compacted;
        self.progress
            .schedule_for(self.synced.matched(), &mut self.watchers, is_behind);
        while let Some(notification) = self.next_notification(shared) {
            self.output.reply(notification);
        }
        self.output.closing = Some(StreamError::Source);
        Work::Done
    }
}
