//! Coordinates remote watchers with the other parts of a stream.

use std::task::{Poll, ready};

use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::etcdserverpb::watch_response::GapPart;

use super::{Core, StepOutcome};
use crate::engine::{Hub, SourceItem, StoreRevisions, StreamError};
use crate::hub::remote_events::RemoteEvents;
use crate::outbox::PIECE_BYTES;
use crate::overtaken::SourceQuery;
use crate::stream::SharedStream;
use crate::stream::output::ResponseOutput;
use crate::stream::remote::{self, RemoteWatcher};
use crate::stream::reply::Reply;
use crate::watcher::{Notification, StartPosition, SyncState, Watcher, WatcherKey};

impl Core {
    /// Returns the watchers that receive their events from the source.
    pub(in crate::stream) fn remote_watchers(&self) -> impl Iterator<Item = &RemoteWatcher> {
        self.remote
            .iter()
            .flat_map(|remote| remote.watchers().values())
    }

    pub(super) fn has_remote_watchers(&self) -> bool {
        self.remote_watchers().next().is_some()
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

    /// Lets the source serve a local watcher from `start` on.
    pub(super) fn make_remote(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        start: StartPosition,
        query: SourceQuery,
    ) {
        if let Some(mut watcher) = self.detach(shared, key)
            && let Some(remote) = &mut self.remote
        {
            if let Err(violation) = watcher.advance_to(start.from) {
                return self.output.fail_for(violation);
            }
            watcher.state = SyncState::Synced;
            let is_copied = remote.is_copied(&watcher.span.range());
            remote.add(watcher, start.min_progress_revision, query);

            // A request for the whole stream would wait for ever, since this watcher never becomes synced.
            if !is_copied && self.progress.withdraw_request() {
                self.request_progress();
            }
        }
    }

    /// Takes one item from the relay's source, and queues the responses for its watcher. The watcher becomes local once
    /// the copy has all of its further events.
    pub(super) fn deliver_remote(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> StepOutcome {
        let Some(remotes) = &mut self.remote else {
            return StepOutcome::Idle;
        };
        let Some((remote, item)) = remotes.next_item() else {
            return StepOutcome::Idle;
        };

        let id = remote.watcher.id;
        let watcher = &mut remote.watcher;
        match item {
            SourceItem::Events(events) => {
                let bytes = self.usage.count_sent(watcher, &events);
                let responses = remote::responses(watcher, events, &self.options);
                queue_remote(&mut self.output, &self.hub, responses, bytes);
            }
            SourceItem::Gap(part, revision, events) => {
                let bytes = self.usage.count_sent(watcher, &events);
                let reply = Reply::Gap {
                    id,
                    part,
                    revision,
                    events,
                };
                let response = reply.encode(&self.options.header);
                queue_remote(&mut self.output, &self.hub, vec![response], bytes);

                // Within a gap, the cursor stays put and the watcher stays remote.
                if part != GapPart::End {
                    return StepOutcome::Worked;
                }
                watcher.advance_past(revision);
            }
            SourceItem::Progress(revision) if revision < watcher.from() => {}
            SourceItem::Progress(revision) => {
                watcher.advance_past(revision);
                let is_due = remote.take_due_progress().is_some();
                if std::mem::take(&mut remote.wants_progress) || is_due {
                    self.output.reply(Reply::Progress { id, revision });
                }
            }
            SourceItem::Compacted(_) if remote.query == SourceQuery::EventsOnly => {
                if let Some(watcher) = remotes.remove(id) {
                    self.fall_back_to_copy(shared, watcher, tip.compacted);
                }
                return StepOutcome::Worked;
            }
            SourceItem::Compacted(compacted) => {
                self.cancel_compacted(shared, id, compacted);
                return StepOutcome::Worked;
            }
            SourceItem::Failed(reason) => {
                self.cancel_failed(shared, id, reason);
                return StepOutcome::Worked;
            }
            SourceItem::Lost => return self.close_with_positions(shared, tip),
        }

        // The source reports no progress to a watcher whose events have brought it to the newest revision.
        if let Some(revision) = remote.take_due_progress() {
            self.output.reply(Reply::Progress { id, revision });
        }

        let has_reached_copy =
            remote.is_copied && remote::is_in_copy(remote.watcher.from(), tip.compacted);
        if has_reached_copy && let Some(watcher) = remotes.remove(id) {
            self.make_local(shared, watcher);
        }
        StepOutcome::Worked
    }

    /// Makes a watcher local after the source answered "compacted", since the copy may still have its net changes.
    fn fall_back_to_copy(
        &mut self,
        shared: &SharedStream,
        watcher: Watcher,
        compacted: Option<Revision>,
    ) {
        let from = watcher.from();
        let key = self.make_local(shared, watcher);
        self.bypass_memory(key, from, compacted);
        self.source_refused(key, from);
    }

    /// Lets a watcher that was remote continue at its cursor.
    fn make_local(&mut self, shared: &SharedStream, watcher: Watcher) -> WatcherKey {
        let start = StartPosition::continuing_at(watcher.from());
        let key = self.register(shared, watcher);
        self.start(shared, key, start, self.hub.announced());

        if let Some(watcher) = self.watchers.get(key) {
            self.progress.resume(key, watcher);
        }
        key
    }

    /// Requests an individual progress notification for each selected remote watcher.
    pub(super) fn request_remote_progress(
        &mut self,
        notification: Notification,
        is_selected: impl FnMut(&mut Watcher) -> bool,
    ) {
        let Some(remote) = &mut self.remote else {
            return;
        };
        for (id, revision) in
            remote.request_progress(notification, self.hub.revision(), is_selected)
        {
            self.output.reply(Reply::Progress { id, revision });
        }
    }

    /// Cancels the watchers that may have received events which differ from the source's current history; see
    /// [`RelaySource::void_below`](crate::engine::RelaySource::void_below).
    pub(super) fn cancel_void_watchers(&mut self, shared: &SharedStream) -> StepOutcome {
        let Some(remote) = &mut self.remote else {
            return StepOutcome::Idle;
        };
        let Some(void_below) = remote.newly_void_below() else {
            return StepOutcome::Idle;
        };

        // Compare `from`, which shows what a watcher has received. `Core::cursor` would also advance without a
        // delivery.
        let void_ids: Vec<_> = self
            .all_watchers()
            .filter(|watcher| watcher.from() < void_below)
            .map(|watcher| watcher.id)
            .collect();
        for id in void_ids {
            self.cancel_compacted(shared, id, void_below);
        }
        StepOutcome::Worked
    }

    /// Cancels the watchers that the source no longer permits. Pending while it is being asked.
    pub(super) fn enforce_source_permissions(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> Poll<StepOutcome> {
        let Some(remote) = &mut self.remote else {
            return Poll::Ready(StepOutcome::Idle);
        };

        let outcome = match ready!(remote.poll_permissions(&self.watchers)) {
            Some(refused) => self.revoke(shared, refused),
            None => self.close_with_positions(shared, tip),
        };
        Poll::Ready(outcome)
    }

    /// Ends the stream. First sends a progress notification to each synced watcher that has been idle since before the
    /// last compaction, so that its client resumes from a revision that still exists.
    ///
    /// Other watchers get none, since older Go clients of etcd resume at the reported revision instead of after it,
    /// and would receive an event of that revision twice.
    fn close_with_positions(&mut self, shared: &SharedStream, tip: StoreRevisions) -> StepOutcome {
        if let Err(violation) = self.advance_matched(shared, tip) {
            self.output.fail_for(violation);
            return StepOutcome::Worked;
        }

        self.progress
            .schedule_for(self.synced.matched(), &mut self.watchers, |watcher| {
                Some(watcher.from()) <= tip.compacted
            });
        while let Some(notification) = self.next_notification(shared) {
            self.output.reply(notification);
        }

        self.output.closing = Some(StreamError::Source);
        StepOutcome::Worked
    }
}

/// Queues the responses for one item from the source. Their events are shared with other streams if the item has more
/// bytes than any stream may hold.
fn queue_remote(
    output: &mut ResponseOutput,
    hub: &Hub,
    mut responses: Vec<WatchResponse>,
    item_bytes: u64,
) {
    let mut encoded: Vec<_> = responses
        .iter_mut()
        .map(|response| RemoteEvents::encode(std::mem::take(&mut response.events)))
        .collect();
    if item_bytes > PIECE_BYTES as u64 {
        hub.remote_events.share(&mut encoded);
    }

    for (head, events) in responses.iter().zip(encoded) {
        output.reply_remote(head, events);
    }
}
