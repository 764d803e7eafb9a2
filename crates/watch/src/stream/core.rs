//! Coordinates the parts of a stream: handles requests, and decides what is sent next.
//!
//! Each part maintains its own state. This module handles everything that involves several parts: creating and
//! cancelling a watcher, moving it between synced and unsynced, and fairness between the two. If a part finds its state
//! inconsistent, the stream might miss events. It then ends with [`StreamError::Internal`], and its client resumes from
//! history.

mod compaction;
mod gap;
mod source;

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Poll;

use bytes::Bytes;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::{EtcdError, KeyInterval, Revision};

pub(super) use self::compaction::Overtaken;
use super::chunks::Chunks;
use super::encoder::Encoder;
use super::ids::WatchIds;
use super::output::Output;
use super::progress::Progress;
use super::remote::Remote;
use super::reply::{Reply, grpc_text};
use super::synced::Synced;
use super::unsynced::{Turn, Unsynced};
use super::usage::Usage;
use super::watchers::Watchers;
use super::{SharedStream, Stop};
use crate::catch_up::{self, Way};
use crate::collections::span::Span;
use crate::engine::{
    FillOutcome, Hub, Outbox, ReadDone, StoreRevisions, StreamError, StreamOptions,
};
use crate::history::failure::ReadFailure;
use crate::history::origin::Origin;
use crate::integrity::InternalError;
use crate::outbox::EventRange;
use crate::overtaken::Outcome;
use crate::read::Found;
use crate::watcher::{Notification, Options, SyncState, Watcher, WatcherKey};

/// Maximum number of steps per call of [`Core::fill`]. Each step handles a watcher or a response. Bounds how long other
/// tasks wait.
const MAX_STEPS: usize = 1_000;

/// Bytes sent to synced watchers before the unsynced ones get a turn.
const QUANTUM_BYTES: u64 = 64 << 10;

/// Reason for cancelling a watcher whose next response can't be sent.
const TOO_LARGE: &str =
    "stentor: the events of one revision exceed the 4 GiB of a gRPC message: watch with `fragment`";

/// The state of a stream, except for what the writing thread accesses.
pub(crate) struct Core {
    pub(super) hub: Arc<Hub>,
    pub(super) options: StreamOptions,
    ids: WatchIds,
    pub(super) watchers: Watchers,
    pub(super) synced: Synced,
    pub(super) unsynced: Unsynced,
    /// `None` unless the store has a source.
    remote: Option<Box<Remote>>,
    fairness: Fairness,
    progress: Progress,
    chunks: Chunks,
    encoder: Encoder,
    pub(super) output: Output,
    /// The hub's tip at the previous step.
    tip: StoreRevisions,
    pub(super) usage: Usage,
    /// Version of the permissions that all watchers have.
    permissions: u64,
}

/// Lets synced and unsynced watchers send in turns.
#[derive(Default)]
struct Fairness {
    /// If set, unsynced watchers go before the synced ones next time.
    unsynced_first: bool,
    /// Bytes that the synced watchers have sent in this turn.
    synced_bytes: u64,
}

impl Fairness {
    /// Lets the unsynced watchers go next.
    fn end_synced_turn(&mut self) {
        *self = Fairness {
            unsynced_first: true,
            synced_bytes: 0,
        };
    }
}

/// Result of a step: whether it found something to do.
#[derive(PartialEq, Eq)]
enum Work {
    Done,
    Nothing,
}

impl Core {
    pub(super) fn new(
        hub: &Arc<Hub>,
        options: StreamOptions,
        tip: StoreRevisions,
        shared: &Weak<SharedStream>,
    ) -> Core {
        Core {
            hub: hub.clone(),
            permissions: options.authority.version(),
            remote: options
                .source
                .clone()
                .map(|source| Box::new(Remote::new(source, shared.clone()))),
            options,
            ids: WatchIds::default(),
            watchers: Watchers::new(hub.filter.keyed.clone()),
            synced: Synced::at(tip.revision),
            unsynced: Unsynced::default(),
            fairness: Fairness::default(),
            progress: Progress::default(),
            chunks: Chunks::new(hub.clone()),
            encoder: Encoder::default(),
            output: Output::default(),
            tip,
            usage: Usage::default(),
        }
    }

    /// Unregisters the stream's watchers from the hub.
    pub(super) fn close(&mut self, shared: &SharedStream) {
        let receiving = self
            .watchers
            .iter()
            .filter(|(_, watcher)| !watcher.options.exclude_everything());
        let spans: HashSet<&Span> = receiving.map(|(_, watcher)| &watcher.span).collect();
        // A range that is missing was reported, and the stream ends anyway.
        spans
            .into_iter()
            .for_each(|span| drop(self.hub.filter.remove(shared.id, span)));
        self.remote = None;
        self.usage.close(&self.hub);
    }

    // Requests.

    pub(super) fn create(&mut self, shared: &SharedStream, request: &WatchCreateRequest) {
        // Clients match responses to requests by their order, so none may follow a request that got none.
        if self.output.closing.is_some() {
            return;
        }
        if let Err(reason) = self.try_create(shared, request) {
            self.output.reply(Reply::Refused {
                revision: self.hub.revision(),
                reason,
            });
        }
        self.report_usage();
    }

    /// Returns the reason for a refusal, in the words of etcd.
    fn try_create(
        &mut self,
        shared: &SharedStream,
        request: &WatchCreateRequest,
    ) -> Result<(), String> {
        let start = Revision::new(request.start_revision).ok_or(EtcdError::Compacted.text())?;
        let range = range_of(request);
        self.options.authority.check(&range).map_err(grpc_text)?;
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".into());
        }
        let is_remote = |id| {
            self.remote
                .as_ref()
                .is_some_and(|remote| remote.watchers().contains_key(&id))
        };
        let is_in_use = |id| self.watchers.by_id(id).is_some() || is_remote(id);
        let id = self
            .ids
            .choose(request.watch_id, is_in_use)
            .ok_or("mvcc: duplicate watch ID provided on the WatchStream")?;
        let span = Span::of(&range);
        if !self.usage.reserve_range(&self.hub, span.long_bytes()) {
            return Err(EtcdError::RequestTooManyRequests.text().into());
        }
        let options = Options::of(request);
        let key = self.add(shared, Watcher::new(id, span, start, options));
        // Read this only after the watcher was registered: the stream is notified of every change above this revision.
        let announced = self.hub.announced();
        let compacted = self.hub.revisions().compacted;
        self.output.reply(Reply::Created {
            id,
            revision: announced,
        });
        let from = if start == Revision::ZERO {
            announced.next()
        } else {
            start
        };
        let floor = if start == Revision::ZERO {
            announced
        } else {
            start
        };

        match self.decide_start(&range, options, from, compacted) {
            Outcome::AskSource(ask) => self.make_remote(shared, key, from, floor, ask),
            Outcome::Compacted => self.cancel_compacted(shared, id, compacted.unwrap_or_default()),
            _ => {
                self.start(shared, key, from, floor, announced);
                self.bypass_memory(key, from, compacted);
            }
        }
        Ok(())
    }

    /// Starts the delivery at `from` for a watcher that was added before `announced` was read. It gets no progress
    /// notification below `floor`.
    fn start(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        from: Revision,
        floor: Revision,
        announced: Revision,
    ) {
        // A stream that no change has concerned has slept, so its matched revision may be old.
        self.advance_matched(shared, self.hub.revisions());
        let matched = self.synced.matched();
        self.progress.set_floor(key, floor, from, matched);
        if from > announced
            || self
                .watchers
                .get(key)
                .is_some_and(|watcher| watcher.options.exclude_everything())
        {
            self.watchers.join_synced(key, from, matched);
        } else {
            // The inbox may lack this watcher's changes up to `announced`, even those above the matched revision.
            self.watchers.leave_synced(key, from);
            self.unsynced.add(key, announced, None);
        }
    }

    fn add(&mut self, shared: &SharedStream, watcher: Watcher) -> WatcherKey {
        let is_subscriber = watcher.options.progress_notify();
        let (key, is_first_of_range) = self.watchers.insert(watcher);
        if is_subscriber {
            self.progress.subscribe(key);
        }
        if is_first_of_range && let Ok(watcher) = self.watchers.existing_mut(key) {
            self.hub.filter.add(shared.id, &watcher.span);
        }
        key
    }

    pub(super) fn cancel(&mut self, shared: &SharedStream, id: i64) {
        if self.remove_by_id(shared, id) {
            self.hub.totals.canceled_by_client.add(1);
        } else if !self.ids.take_ended(id) {
            return;
        }
        self.output.reply(Reply::Canceled {
            id,
            revision: self.hub.revision(),
        });
        self.report_usage();
    }

    /// Removes a local or remote watcher. Returns false if there is none with this id.
    fn remove_by_id(&mut self, shared: &SharedStream, id: i64) -> bool {
        let removed = match self.watchers.by_id(id) {
            Some(key) => self.detach(shared, key),
            None => self.remote.as_mut().and_then(|remote| remote.remove(id)),
        };
        let Some(watcher) = removed else { return false };
        self.usage
            .release_range(&self.hub, watcher.span.long_bytes());
        true
    }

    /// Takes a local watcher out of everything but the queues, which skip watchers that are gone. Its range stays
    /// reserved. Returns `None` if it was removed before.
    fn detach(&mut self, shared: &SharedStream, key: WatcherKey) -> Option<Watcher> {
        let (watcher, was_last_of_range) = self.watchers.remove(key)?;
        if was_last_of_range && self.hub.filter.remove(shared.id, &watcher.span).is_err() {
            self.output.fail(StreamError::Internal);
        }
        self.progress.remove(key);
        match watcher.state {
            SyncState::Synced | SyncState::Future => {}
            SyncState::Victim => {
                if self.synced.remove_victim().is_err() {
                    self.output.fail(StreamError::Internal);
                }
            }
            SyncState::Unsynced => self.unsynced.remove(key),
        }
        Some(watcher)
    }

    /// Cancels the watchers that the client may no longer have, if its permissions have changed. Returns whether there
    /// were any. After a call, the client may receive every event that was committed before.
    fn enforce_permissions(&mut self, shared: &SharedStream) -> bool {
        let version = self.options.authority.version();
        if std::mem::replace(&mut self.permissions, version) == version {
            return false;
        }
        let refused = |watcher: &Watcher| {
            Some((
                watcher.id,
                self.options
                    .authority
                    .check_again(&watcher.span.range())
                    .err()?,
            ))
        };
        let refused = self.all_watchers().filter_map(refused).collect();
        self.revoke(shared, refused) == Work::Done
    }

    /// Cancels watchers because the client has lost the permission for them. If it may only have to log in again, ends the
    /// stream instead: clients resume after that, but not after a cancellation.
    fn revoke(&mut self, shared: &SharedStream, refused: Vec<(i64, EtcdError)>) -> Work {
        if refused.iter().any(|(_, refusal)| needs_login(*refusal)) {
            self.output.closing = Some(StreamError::Credentials);
            return Work::Done;
        }
        let work = if refused.is_empty() {
            Work::Nothing
        } else {
            Work::Done
        };
        for (id, reason) in refused {
            self.remove_by_id(shared, id);
            self.ids.end(id);
            self.output.reply(Reply::Revoked {
                id,
                revision: self.hub.revision(),
                reason,
            });
        }
        work
    }

    // Progress notifications.

    pub(super) fn request_progress(&mut self) {
        if self.remote_watchers().any(|remote| !remote.is_copied) {
            self.progress
                .schedule_for(self.hub.revision(), &mut self.watchers, |_| true);
            self.request_remote_progress(|_| true);
        } else if !self.watchers.is_empty() || self.remote_watchers().next().is_some() {
            self.progress.request(self.hub.revision());
        }
    }

    pub(super) fn wants_ticks(&self) -> bool {
        self.progress.has_subscribers() || self.remote_watchers().next().is_some()
    }

    pub(super) fn tick(&mut self) {
        self.progress.tick(&mut self.watchers, self.hub.revision());
        self.request_remote_progress(|watcher| {
            watcher.options.progress_notify() && !std::mem::take(&mut watcher.active)
        });
    }

    pub(super) fn stop(&mut self) {
        self.progress.schedule(
            Notification::Always,
            self.hub.revision(),
            &mut self.watchers,
        );
    }

    /// Schedules notifications for idle watchers after a compaction, since it may have removed the revision from which
    /// they would resume.
    pub(super) fn observe_tip(&mut self, tip: StoreRevisions) {
        if tip.compacted != self.tip.compacted {
            // Don't use the revision that the store has reached meanwhile: the stream may not be woken for it. The
            // compacted revision can become visible before the revision of its own commit.
            let revision = tip
                .compacted
                .map_or(tip.revision, |compacted| compacted.max(tip.revision));
            self.progress
                .schedule(Notification::Always, revision, &mut self.watchers);
        }
        self.tip = tip;
    }

    /// Returns the next progress notification. Returns `None` while events up to the matched
    /// revision are still undelivered.
    pub(super) fn next_notification(&mut self, shared: &SharedStream) -> Option<Reply> {
        // A client resumes after a notification, so it would lose any event that one overtakes (etcd issue 15220).
        if !self.synced.is_delivered() {
            return None;
        }
        let matched = self.synced.matched();
        let has_unsynced = !self.unsynced.is_empty() || self.remote_watchers().next().is_some();
        let wake_at = |revision| self.hub.wake_at(shared, revision);
        let id = self
            .progress
            .next(&mut self.watchers, matched, has_unsynced, wake_at)?;
        Some(Reply::Progress {
            id,
            revision: matched,
        })
    }

    // Delivery.

    pub(super) fn fill(&mut self, shared: &SharedStream, out: &mut dyn Outbox) -> FillOutcome {
        let next = match self
            .run(shared, out)
            .and_then(|next| self.ensure_intact().map(|()| next))
        {
            Ok(next) => next,
            Err(Stop::Read(read)) => FillOutcome::Read(read),
            Err(Stop::TooLarge(key)) => {
                self.read_failed(shared, key, ReadFailure::Failed(TOO_LARGE.to_owned()));
                FillOutcome::More
            }
            Err(Stop::Failed(error)) => {
                self.output.fail(error);
                FillOutcome::Broken(error)
            }
        };
        if !matches!(next, FillOutcome::Read(_)) {
            self.release_history();
        }
        self.report_usage();
        next
    }

    fn release_history(&mut self) {
        self.chunks.release();
        // The next victims may get the same events. A slow client never holds them beside another response.
        let is_shared = self.synced.victims() > 0 && self.output.is_between_responses();
        self.encoder.release_selection();
        if !is_shared && !self.output.needs_events() {
            self.encoder.release();
        }
    }

    /// Sends responses until the outbox is full or there is nothing to do.
    fn run(&mut self, shared: &SharedStream, out: &mut dyn Outbox) -> Result<FillOutcome, Stop> {
        let mut permitted_up_to = None;
        for _ in 0..MAX_STEPS {
            self.ensure_intact()?;
            if self.output.unsent_bytes() > 0 {
                self.output.flush(self.encoder.events(), out);
            }
            if self.output.unsent_bytes() > 0 || out.room() == 0 {
                return Ok(FillOutcome::Full);
            }
            if !self.output.is_between_responses() && self.chunks.is_reading {
                return Ok(FillOutcome::Idle);
            }
            if self.output.continue_large(&mut self.chunks, out)? {
                continue;
            }
            // Replies precede events: a client must learn of a watcher's id before its first event.
            if let Some(reply) = self.output.next_reply() {
                self.output
                    .send_message(&reply.encode(&self.options.header), out);
                continue;
            }
            if let Some(error) = self.output.closing {
                return Err(Stop::Failed(error));
            }
            let tip = self.hub.revisions();
            // This must come after reading the tip, so that the permissions are at least as new as the events.
            if permitted_up_to.replace(tip) != Some(tip) && self.enforce_permissions(shared) {
                continue;
            }
            if self.cancel_void(shared) == Work::Done {
                continue;
            }
            match self.enforce_source_permissions(shared, tip) {
                Poll::Pending => return Ok(FillOutcome::Idle),
                Poll::Ready(Work::Done) => continue,
                Poll::Ready(Work::Nothing) => {}
            }
            if self.chunks.is_reading || self.chunks.exhausted_at == Some(tip) {
                return Ok(FillOutcome::Idle);
            }
            self.observe_tip(tip);
            self.advance_matched(shared, tip);
            if let Some(notification) = self.next_notification(shared) {
                self.output
                    .send_message(&notification.encode(&self.options.header), out);
                continue;
            }
            let local = self.deliver(shared, tip, out)?;
            // This comes last, so that its responses are sent before local events of a watcher that has caught up.
            if self.deliver_remote(shared, tip) == Work::Nothing && local == Work::Nothing {
                return Ok(FillOutcome::Idle);
            }
        }
        Ok(FillOutcome::More)
    }

    /// Returns an error if the stream can't continue.
    fn ensure_intact(&self) -> Result<(), Stop> {
        let damage = self.watchers.is_damaged().then_some(StreamError::Internal);
        self.output
            .error()
            .or(damage)
            .map_or(Ok(()), |error| Err(Stop::Failed(error)))
    }

    /// Lets the synced watchers or one unsynced watcher send events, in turns.
    fn deliver(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<Work, Stop> {
        if self.fairness.unsynced_first {
            match self.deliver_unsynced(shared, tip, out)? {
                Work::Done => Ok(Work::Done),
                Work::Nothing => self.deliver_synced(shared, tip, out),
            }
        } else {
            match self.deliver_synced(shared, tip, out)? {
                Work::Done => Ok(Work::Done),
                Work::Nothing => self.deliver_unsynced(shared, tip, out),
            }
        }
    }

    /// Advances the matched revision to just before the next change that may concern the synced watchers.
    pub(super) fn advance_matched(&mut self, shared: &SharedStream, tip: StoreRevisions) {
        if self.synced.is_delivered() {
            if self.watchers.len() == self.unsynced.len() {
                // There are no synced watchers; unsynced ones read history themselves.
                self.hub.take_notified(shared, tip.revision);
            }
            // `tip` was read before the inbox, so the inbox is complete up to it. A tip that was read afterwards could
            // include a commit that has arrived in between, and its events would be skipped.
            let next = shared
                .inbox
                .first(tip.revision)
                .unwrap_or(tip.revision.next());
            self.synced.skip_to(next);
            self.watchers.start_up_to(self.synced.matched().next());
        }
    }

    fn deliver_synced(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<Work, Stop> {
        if self.synced.is_delivered() {
            if self.match_next(shared, tip)? == Work::Nothing {
                return Ok(Work::Nothing);
            }
            if self.synced.is_delivered() {
                // No watcher matched. Continue, since the next revisions may match none either.
                self.fairness.end_synced_turn();
                return Ok(Work::Done);
            }
        }
        while self.fairness.synced_bytes < QUANTUM_BYTES
            && let Some((key, from, to)) = self.synced.next_victim()?
        {
            self.fairness.synced_bytes += self.deliver_to_victim(key, (from, to), out)?;
            let can_send_more = out.room() > 0 && self.output.is_between_responses();
            if self.fairness.synced_bytes < QUANTUM_BYTES && !can_send_more {
                return Ok(Work::Done);
            }
        }
        self.fairness.end_synced_turn();
        Ok(Work::Done)
    }

    /// Matches the next revisions against the synced watchers. Matching watchers become victims.
    fn match_next(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> Result<Work, InternalError> {
        let Some((first, first_unix_ms)) = shared.inbox.first_since(tip.revision) else {
            return Ok(Work::Nothing);
        };
        let first = first.max(self.synced.matched().next());
        if first > tip.revision {
            // Happens only after an older store has replaced this one.
            self.hub.take_notified(shared, tip.revision);
            return Ok(Work::Nothing);
        }
        let Some(chunk) = self.chunks.for_synced(first) else {
            // The client has read nothing for long, or the commits were never here, as after a snapshot.
            self.unsync_concerned(
                (first, tip.revision),
                Some(first_unix_ms).filter(|ms| *ms > 0),
            )?;
            // Only now may the synced watchers skip these revisions: those that need them have their own cursors.
            self.hub.take_notified(shared, tip.revision);
            self.synced.skip_to(tip.revision.next());
            return Ok(Work::Done);
        };
        let to = chunk.to.min(tip.revision);
        // The matched revision runs ahead of the delivery. Until the batch is finished, its victims need the revisions
        // from `first` on, and no progress is reported.
        let notified = self.hub.take_notified(shared, to);
        self.synced.skip_to(to.next());
        let Some(since_unix_ms) = chunk.first_unix_ms(first, to) else {
            return Ok(Work::Done);
        };
        let mut victims = VecDeque::new();
        self.watchers
            .each_match(chunk.between(first, to), &notified, |key, watcher| {
                watcher.state = SyncState::Victim;
                victims.push_back(key);
            });
        if !victims.is_empty() {
            self.synced.begin_batch(first, to, victims, since_unix_ms);
        }
        Ok(Work::Done)
    }

    /// Sends a response with events of the revisions `from` to `to` to a victim. Returns the number of bytes.
    fn deliver_to_victim(
        &mut self,
        key: WatcherKey,
        (from, to): (Revision, Revision),
        out: &mut dyn Outbox,
    ) -> Result<u64, Stop> {
        // The watcher may have been cancelled, or overtaken by a compaction.
        let victim = self.watchers.get(key);
        let Some(watcher) = victim.filter(|watcher| watcher.state == SyncState::Victim) else {
            return Ok(0);
        };
        self.chunks.origin = Origin::History;
        let from = watcher.from.max(from);
        let selected = match self.encoder.shared(watcher, from, to) {
            Some(selected) => Ok(selected),
            None => {
                let Some(chunk) = self.chunks.with_records(from) else {
                    self.fall_behind(key, from, self.synced.behind_since_unix_ms())?;
                    return Ok(0);
                };
                let revisions = (from, to.min(chunk.to));
                let response_bytes = self.options.response_bytes;
                let selected = self.encoder.select(
                    (key, watcher),
                    &chunk,
                    revisions,
                    response_bytes,
                    &mut self.chunks,
                );
                // Use the end of the batch: a chunk that ends earlier limits other watchers in the same way.
                selected.inspect(|selected| self.encoder.share(watcher, from, to, *selected))
            }
        };
        let selected = match selected {
            Ok(selected) => selected,
            Err(stop) => {
                self.synced.retry_victim(key)?;
                return Err(stop);
            }
        };
        if let Some(events) = selected.events {
            self.send_events(key, events, events.last.revision, out)?;
        }
        let bytes = selected.events.map_or(0, |events| events.bytes as u64);
        if selected.next <= to && selected.events.is_some() && self.others_have_no_events() {
            // This watcher needs more responses, which must not delay the next events of the others.
            self.fall_behind(key, selected.next, self.synced.behind_since_unix_ms())?;
            return Ok(bytes);
        }
        let watcher = self.watchers.existing_mut(key)?;
        watcher.from = watcher.from.max(selected.next);
        if selected.next > to {
            watcher.state = SyncState::Synced;
            self.synced.remove_victim()?;
        } else {
            self.synced.requeue_victim(key)?;
        }
        Ok(bytes)
    }

    /// Returns whether some synced watchers have no events in this batch. Their next events come after it.
    fn others_have_no_events(&self) -> bool {
        self.watchers.len() - self.unsynced.len() > self.synced.victims()
    }

    /// Turns the synced watchers that may have events in these revisions into unsynced ones.
    fn unsync_concerned(
        &mut self,
        (from, to): (Revision, Revision),
        since_unix_ms: Option<u64>,
    ) -> Result<(), InternalError> {
        let history = self.hub.history.view();
        let concerned = self.watchers.select(|watcher| {
            watcher.state != SyncState::Unsynced
                && watcher.from <= to
                && !watcher.options.exclude_everything()
                && catch_up::search(&*history, &watcher.span, (from.max(watcher.from), to), 0)
                    .is_none()
        });
        // With more watchers than revisions, as after a large delete, one scan is better than a lookup for each.
        let revisions = to.next().get() - from.get();
        let way = if concerned.len() as i64 > revisions {
            Way::ScanTo(to)
        } else {
            Way::Undecided
        };
        for key in concerned {
            self.fall_behind(key, from, since_unix_ms)?;
            self.unsynced.set_way(key, way);
        }
        Ok(())
    }

    /// Turns a synced watcher or a victim into an unsynced one. It needs nothing below `from`.
    fn fall_behind(
        &mut self,
        key: WatcherKey,
        from: Revision,
        since_unix_ms: Option<u64>,
    ) -> Result<(), InternalError> {
        let watcher = self.watchers.existing_mut(key)?;
        let from = from.max(watcher.from);
        // Do this before the state changes. A batch that still counted this watcher would report it as lost.
        if watcher.state == SyncState::Victim {
            self.synced.remove_victim()?;
        }
        self.watchers.leave_synced(key, from);
        // The stream was notified of every change since the watcher was created.
        self.unsynced.add(key, Revision::ZERO, since_unix_ms);
        Ok(())
    }

    /// Sends a response to the next unsynced watcher.
    fn deliver_unsynced(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<Work, Stop> {
        if self.unsynced.parked() > 0 {
            self.hub.wake_for_archive(shared);
            self.unsynced.unpark(&self.hub.archived());
        }

        let share = self.options.response_bytes.max(1) as u64;
        let key = match self
            .unsynced
            .next_turn(&self.watchers, tip.revision, share)?
        {
            Turn::Watcher(key) => key,
            Turn::WaitFor(revision) => {
                self.hub.wake_at(shared, revision);
                return Ok(Work::Nothing);
            }
            Turn::Nobody => return Ok(Work::Nothing),
        };
        let Some(origin) = self.begin_turn(shared, key, out)? else {
            self.fairness.unsynced_first = false;
            return Ok(Work::Done);
        };
        self.chunks.origin = origin;

        let watcher = &*self.watchers.existing_mut(key)?;
        let from = watcher.from;
        let unsynced = self.unsynced.len();
        let phase = self.unsynced.phase(key, from);
        let chunk = self.chunks.for_unsynced(
            (key, watcher),
            tip.revision,
            phase,
            self.unsynced.way(key)?,
            unsynced,
        );
        let chunk = chunk.inspect_err(|_| self.unsynced.retry_turn(key))?;
        let to = chunk.to.min(tip.revision).min(origin.last());
        if let Some(unix_ms) = chunk.first_unix_ms(from, to) {
            self.unsynced.set_behind_since(key, unix_ms)?;
        }
        let response_bytes = self.options.response_bytes;
        let selected = self.encoder.select(
            (key, watcher),
            &chunk,
            (from, to),
            response_bytes,
            &mut self.chunks,
        );
        let selected = selected.inspect_err(|_| self.unsynced.retry_turn(key))?;
        self.fairness.unsynced_first = false;
        if let Some(events) = selected.events {
            // If nothing is left, the watcher has caught up, and the header can name the newest revision.
            let has_caught_up = selected.next > tip.revision;
            let revision = if has_caught_up {
                selected.next.previous()
            } else {
                events.last.revision
            };
            self.send_events(key, events, revision, out)?;
        }
        let bytes = selected.events.map_or(0, |events| events.bytes as u64);
        self.watchers.existing_mut(key)?.from = selected.next;
        let matched = self.synced.matched();
        if self
            .unsynced
            .end_turn(key, selected.next, matched, bytes, share)?
        {
            self.watchers.join_synced(key, selected.next, matched);
            // The watcher may be ahead of the other synced ones. A progress notification below its cursor would be a
            // step back.
            self.progress
                .set_floor(key, selected.next.previous(), selected.next, matched);
            self.progress.resume(key, self.watchers.existing_mut(key)?);
        }
        Ok(Work::Done)
    }

    /// Sends the events that the encoder selected last.
    fn send_events(
        &mut self,
        key: WatcherKey,
        events: EventRange,
        revision: Revision,
        out: &mut dyn Outbox,
    ) -> Result<(), Stop> {
        let watcher = self.watchers.existing_mut(key)?;
        self.encoder.send(
            events,
            watcher,
            revision,
            &self.options,
            &mut self.output,
            out,
        );
        self.usage.sent.events += events.count as u64;
        self.usage.sent.bytes += events.bytes as u64;
        Ok(())
    }

    // Reads of history.

    pub(super) fn forget_read(&mut self) {
        self.chunks.is_reading = false;
        self.release_history();
    }

    pub(super) fn read_done(&mut self, shared: &SharedStream, done: ReadDone) {
        self.chunks.is_reading = false;
        match done.found {
            Found::Changes {
                watcher,
                result: Ok(Some((chunk, way))),
            } => {
                self.unsynced.set_way(watcher, way);
                if !chunk.is_sparse() {
                    self.unsynced.prioritize_readers_of(&chunk, &self.watchers);
                }
                self.chunks.chunk = Some(chunk);
            }
            Found::Changes {
                result: Ok(None), ..
            } => self.chunks.exhausted_at = Some(self.tip),
            Found::Survey {
                watcher,
                result: Ok(survey),
            } => self.survey_done(watcher, survey),
            Found::NetChanges {
                watcher,
                result: Ok(page),
            } => self.page_done(watcher, page),
            Found::PrevKvs {
                chunk,
                result: Ok(found),
                ..
            } => self.chunks.hold_prev_kvs(chunk, found),
            Found::Measured {
                result: Ok(measurement),
                ..
            } => self.chunks.measurement = Some(Box::new(measurement)),
            Found::PrevKvs {
                watcher: Some(key),
                result: Err(failure),
                ..
            }
            | Found::Changes {
                watcher: key,
                result: Err(failure),
            }
            | Found::Survey {
                watcher: key,
                result: Err(failure),
            }
            | Found::NetChanges {
                watcher: key,
                result: Err(failure),
            }
            | Found::Measured {
                watcher: key,
                result: Err(failure),
            } => {
                self.read_failed(shared, key, failure);
            }
            Found::Excerpt(Ok(excerpt)) => self.chunks.excerpt = Some(excerpt),
            Found::Excerpt(Err(_))
            | Found::PrevKvs {
                watcher: None,
                result: Err(_),
                ..
            } => {
                self.output.fail(StreamError::IncompleteResponse);
            }
        }
        self.report_usage();
    }

    /// Handles a watcher whose events can't be read. Ends the stream instead of the watcher if the failure may pass.
    fn read_failed(&mut self, shared: &SharedStream, key: WatcherKey, failure: ReadFailure) {
        // The watcher may have been cancelled during the read.
        let Some(watcher) = self.watchers.get(key) else {
            return;
        };
        match failure {
            ReadFailure::Compacted => {
                if self.decide_again(shared, key).is_err() {
                    self.output.fail(StreamError::Internal);
                }
            }
            ReadFailure::Failed(reason) => self.cancel_failed(shared, watcher.id, reason),
            ReadFailure::Unavailable => self.output.closing = Some(StreamError::Storage),
        }
    }

    fn cancel_compacted(&mut self, shared: &SharedStream, id: i64, compacted: Revision) {
        self.hub.totals.canceled_by_compaction.add(1);
        self.cancel_with(shared, id, Reply::Compacted { id, compacted });
    }

    fn cancel_failed(&mut self, shared: &SharedStream, id: i64, reason: String) {
        let revision = self.hub.revision();
        self.cancel_with(
            shared,
            id,
            Reply::Failed {
                id,
                revision,
                reason,
            },
        );
    }

    /// Removes a local or remote watcher, and tells its client why.
    fn cancel_with(&mut self, shared: &SharedStream, id: i64, reply: Reply) {
        self.remove_by_id(shared, id);
        self.ids.end(id);
        self.output.reply(reply);
    }

    /// Returns the next revision that a watcher needs.
    pub(super) fn cursor(&self, watcher: &Watcher) -> Revision {
        match watcher.state {
            SyncState::Unsynced => watcher.from,
            SyncState::Synced | SyncState::Future => watcher.from.max(self.synced.matched().next()),
            SyncState::Victim => watcher.from.max(self.synced.batch_from()),
        }
    }

    fn report_usage(&mut self) {
        self.usage.report(&self.hub, self.unsynced.len());
    }
}

/// Returns whether a refusal is about the credentials of the stream, and says nothing about what its user may read.
fn needs_login(refusal: EtcdError) -> bool {
    matches!(
        refusal,
        EtcdError::InvalidAuthToken | EtcdError::AuthOldRevision | EtcdError::UserEmpty
    )
}

fn range_of(request: &WatchCreateRequest) -> KeyInterval {
    // An empty key means the lowest key; with an open end it selects everything.
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    KeyInterval::from_wire(key, request.range_end.clone())
}
