//! Delivers events to the local watchers, and switches watchers between synced and unsynced.
//!
//! The synced watchers as a group take turns with one unsynced watcher, so that neither kind starves the other.
//!
//! Synced watchers share one cursor, the *matched revision*. New revisions are matched against them in a *batch*, and a
//! watcher with unsent events in that batch is a *victim*, as in etcd.

use std::collections::VecDeque;

use stentor_conventions::invariants::Violation;
use stentor_proto::Revision;

use super::{Core, StepOutcome};
use crate::catch_up::{self, ReadStrategy};
use crate::engine::{Outbox, StoreRevisions};
use crate::history::chunk::HistoryChunk;
use crate::history::origin::EventOrigin;
use crate::integrity::InternalError;
use crate::outbox::EventRange;
use crate::stream::encoder::SelectedEvents;
use crate::stream::synced::Victim;
use crate::stream::unsynced::Turn;
use crate::stream::{SharedStream, Stop};
use crate::watcher::{StartPosition, SyncState, WatcherKey};

/// Bytes sent to synced watchers before the unsynced ones get a turn.
const QUANTUM_BYTES: u64 = 64 << 10;

/// Lets synced and unsynced watchers send in turns.
#[derive(Default)]
pub(super) struct Fairness {
    /// If set, unsynced watchers go before the synced ones next time.
    unsynced_first: bool,
    /// Bytes that the synced watchers have sent in this turn.
    synced_bytes: u64,
}

impl Fairness {
    /// Returns whether the synced watchers may send more in this turn.
    fn synced_may_continue(&self) -> bool {
        self.synced_bytes < QUANTUM_BYTES
    }

    /// Lets the unsynced watchers go next.
    fn end_synced_turn(&mut self) {
        self.unsynced_first = true;
        self.synced_bytes = 0;
    }

    /// Lets the synced watchers go next.
    pub(super) fn end_unsynced_turn(&mut self) {
        self.unsynced_first = false;
    }
}

impl Core {
    /// Lets the synced watchers or one unsynced watcher send events, in turns.
    pub(super) fn deliver_local(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<StepOutcome, Stop> {
        if self.fairness.unsynced_first {
            match self.deliver_unsynced(shared, tip, out)? {
                StepOutcome::Worked => Ok(StepOutcome::Worked),
                StepOutcome::Idle => self.deliver_synced(shared, tip, out),
            }
        } else {
            match self.deliver_synced(shared, tip, out)? {
                StepOutcome::Worked => Ok(StepOutcome::Worked),
                StepOutcome::Idle => self.deliver_unsynced(shared, tip, out),
            }
        }
    }

    // Synced watchers.

    /// Advances the matched revision to just before the next change that may concern the synced watchers.
    pub(in crate::stream) fn advance_matched(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> Result<(), Violation> {
        if !self.synced.is_delivered() {
            return Ok(());
        }

        if self.synced_len() == 0 {
            // Discard the notices, since unsynced watchers read history themselves.
            self.hub.take_notified(shared, tip.revision);
        }

        // `tip` was read before the inbox, so the inbox is complete up to it. A tip that was read afterwards could
        // include a commit that has arrived in between, and its events would be skipped.
        let next = shared
            .inbox
            .first(tip.revision)
            .unwrap_or(tip.revision.next());
        self.synced.skip_to(next)?;
        self.watchers.start_up_to(self.synced.matched().next());
        Ok(())
    }

    /// Sends events to the victims (synced watchers with unsent events) for one turn. If the last batch is finished,
    /// first matches the next revisions.
    fn deliver_synced(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<StepOutcome, Stop> {
        if self.synced.is_delivered() {
            let unmatched = self.synced.matched().next();
            if self.match_next(shared, tip)? == StepOutcome::Idle {
                return Ok(StepOutcome::Idle);
            }
            self.audit_matching(unmatched);

            if self.synced.is_delivered() {
                // No watcher matched. End the turn anyway, so that many such revisions don't starve the unsynced
                // watchers.
                self.fairness.end_synced_turn();
                return Ok(StepOutcome::Worked);
            }
        }

        while self.fairness.synced_may_continue()
            && let Some(victim) = self.synced.next_victim()?
        {
            self.fairness.synced_bytes += self.deliver_to_victim(victim, out)?;

            let can_send_more = out.room() > 0 && self.output.is_between_responses();
            if self.fairness.synced_may_continue() && !can_send_more {
                // The synced watchers keep the rest of their turn for a later step.
                return Ok(StepOutcome::Worked);
            }
        }

        self.fairness.end_synced_turn();
        Ok(StepOutcome::Worked)
    }

    /// Matches the next revisions against the synced watchers. Matching watchers become victims.
    fn match_next(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
    ) -> Result<StepOutcome, InternalError> {
        let Some(notice) = shared.inbox.first_notice(tip.revision) else {
            return Ok(StepOutcome::Idle);
        };

        let first = notice.revision.max(self.synced.matched().next());
        if first > tip.revision {
            // The matched revision is ahead of the store, which was replaced by an older one. Discard the notices.
            self.hub.take_notified(shared, tip.revision);
            return Ok(StepOutcome::Idle);
        }

        if let Some(chunk) = self.held_history.for_synced(first) {
            self.match_batch(shared, &chunk, (first, chunk.to.min(tip.revision)))?;
            return Ok(StepOutcome::Worked);
        }

        // The commits are not in memory: the client stalled for long, or they came with a snapshot. Make the affected
        // watchers unsynced, so that they read from disk. The others can then skip these revisions.
        self.unsync_concerned((first, tip.revision), notice.known_unix_ms())?;
        self.hub.take_notified(shared, tip.revision);
        self.synced.skip_to(tip.revision.next())?;
        Ok(StepOutcome::Worked)
    }

    /// Matches the revisions `first` to `to` of a chunk, and begins a batch if any watcher has events in them.
    fn match_batch(
        &mut self,
        shared: &SharedStream,
        chunk: &HistoryChunk,
        (first, to): (Revision, Revision),
    ) -> Result<(), Violation> {
        // Advance the matched revision before the events are sent. That is safe, since the batch remembers `first` for
        // its victims, and no progress is reported until it is finished.
        let notified = self.hub.take_notified(shared, to);
        self.synced.skip_to(to.next())?;

        let Some(since_unix_ms) = chunk.first_unix_ms(first, to) else {
            return Ok(());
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
        Ok(())
    }

    /// Sends a victim its next response of the batch. Returns the size of the events in bytes.
    fn deliver_to_victim(&mut self, victim: Victim, out: &mut dyn Outbox) -> Result<u64, Stop> {
        let Some(selected) = self.select_for_victim(victim)? else {
            return Ok(0);
        };

        if let Some(events) = selected.events {
            self.send_events(victim.key, events, events.last.revision, out)?;
        }

        self.advance_victim(victim, selected)?;
        Ok(selected.bytes())
    }

    /// Selects and encodes the next events of a victim. Returns `None` if the watcher is no longer a victim, or becomes
    /// unsynced because its events have left memory.
    fn select_for_victim(&mut self, victim: Victim) -> Result<Option<SelectedEvents>, Stop> {
        let Victim { key, from, to } = victim;
        let watcher = match self.watchers.get(key) {
            Some(watcher) if watcher.state == SyncState::Victim => watcher,
            // The watcher was cancelled, or overtaken by a compaction.
            _ => return Ok(None),
        };
        let from = from.max(watcher.from());
        self.held_history.origin = EventOrigin::History;

        // Reuse the bytes of the previous victim if it had the same range, options and cursor.
        if let Some(selected) = self.encoder.shared(watcher, from, to) {
            return Ok(Some(selected));
        }

        let Some(chunk) = self.held_history.with_records(from) else {
            self.fall_behind(key, from, self.synced.behind_since_unix_ms())?;
            return Ok(None);
        };

        let result = self.encoder.select(
            (key, watcher),
            &chunk,
            (from, to.min(chunk.to)),
            self.options.response_bytes,
            &mut self.held_history,
        );
        match result {
            Ok(selected) => {
                // Share the events under the batch's `to`, which the next victim will ask for. If the chunk ends
                // earlier, it would do so for that victim too.
                self.encoder.share(watcher, from, to, selected);
                Ok(Some(selected))
            }
            Err(stop) => {
                self.synced.retry_victim(key)?;
                Err(stop)
            }
        }
    }

    /// Moves the cursor of a victim past the events that were sent, and decides how it receives the rest of the batch.
    fn advance_victim(
        &mut self,
        victim: Victim,
        sent: SelectedEvents,
    ) -> Result<(), InternalError> {
        let needs_more = sent.next <= victim.to;

        // No new revision is matched until the batch ends, so a victim that needs several responses would delay the
        // other synced watchers. Let it continue as an unsynced watcher instead.
        let others_are_waiting = self.synced_len() > self.synced.victim_count();
        if needs_more && sent.events.is_some() && others_are_waiting {
            return self.fall_behind(victim.key, sent.next, self.synced.behind_since_unix_ms());
        }

        let watcher = self.watchers.existing_mut(victim.key)?;
        watcher.advance_to(sent.next)?;
        if needs_more {
            self.synced.requeue_victim(victim.key)
        } else {
            watcher.state = SyncState::Synced;
            self.synced.remove_victim()
        }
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
                && watcher.from() <= to
                && !watcher.options.excludes_all_events()
                && catch_up::may_have_changed(
                    &*history,
                    &watcher.span,
                    (from.max(watcher.from()), to),
                )
        });

        for key in &concerned {
            self.fall_behind(*key, from, since_unix_ms)?;
        }

        // With more watchers than revisions, as after a large delete, let the first one scan. The others then find their
        // events in the cache, even after a compaction. If all scanned, each would visit every chunk.
        let revision_count = to.next().get() - from.get();
        if let Some(first) = concerned.first()
            && concerned.len() as i64 > revision_count
        {
            self.unsynced.set_strategy(*first, ReadStrategy::ScanTo(to));
        }
        Ok(())
    }

    /// Turns a synced watcher or a victim into an unsynced one. It needs nothing below `from`.
    pub(super) fn fall_behind(
        &mut self,
        key: WatcherKey,
        from: Revision,
        since_unix_ms: Option<u64>,
    ) -> Result<(), InternalError> {
        let watcher = self.watchers.existing_mut(key)?;
        let from = from.max(watcher.from());

        // Remove a victim from the batch's count before its state changes. Otherwise the batch would report it as never
        // served.
        if watcher.state == SyncState::Victim {
            self.synced.remove_victim()?;
        }

        self.watchers.leave_synced(key, from);
        // `created_at` is zero because the stream missed no notification for this watcher, so it has nothing to replay.
        self.unsynced.add(key, Revision::ZERO, since_unix_ms);
        Ok(())
    }

    // Unsynced watchers.

    /// Sends a response to the next unsynced watcher.
    fn deliver_unsynced(
        &mut self,
        shared: &SharedStream,
        tip: StoreRevisions,
        out: &mut dyn Outbox,
    ) -> Result<StepOutcome, Stop> {
        let Some(key) = self.next_unsynced(shared, tip.revision)? else {
            return Ok(StepOutcome::Idle);
        };

        let Some(origin) = self.begin_turn(shared, key, out)? else {
            self.fairness.end_unsynced_turn();
            return Ok(StepOutcome::Worked);
        };

        let selected = self.select_for_unsynced(key, origin, tip.revision)?;
        self.fairness.end_unsynced_turn();

        if let Some(events) = selected.events {
            // If nothing is left, the watcher has caught up, and the header can name the newest revision.
            let header_revision = if selected.next > tip.revision {
                selected.next.previous()
            } else {
                events.last.revision
            };
            self.send_events(key, events, header_revision, out)?;
        }

        self.advance_unsynced(key, selected)?;
        Ok(StepOutcome::Worked)
    }

    /// Returns the unsynced watcher whose turn it is. If all are waiting for the archive or for a future revision,
    /// schedules a wake-up and returns `None`.
    fn next_unsynced(
        &mut self,
        shared: &SharedStream,
        tip: Revision,
    ) -> Result<Option<WatcherKey>, InternalError> {
        if self.unsynced.parked_count() > 0 {
            self.hub.wake_for_archive(shared);
            self.unsynced.unpark(&self.hub.archived());
        }

        match self
            .unsynced
            .next_turn(&self.watchers, tip, self.quantum_bytes())?
        {
            Turn::Watcher(key) => Ok(Some(key)),
            Turn::WaitFor(revision) => {
                self.hub.wake_at(shared, revision);
                Ok(None)
            }
            Turn::Nobody => Ok(None),
        }
    }

    /// Returns the *quantum*: how many bytes an unsynced watcher may receive when it is next in line.
    pub(super) fn quantum_bytes(&self) -> u64 {
        self.options.response_bytes.max(1) as u64
    }

    /// Selects and encodes the next events of an unsynced watcher. If a read has to come first, the watcher keeps its turn.
    fn select_for_unsynced(
        &mut self,
        key: WatcherKey,
        origin: EventOrigin,
        tip: Revision,
    ) -> Result<SelectedEvents, Stop> {
        self.held_history.origin = origin;
        let watcher = self.watchers.existing(key)?;
        let from = watcher.from();

        let unsynced_count = self.unsynced.len();
        let phase = self.unsynced.phase(key, from);
        let strategy = self.unsynced.strategy_mut(key)?;
        let chunk = match self.held_history.for_unsynced(
            (key, watcher),
            tip,
            phase,
            strategy,
            unsynced_count,
        ) {
            Ok(chunk) => chunk,
            Err(missed) => {
                let queued = self.unsynced.queued(&self.watchers);
                let read = self
                    .held_history
                    .read_changes((key, watcher), missed, queued);
                self.unsynced.retry_turn(key);
                return Err(Stop::Read(read));
            }
        };

        let to = chunk.to.min(tip).min(origin.last_revision());
        if let Some(unix_ms) = chunk.first_unix_ms(from, to) {
            self.unsynced.set_behind_since(key, unix_ms)?;
        }

        let result = self.encoder.select(
            (key, watcher),
            &chunk,
            (from, to),
            self.options.response_bytes,
            &mut self.held_history,
        );
        if result.is_err() {
            self.unsynced.retry_turn(key);
        }
        result
    }

    /// Moves the cursor of an unsynced watcher past the events that were sent. The watcher becomes synced if it has
    /// caught up, and otherwise waits for its next turn.
    fn advance_unsynced(
        &mut self,
        key: WatcherKey,
        sent: SelectedEvents,
    ) -> Result<(), InternalError> {
        self.watchers.existing_mut(key)?.advance_to(sent.next)?;

        let matched = self.synced.matched();
        if !self.unsynced.remove_if_caught_up(key, sent.next, matched)? {
            return self
                .unsynced
                .requeue(key, sent.bytes(), self.quantum_bytes());
        }
        self.watchers.join_synced(key, sent.next, matched);

        // The watcher may be ahead of the other synced watchers. A progress notification below its cursor would be a
        // step back.
        self.progress
            .set_min_revision(key, StartPosition::continuing_at(sent.next), matched);
        self.progress.resume(key, self.watchers.existing_mut(key)?);
        Ok(())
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
        )?;

        self.usage.sent.events += events.count as u64;
        self.usage.sent.bytes += events.bytes as u64;
        Ok(())
    }
}
