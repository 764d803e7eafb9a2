//! Coordinates the parts of a stream: handles requests, and decides what is sent next.
//!
//! Each part maintains its own state. This module and its children handle everything that involves several parts, such
//! as creating and cancelling a watcher. If a part finds its state inconsistent, the stream might miss events. It then
//! ends with [`StreamError::Internal`], and its client resumes from history.

mod audit;
mod compaction;
mod delivery;
mod gap;
mod skips;
mod source;

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::task::Poll;

use bytes::Bytes;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::{EtcdError, KeyInterval, Revision};

pub(super) use self::compaction::Overtaken;
use self::delivery::Fairness;
use super::chunks::HeldHistory;
use super::encoder::EventEncoder;
use super::ids::WatchIds;
use super::output::ResponseOutput;
use super::progress::ProgressNotifier;
use super::remote::Remote;
use super::reply::{Reply, grpc_text};
use super::synced::Synced;
use super::unsynced::Unsynced;
use super::usage::StreamUsage;
use super::watchers::Watchers;
use super::{SharedStream, Stop};
use crate::catch_up::ReadStrategy;
use crate::collections::span::Span;
use crate::engine::{
    CreatedRevision, FillOutcome, Hub, Outbox, ReadDone, StoreRevisions, StreamError, StreamOptions,
};
use crate::history::chunk::HistoryChunk;
use crate::history::failure::ReadFailure;
use crate::overtaken::GapDecision;
use crate::read::ReadResult;
use crate::watcher::{Notification, StartPosition, SyncState, Watcher, WatcherKey, WatcherOptions};

/// Maximum number of steps per call of [`Core::fill`]. Each step handles a watcher or a response. Bounds how long other
/// tasks wait.
const MAX_STEPS: usize = 1_000;

/// Reason for cancelling a watcher whose next response can't be sent.
const TOO_LARGE_REASON: &str =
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
    progress: ProgressNotifier,
    held_history: HeldHistory,
    encoder: EventEncoder,
    pub(super) output: ResponseOutput,
    /// The hub's tip at the previous step.
    tip: StoreRevisions,
    /// The [`Hub::skipped_to`] for which the watchers were last checked.
    skipped_to: Revision,
    /// The value of [`Hub::rewrites`] when the stream was opened.
    rewrites: i64,
    pub(super) usage: StreamUsage,
    /// Version of the permissions against which all watchers were last checked.
    permissions_version: u64,
}

/// Result of a step: whether it found something to do.
#[derive(PartialEq, Eq)]
enum StepOutcome {
    Worked,
    Idle,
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
            permissions_version: options.authority.version(),
            remote: options
                .source
                .clone()
                .map(|source| Box::new(Remote::new(source, shared.clone()))),
            options,
            ids: WatchIds::default(),
            watchers: Watchers::new(hub.filter.hasher.clone()),
            synced: Synced::at(tip.revision),
            unsynced: Unsynced::default(),
            fairness: Fairness::default(),
            progress: ProgressNotifier::default(),
            held_history: HeldHistory::new(hub.clone()),
            encoder: EventEncoder::default(),
            output: ResponseOutput::default(),
            tip,
            skipped_to: hub.skipped_to(),
            rewrites: hub.rewrites(),
            usage: StreamUsage::new(hub),
        }
    }

    /// Unregisters the stream's watchers from the hub.
    pub(super) fn close(&mut self, shared: &SharedStream) {
        let registered_spans: HashSet<&Span> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| !watcher.options.excludes_all_events())
            .map(|(_, watcher)| &watcher.span)
            .collect();
        for span in registered_spans {
            // The filter reports a missing range itself, and the stream ends anyway.
            let _ = self.hub.filter.remove(shared.id, span);
        }

        self.remote = None;
        self.usage.close(&self.hub);
    }

    // Requests.

    pub(super) fn create(&mut self, shared: &SharedStream, request: &WatchCreateRequest) {
        // A closing stream ignores all creations. Clients match responses to requests by their order, so no response
        // may follow an unanswered request.
        if self.output.closing.is_some() {
            return;
        }

        match self.admit(shared, request) {
            Ok((watcher, range)) => self.create_admitted(shared, watcher, &range),
            Err(reason) => self.output.reply(Reply::Refused {
                revision: self.hub.revision(),
                reason,
            }),
        }
        self.report_usage();
    }

    /// Checks a create request, and reserves an id and memory for its watcher. Returns the watcher and its range.
    ///
    /// # Errors
    /// Returns the reason for a refusal, in the words of etcd.
    fn admit(
        &mut self,
        shared: &SharedStream,
        request: &WatchCreateRequest,
    ) -> Result<(Watcher, KeyInterval), String> {
        let start = Revision::new(request.start_revision).ok_or(EtcdError::Compacted.text())?;

        let range = range_of(request);
        self.options.authority.check(&range).map_err(grpc_text)?;
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".into());
        }

        let id = self
            .choose_id(request.watch_id)
            .ok_or("mvcc: duplicate watch ID provided on the WatchStream")?;

        let span = Span::of(&range);
        if !self.usage.reserve_watcher(&span) {
            tracing::warn!(
                stream = shared.serial,
                watchers = self.watchers.len(),
                "refusing a watcher, since there are too many: let the client cancel some, or raise --memory-bytes"
            );
            return Err(EtcdError::RequestTooManyRequests.text().into());
        }

        let watcher = Watcher::new(id, span, start, WatcherOptions::of(request));
        Ok((watcher, range))
    }

    /// Returns the id for a new watcher, or `None` if a local or remote watcher has the requested id.
    fn choose_id(&mut self, requested: i64) -> Option<i64> {
        let remote = self.remote.as_deref();
        self.ids.choose(requested, |id| {
            self.watchers.by_id(id).is_some()
                || remote.is_some_and(|remote| remote.watchers().contains_key(&id))
        })
    }

    /// Registers a new watcher, confirms it to the client, and decides where its events come from.
    fn create_admitted(&mut self, shared: &SharedStream, watcher: Watcher, range: &KeyInterval) {
        let id = watcher.id;
        let options = watcher.options;
        let requested = watcher.from();

        // Register first, and then read the announced revision. The writer works in the opposite order, so the stream is
        // notified of every change above this revision.
        let key = self.register(shared, watcher);
        let announced = self.hub.announced();
        let compacted = self.hub.revisions().compacted;

        let start = StartPosition::requested(requested, announced);
        let revision = match self.options.created_revision {
            CreatedRevision::Current => announced,
            CreatedRevision::BeforeStart => announced.min(start.from.previous()),
        };
        self.output.reply(Reply::Created { id, revision });

        if let Some(first_valid) = self.refuse_skipped_start(start.from) {
            return self.cancel_compacted(shared, id, first_valid);
        }
        match self.decide_start(range, options, start.from, compacted) {
            GapDecision::AskSource(query) => self.make_remote(shared, key, start, query),
            GapDecision::Compacted => {
                self.cancel_compacted(shared, id, compacted.unwrap_or_default())
            }
            // Every other decision is made again, and acted on, in the watcher's first turn.
            _ => {
                self.start(shared, key, start, announced);
                self.bypass_memory(key, start.from, compacted);
            }
        }
    }

    /// Makes a new watcher synced, or unsynced if it needs history. `announced` is the value of [`Hub::announced`],
    /// read after the watcher was registered.
    fn start(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        start: StartPosition,
        announced: Revision,
    ) {
        // A stream sleeps while no change concerns it, so bring its matched revision up to date first.
        let tip = self.hub.revisions();
        if !self.has_unchecked_skip()
            && let Err(violation) = self.advance_matched(shared, tip)
        {
            self.output.fail_for(violation);
        }
        let matched = self.synced.matched();
        self.progress.set_min_revision(key, start, matched);

        let needs_no_history = start.from > announced
            || self
                .watchers
                .get(key)
                .is_some_and(|watcher| watcher.options.excludes_all_events());
        if needs_no_history {
            self.watchers.join_synced(key, start.from, matched);
        } else {
            // The watcher reads its changes up to `announced` from history. They may have been committed before its
            // range was in the filter, so the inbox may lack them.
            self.watchers.leave_synced(key, start.from);
            self.unsynced.add(key, announced, None);
        }
    }

    /// Adds a watcher to the stream, and its range to the hub's filter.
    fn register(&mut self, shared: &SharedStream, watcher: Watcher) -> WatcherKey {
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

        self.usage.release_watcher(&watcher.span);
        true
    }

    /// Removes a local watcher from the indexes and the hub's filter. Its key may stay in queues, which skip removed
    /// watchers, and its memory stays reserved. Returns `None` if it was already removed.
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

    /// If the client's permissions have changed, cancels the watchers that are no longer permitted. The remaining
    /// watchers may receive every event that was committed before this call.
    fn enforce_permissions(&mut self, shared: &SharedStream) -> StepOutcome {
        let version = self.options.authority.version();
        if version == self.permissions_version {
            return StepOutcome::Idle;
        }
        self.permissions_version = version;

        let mut refused = Vec::new();
        for watcher in self.all_watchers() {
            if let Err(refusal) = self.options.authority.check_again(&watcher.span.range()) {
                refused.push((watcher.id, refusal));
            }
        }
        self.revoke(shared, refused)
    }

    /// Cancels watchers for which the client lost the permission. If logging in again might help, ends the stream
    /// instead: clients resume after that, but not after a cancellation.
    fn revoke(&mut self, shared: &SharedStream, refused: Vec<(i64, EtcdError)>) -> StepOutcome {
        if refused.is_empty() {
            return StepOutcome::Idle;
        }
        if refused.iter().any(|(_, refusal)| needs_login(*refusal)) {
            self.output.closing = Some(StreamError::Credentials);
            return StepOutcome::Worked;
        }

        for (id, reason) in refused {
            self.remove_by_id(shared, id);
            self.ids.end(id);
            self.output.reply(Reply::Revoked {
                id,
                revision: self.hub.revision(),
                reason,
            });
        }
        StepOutcome::Worked
    }

    // Progress notifications.

    pub(super) fn request_progress(&mut self) {
        if self.remote_watchers().any(|remote| !remote.is_copied) {
            // A watcher of keys that the relay doesn't copy never becomes synced, so the stream has no common position.
            // Notify each watcher individually.
            self.progress
                .schedule_for(self.hub.revision(), &mut self.watchers, |_| true);
            self.request_remote_progress(Notification::Always, |_| true);
        } else if !self.watchers.is_empty() || self.has_remote_watchers() {
            self.progress.request(self.hub.revision());
        }
    }

    pub(super) fn wants_ticks(&self) -> bool {
        self.progress.has_subscribers() || self.has_remote_watchers()
    }

    pub(super) fn tick(&mut self) {
        self.progress.tick(&mut self.watchers, self.hub.revision());
        self.request_remote_progress(Notification::IfIdle, |watcher| {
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
            // Use `tip` rather than the hub's current revision, for which the stream may never be woken. Take the
            // maximum, since the hub publishes the compacted revision just before the new tip.
            let revision = tip.revision.max(tip.compacted.unwrap_or_default());
            self.progress
                .schedule(Notification::Always, revision, &mut self.watchers);
        }
        self.tip = tip;
    }

    /// Returns the next progress notification. Returns `None` while events up to the matched
    /// revision are still undelivered.
    pub(super) fn next_notification(&mut self, shared: &SharedStream) -> Option<Reply> {
        // A client resumes after a notification, so it would lose any event that the notification overtakes (etcd issue
        // 15220).
        if !self.synced.is_delivered() {
            return None;
        }

        let matched = self.synced.matched();
        let has_unsynced = !self.unsynced.is_empty() || self.has_remote_watchers();
        let id = self
            .progress
            .next(&mut self.watchers, matched, has_unsynced, |revision| {
                self.hub.wake_at(shared, revision);
            })?;

        self.audit_notification(id, matched);
        Some(Reply::Progress {
            id,
            revision: matched,
        })
    }

    // Filling the outbox.

    pub(super) fn fill(&mut self, shared: &SharedStream, out: &mut dyn Outbox) -> FillOutcome {
        let outcome = match self.run(shared, out) {
            Ok(outcome) => outcome,
            Err(Stop::Read(read)) => FillOutcome::Read(read),
            Err(Stop::TooLarge(key)) => {
                self.read_failed(
                    shared,
                    key,
                    ReadFailure::Failed(TOO_LARGE_REASON.to_owned()),
                );
                FillOutcome::More
            }
            Err(Stop::Failed(error)) => {
                self.output.fail(error);
                FillOutcome::Broken(error)
            }
        };

        if !matches!(outcome, FillOutcome::Read(_)) {
            self.release_history();
        }
        self.audit_states();
        self.report_usage();
        outcome
    }

    /// Frees what the stream has read and encoded, so that a waiting stream holds little memory.
    fn release_history(&mut self) {
        self.held_history.release();
        self.encoder.release_selection();

        // Keep the encoded events if the next victims may reuse them. Do so only between responses, so that a slow
        // client never holds two responses.
        let may_be_shared = self.synced.victim_count() > 0 && self.output.is_between_responses();
        if !may_be_shared && !self.output.needs_events() {
            self.encoder.release();
        }
    }

    /// Sends responses until the outbox is full, there is nothing to do, or other tasks should get a turn.
    fn run(&mut self, shared: &SharedStream, out: &mut dyn Outbox) -> Result<FillOutcome, Stop> {
        self.ensure_intact(shared)?;

        let mut permitted_up_to = None;
        for _ in 0..MAX_STEPS {
            if self.output.unsent_bytes() > 0 {
                self.output.flush(self.encoder.events(), out);
            }
            if self.output.unsent_bytes() > 0 || out.room() == 0 {
                return Ok(FillOutcome::Full);
            }

            let outcome = self.step(shared, &mut permitted_up_to, out)?;
            self.ensure_intact(shared)?;
            if outcome == StepOutcome::Idle {
                return Ok(FillOutcome::Idle);
            }
        }
        Ok(FillOutcome::More)
    }

    /// Does the most urgent piece of work. The outbox must have room.
    fn step(
        &mut self,
        shared: &SharedStream,
        permitted_up_to: &mut Option<StoreRevisions>,
        out: &mut dyn Outbox,
    ) -> Result<StepOutcome, Stop> {
        // 1. The rest of a large response, since responses can't be interleaved.
        if !self.output.is_between_responses() && self.held_history.is_reading {
            return Ok(StepOutcome::Idle);
        }
        if self.output.continue_large(&mut self.held_history, out)? {
            return Ok(StepOutcome::Worked);
        }

        // 2. Replies, since a client must learn a watcher's id before its first event.
        if self.output.send_next_reply(&self.options.header, out)? {
            return Ok(StepOutcome::Worked);
        }
        if let Some(error) = self.output.closing {
            return Err(Stop::Failed(error));
        }

        // 3. Cancellations. The tip is read first, so that what the checks see is at least as new as the events.
        let tip = self.hub.revisions();
        self.ensure_same_history()?;
        match self.cancel_forbidden(shared, tip, permitted_up_to) {
            Poll::Pending => return Ok(StepOutcome::Idle),
            Poll::Ready(StepOutcome::Worked) => return Ok(StepOutcome::Worked),
            Poll::Ready(StepOutcome::Idle) => {}
        }

        // 4. Progress notifications and events, unless the stream waits for history.
        if self.held_history.is_reading || self.held_history.is_exhausted(tip) {
            return Ok(StepOutcome::Idle);
        }
        self.send_progress_or_events(shared, tip, out)
    }

    /// Cancels the watchers that must not receive the events up to `tip`. Pending while the source is being asked.
    ///
    /// `permitted_up_to` is the tip at the last check of the local permissions. They are checked again only when the
    /// tip has changed.
    fn cancel_forbidden(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        permitted_up_to: &mut Option<StoreRevisions>,
    ) -> Poll<StepOutcome> {
        if *permitted_up_to != Some(tip) {
            *permitted_up_to = Some(tip);
            if self.enforce_permissions(shared) == StepOutcome::Worked {
                return Poll::Ready(StepOutcome::Worked);
            }
        }

        if self.cancel_skipped_watchers(shared) == StepOutcome::Worked
            || self.cancel_void_watchers(shared) == StepOutcome::Worked
        {
            return Poll::Ready(StepOutcome::Worked);
        }

        self.enforce_source_permissions(shared, tip)
    }

    /// Sends a progress notification if one is due, and otherwise events up to `tip`.
    fn send_progress_or_events(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<StepOutcome, Stop> {
        self.observe_tip(tip);
        let unmatched = self.synced.matched().next();
        self.advance_matched(shared, tip)?;
        self.audit_matching(unmatched);

        if let Some(notification) = self.next_notification(shared) {
            let response = notification.encode(&self.options.header);
            self.output.send_message(&response, out)?;
            return Ok(StepOutcome::Worked);
        }

        // Remote watchers come last, because their responses are only queued. The next step sends those before any local
        // events of a watcher that has just caught up.
        let local = self.deliver_local(shared, tip, out)?;
        match self.deliver_remote(shared, tip) {
            StepOutcome::Worked => Ok(StepOutcome::Worked),
            StepOutcome::Idle => Ok(local),
        }
    }

    /// Returns an error if the stream can't continue.
    fn ensure_intact(&self, shared: &SharedStream) -> Result<(), Stop> {
        if let Some(error) = self.output.error() {
            return Err(Stop::Failed(error));
        }
        if self.watchers.is_damaged() || shared.integrity.is_violated() {
            return Err(Stop::Failed(StreamError::Internal));
        }
        self.ensure_same_history()
    }

    /// Returns an error if the store has lost changes that the watchers may have received.
    fn ensure_same_history(&self) -> Result<(), Stop> {
        if self.hub.rewrites() != self.rewrites {
            return Err(Stop::Failed(StreamError::Rewritten));
        }
        Ok(())
    }

    // Reads of history.

    pub(super) fn forget_read(&mut self) {
        self.held_history.is_reading = false;
        self.release_history();
    }

    pub(super) fn read_done(&mut self, shared: &SharedStream, done: ReadDone) {
        self.held_history.is_reading = false;

        match done.found {
            ReadResult::Changes { watcher, result } => match result {
                Ok(Some((chunk, strategy))) => self.changes_done(watcher, chunk, strategy),
                Ok(None) => self.held_history.exhausted_at = Some(self.tip),
                Err(failure) => self.read_failed(shared, watcher, failure),
            },
            ReadResult::ReadAhead(found) => self.held_history.hold_read_ahead(*found),
            ReadResult::Survey { watcher, result } => match result {
                Ok(survey) => self.survey_done(watcher, survey),
                Err(failure) => self.read_failed(shared, watcher, failure),
            },
            ReadResult::NetChanges { watcher, result } => match result {
                Ok(page) => self.page_done(watcher, page),
                Err(failure) => self.read_failed(shared, watcher, failure),
            },
            ReadResult::Measured { watcher, result } => match result {
                Ok(measurement) => self.held_history.measurement = Some(Box::new(measurement)),
                Err(failure) => self.read_failed(shared, watcher, failure),
            },
            ReadResult::PrevKvs {
                watcher,
                chunk,
                result,
            } => match (result, watcher) {
                (Ok(prev_kvs), _) => self.held_history.hold_prev_kvs(chunk, prev_kvs),
                (Err(failure), Some(watcher)) => self.read_failed(shared, watcher, failure),
                // The pairs were read for a large response that has begun, and can't be withdrawn.
                (Err(failure), None) => self.large_response_failed(&failure),
            },
            ReadResult::Excerpt(result) => match result {
                Ok(excerpt) => self.held_history.excerpt = Some(excerpt),
                Err(failure) => self.large_response_failed(&failure),
            },
        }

        self.report_usage();
    }

    /// Holds a chunk that was read for an unsynced watcher.
    fn changes_done(&mut self, key: WatcherKey, chunk: Arc<HistoryChunk>, strategy: ReadStrategy) {
        self.unsynced.set_strategy(key, strategy);
        if !chunk.is_sparse() {
            self.unsynced.prioritize_readers_of(&chunk, &self.watchers);
        }
        self.held_history.chunk = Some(chunk);
    }

    /// Handles a watcher whose events can't be read. A transient failure ends the stream instead of cancelling the
    /// watcher, so that the client resumes.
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
            ReadFailure::Internal => self.output.fail(StreamError::Internal),
            ReadFailure::Unavailable => self.output.closing = Some(StreamError::Storage),
        }
    }

    /// Ends the stream, because the rest of a response that has begun can't be read.
    fn large_response_failed(&mut self, failure: &ReadFailure) {
        let error = match failure {
            ReadFailure::Compacted => StreamError::IncompleteResponse,
            ReadFailure::Unavailable => StreamError::Storage,
            ReadFailure::Internal => StreamError::Internal,
            ReadFailure::Failed(reason) => {
                tracing::warn!(%reason, "can't read the rest of a response: ending its stream");
                StreamError::Storage
            }
        };
        self.output.fail(error);
    }

    fn cancel_compacted(&mut self, shared: &SharedStream, id: i64, compacted: Revision) {
        self.hub.totals.canceled_by_compaction.add(1);
        self.cancel_with(shared, id, Reply::Compacted { id, compacted });
    }

    fn cancel_failed(&mut self, shared: &SharedStream, id: i64, reason: String) {
        let reply = Reply::Failed {
            id,
            revision: self.hub.revision(),
            reason,
        };
        self.cancel_with(shared, id, reply);
    }

    /// Removes a local or remote watcher, and tells its client why.
    fn cancel_with(&mut self, shared: &SharedStream, id: i64, reply: Reply) {
        self.remove_by_id(shared, id);
        self.ids.end(id);
        self.output.reply(reply);
    }

    /// Returns the number of synced watchers, including the victims and the watchers that start in the future.
    pub(super) fn synced_len(&self) -> usize {
        self.watchers.len() - self.unsynced.len()
    }

    /// Returns the next revision that a watcher needs.
    pub(super) fn cursor(&self, watcher: &Watcher) -> Revision {
        match watcher.state {
            SyncState::Unsynced => watcher.from(),
            SyncState::Synced | SyncState::Future => {
                watcher.from().max(self.synced.matched().next())
            }
            SyncState::Victim => watcher.from().max(self.synced.batch_from()),
        }
    }

    fn report_usage(&mut self) {
        self.usage.report(&self.hub, self.unsynced.len());
    }
}

/// Returns whether a refusal is caused by stale credentials, rather than by the user's permissions.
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
