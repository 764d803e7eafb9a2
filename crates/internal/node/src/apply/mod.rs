//! Applies committed entries in order and responds to their proposers.

pub(crate) mod flush;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_mvcc::LogPosition;
use stentor_proto::log_entry::{self, LogEntryError, ProposalId};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_raft::{CommittedEntry, MembershipChange, Payload};
use stentor_state::{ApplyInput, ApplyOutcome, MAX_GROUP_BYTES};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::effects::{Effect, EffectListener};
use crate::environment::{BlockingMonitor, yield_to_ready_tasks};
use crate::error::Halt;
use crate::failpoints;
use crate::integrity::{ChecksumMark, Integrity};
use crate::local_state::{LocalState, WriteRetry, WriteTarget};
use crate::metrics::RequestKind;
use crate::propose::{AppliedProposal, Pending, ProposalResult};
use crate::storage::{Received, ReceivedStore};

/// Commands for the applier, executed in order.
pub(crate) enum ApplierCommand {
    /// Applies committed entries.
    Apply(Vec<CommittedEntry>),
    /// Replaces the current store by a received one, to which the log was reset.
    Install(ReceivedStore, LogPosition),
}

/// Applies committed entries.
pub(crate) struct Applier {
    pub(crate) local: Arc<LocalState>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) commands: mpsc::UnboundedReceiver<ApplierCommand>,
    /// Membership changes that were applied, each with the index of its entry.
    pub(crate) changed: mpsc::UnboundedSender<(u64, MembershipChange)>,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) listeners: Vec<Arc<dyn EffectListener>>,
    /// Membership changes before this index have no effect.
    pub(crate) members_from: u64,
    /// True if the entries of one [`ApplierCommand::Apply`] must be applied atomically.
    pub(crate) keeps_commands_whole: bool,
    pub(crate) pending: Arc<Pending>,
    pub(crate) blocking_monitor: BlockingMonitor,
    /// Commands that were taken from the queue, but could not be executed yet, for lack of disk space or file
    /// descriptors.
    pub(crate) backlog: VecDeque<ApplierCommand>,
    /// Index of the next committed entry.
    pub(crate) next_index: u64,
    /// Group to be retried before the backlog.
    pub(crate) prepared: Option<PreparedGroup>,
}

/// Committed entries that are applied together.
#[derive(Default)]
struct EntryGroup {
    entries: Vec<EncodedEntry>,
    /// Number of entries, including the no-op entries that `entries` omits.
    count: u64,
    last: LogPosition,
    bytes: usize,
    /// Membership change, which is always the last entry of its group.
    change: Option<MembershipChange>,
}

/// A committed entry as it is in the log.
struct EncodedEntry {
    id: ProposalId,
    position: LogPosition,
    body: Bytes,
}

/// An [`EntryGroup`] with decoded entries.
pub(crate) struct PreparedGroup {
    entries: Vec<DecodedEntry>,
    /// Index of the entry before the group.
    after: u64,
    last: LogPosition,
    change: Option<MembershipChange>,
}

/// A committed entry in the form that the store expects.
struct DecodedEntry {
    entry: Box<LogEntry>,
    /// Index of the entry. The checksum is set when it is applied.
    mark: ChecksumMark,
    /// The entry's position, if its group may end with it.
    possible_end: Option<LogPosition>,
    /// Set while a caller on this member waits for the response.
    proposer: Option<oneshot::Sender<ProposalResult>>,
    /// The [work](stentor_mvcc::internal::work) that applying the entry took.
    work: u64,
}

impl DecodedEntry {
    fn respond(&mut self, applied: ProposalResult) {
        if let Some(proposer) = self.proposer.take() {
            // The proposer may be gone.
            let _ = proposer.send(applied);
        }
    }
}

impl ApplyInput for &mut DecodedEntry {
    fn entry(&self) -> &LogEntry {
        &self.entry
    }

    fn is_awaited(&self) -> bool {
        self.proposer.is_some()
    }

    fn possible_end(&self) -> Option<LogPosition> {
        self.possible_end
    }

    fn set_checksum(&mut self, checksum: u64) {
        self.mark.checksum = checksum;
    }

    fn set_work(&mut self, work: u64) {
        self.work = work;
    }
}

impl Applier {
    /// Applies entries until the driver has ended and everything it committed is applied, or until a
    /// permanent failure. Once `stop` is cancelled, a write that lacks disk space is no longer retried: the
    /// remaining entries stay in the log, and are applied after the next start.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let blocking_monitor = self.blocking_monitor.clone();
        while let Some(command) = self.commands.recv().await {
            if let Err(halt) = blocking_monitor.run(|| self.apply_next(command))
                && self.recover(halt, &stop).await.is_break()
            {
                return;
            }

            if !self.commands.is_empty() {
                // The task that was woken last sits in this thread's LIFO slot, where other threads can't
                // steal it. Let it run before the next group.
                yield_to_ready_tasks().await;
            }
        }

        self.pending.stop();
    }

    /// Retries the backlog after a failure, until it is applied. If a failure is permanent or the member stops, this
    /// ends the waiting proposals and returns `Break`.
    async fn recover(&mut self, mut halt: Halt, stop: &CancellationToken) -> ControlFlow<()> {
        let blocking_monitor = self.blocking_monitor.clone();
        let mut last_retry = None;

        while halt.is_transient() {
            let retry =
                WriteRetry::schedule(last_retry, WriteTarget::Store, &halt, &self.local.health);
            let slept = stop.run_until_cancelled(sleep_until(retry.at)).await;
            if slept.is_none() {
                self.pending.stop();
                return ControlFlow::Break(());
            }

            let Err(failure) = blocking_monitor.run(|| self.apply_backlog()) else {
                retry.succeeded(&self.local.health);
                return ControlFlow::Continue(());
            };
            halt = failure;
            last_retry = Some(retry);
        }

        halt_member(
            &self.local,
            &self.integrity,
            &self.pending,
            WriteTarget::Store,
            &halt,
        );
        ControlFlow::Break(())
    }

    /// Executes `command`, and applies everything that was committed in the meantime, up to the size of a group.
    ///
    /// # Errors
    /// Returns the failure. After a [transient](Halt::is_transient) one, [`Applier::apply_backlog`] does the rest.
    pub(crate) fn apply_next(&mut self, command: ApplierCommand) -> Result<(), Halt> {
        self.backlog.push_back(command);
        self.apply_backlog()
    }

    /// Applies the whole backlog in groups, each of which is one write to the store.
    ///
    /// Newly queued commands are taken too, but only until the first group is complete, so that this returns
    /// even under constant load.
    fn apply_backlog(&mut self) -> Result<(), Halt> {
        if let Some(prepared) = self.prepared.take() {
            self.apply(prepared)?;
        }

        let mut group = EntryGroup::default();
        let mut has_closed_group = false;
        loop {
            let command = match self.backlog.pop_front() {
                None if !has_closed_group => self.commands.try_recv().ok(),
                from_backlog => from_backlog,
            };

            match command {
                None => break,
                Some(ApplierCommand::Apply(committed)) => {
                    has_closed_group |= self.add_entries(&mut group, committed)?;
                }
                Some(ApplierCommand::Install(received_store, position)) => {
                    // The received store is newer than all entries delivered before.
                    group = EntryGroup::default();
                    self.install(received_store, position)?;
                }
            }
        }

        // Apply the last, incomplete group, unless it is empty.
        if group.last == LogPosition::default() {
            return Ok(());
        }
        let prepared = self.prepare(group)?;
        self.apply(prepared)
    }

    /// Adds entries to `group`. Whenever the group is *closed*, because it is full or ends with a membership
    /// change, applies it and starts a new one. Returns whether that happened.
    ///
    /// If applying fails, the remaining entries return to the backlog.
    fn add_entries(
        &mut self,
        group: &mut EntryGroup,
        committed: Vec<CommittedEntry>,
    ) -> Result<bool, Halt> {
        let mut has_closed_group = false;
        let mut remaining = committed.into_iter();

        while let Some(entry) = remaining.next() {
            self.add_entry(group, entry)?;

            // A membership change ends its group, because the group's last outcome decides whether the replica
            // applies the change too.
            let may_split = !self.keeps_commands_whole || remaining.as_slice().is_empty();
            let is_closed = group.change.is_some() || (group.bytes >= MAX_GROUP_BYTES && may_split);
            if !is_closed {
                continue;
            }

            let prepared = self.prepare(std::mem::take(group))?;
            if let Err(halt) = self.apply(prepared) {
                self.backlog
                    .push_front(ApplierCommand::Apply(remaining.collect()));
                return Err(halt);
            }
            has_closed_group = true;
        }
        Ok(has_closed_group)
    }

    fn add_entry(&mut self, group: &mut EntryGroup, mut entry: CommittedEntry) -> Result<(), Halt> {
        self.expect_next(entry.position.index)?;
        self.local.progress.remove_waiting(entry.payload.len())?;

        let is_change = matches!(entry.payload, Payload::Change(..));
        if is_change && entry.position.index < self.members_from {
            entry.payload = Payload::NoOp;
        }

        Ok(group.add(entry)?)
    }

    /// Checks that the committed entries arrive without gaps and repetitions.
    fn expect_next(&mut self, index: u64) -> Result<(), Violation> {
        invariant!(
            index == self.next_index,
            "entry {index} was committed instead of entry {}",
            self.next_index
        )?;

        self.next_index += 1;
        Ok(())
    }

    /// Continues with a received store. If that fails, the store returns to the backlog.
    fn install(
        &mut self,
        received_store: ReceivedStore,
        position: LogPosition,
    ) -> Result<(), Halt> {
        if let Err(halt) = self.replace_store(&received_store, position) {
            self.backlog
                .push_front(ApplierCommand::Install(received_store, position));
            return Err(halt);
        }
        self.next_index = position.index + 1;

        // Allow the next store to arrive only now, because `adopt` acts on the store that was received last.
        received_store.settle();
        Ok(())
    }

    fn replace_store(
        &self,
        received_store: &ReceivedStore,
        position: LogPosition,
    ) -> Result<(), Halt> {
        failpoints::BEFORE_OPEN_SNAPSHOT.hit();
        let applied = self.local.progress.applied();
        invariant!(
            position.index >= applied,
            "a store at entry {} replaces one that has applied entry {applied}",
            position.index
        )?;

        // Adopt the store before applying anything to it. A restart recognizes an unadopted store only while its
        // position equals the start of the log.
        self.received.adopt().map_err(stentor_mvcc::Error::from)?;
        self.local.store.replace(received_store.engine.clone())?;

        let view = self.local.view();
        info!(
            index = position.index,
            revision = view.revision().get(),
            "switched to the received store"
        );
        self.integrity.checksums.restart_at(ChecksumMark {
            index: position.index,
            checksum: view.checksum(),
        });
        self.notify(Effect::StoreReplaced);

        self.local
            .metrics
            .server
            .proposals_applied
            .set(position.index as i64);
        self.local.progress.set_applied(position.index);
        Ok(())
    }

    /// Returns the last entry that the store has applied.
    fn store_position(&self) -> LogPosition {
        self.local.store.peek(|published| published.view.applied())
    }

    fn notify(&self, effect: Effect<'_>) {
        for listener in &self.listeners {
            listener.notify(effect, &self.local.store);
        }
    }

    /// Decodes the entries of a group, and finds the proposers that wait for responses.
    fn prepare(&self, group: EntryGroup) -> Result<PreparedGroup, Halt> {
        let mut entries = Vec::with_capacity(group.entries.len());
        for (encoded, waiting) in self.pending.take(group.entries, |encoded| encoded.id) {
            // Entries proposed by this member are still in memory; others are decoded.
            let (original, proposer) = match waiting {
                Some(waiting) => (waiting.entry, Some(waiting.response)),
                None => (None, None),
            };
            let mut entry = match original {
                Some(entry) => entry,
                None => Box::new(log_entry::decode(encoded.body)?),
            };

            let LogPosition { term, index } = encoded.position;
            if entry.only_in_term != 0 && entry.only_in_term != term {
                // The proposer lost leadership before the entry was committed.
                entry.op = None;
            }

            // A row of a journal ends with its cursor.
            let may_end =
                !self.keeps_commands_whole || matches!(entry.op, Some(Op::JournalCursor(_)));
            entries.push(DecodedEntry {
                entry,
                possible_end: may_end.then_some(encoded.position),
                mark: ChecksumMark { index, checksum: 0 },
                proposer,
                work: 0,
            });
        }

        // The group's own end may lie behind its last entry, since no-op entries are omitted.
        if let Some(last) = entries.last_mut() {
            last.possible_end = None;
        }

        if group.change.is_some() {
            failpoints::BEFORE_CONF_CHANGE.hit();
        }
        Ok(PreparedGroup {
            entries,
            after: group.last.index - group.count,
            last: group.last,
            change: group.change,
        })
    }

    /// Applies a group and responds to its proposers. That takes several writes if its entries write more than they
    /// contain. After a transient failure, the rest of the group is kept for a retry.
    fn apply(&mut self, mut group: PreparedGroup) -> Result<(), Halt> {
        let halt = loop {
            match self.apply_some(&mut group) {
                Ok(()) if group.after == group.last.index => return Ok(()),
                Ok(()) => {}
                Err(halt) => break halt,
            }
        };

        if halt.is_transient() {
            self.prepared = Some(group);
        } else {
            // These entries may or may not survive a restart.
            for decoded in &mut group.entries {
                decoded.respond(Err(halt.clone()));
            }
        }
        Err(halt)
    }

    /// Applies as many entries of a group as fit into one write, and removes them from the group.
    fn apply_some(&self, group: &mut PreparedGroup) -> Result<(), Halt> {
        let stored = self.store_position().index;
        invariant!(
            stored == group.after,
            "entries after {} are applied to a store that is at entry {stored}",
            group.after
        )?;

        let start = Instant::now();
        let store = &self.local.store;
        let (count, last) =
            store.apply_and_respond(&mut group.entries, group.last, |outcomes| {
                let outcomes = outcomes?;
                let count = outcomes.len();
                let early_end = outcomes.last().and_then(|(entry, _)| entry.possible_end);

                let last = early_end.unwrap_or(group.last);
                let change = group.change.filter(|_| early_end.is_none());
                self.announce(start, last, change, outcomes)
                    .map(|()| (count, last))
            })?;

        group.entries.drain(..count);
        group.after = last.index;
        Ok(())
    }

    /// Announces an applied group: to the listeners, then to its proposers, and then to the driver.
    fn announce(
        &self,
        start: Instant,
        last: LogPosition,
        change: Option<MembershipChange>,
        outcomes: Vec<(&mut DecodedEntry, ApplyOutcome)>,
    ) -> Result<(), Halt> {
        let stored = self.store_position();
        invariant!(
            stored == last,
            "the store is at {stored:?} after a group that ends at {last:?}"
        )?;

        self.publish_effects(&outcomes, last);
        let took = start.elapsed();
        self.report_duration(&outcomes, last, took);

        // The listeners were notified first, so a client can renew its new lease or use its new token at once.
        let has_last_succeeded = matches!(outcomes.last(), Some((_, Ok(_))));
        for (decoded, outcome) in outcomes {
            decoded.respond(Ok(AppliedProposal {
                outcome,
                work: decoded.work,
                at: start + took,
            }));
        }

        // A membership change that the store refused must have no effect on the replica either.
        if let Some(change) = change
            && has_last_succeeded
        {
            // Sending fails only if the driver has ended, and then the member is stopping.
            let _ = self.changed.send((last.index, change));
        }

        // Publish the applied index last. It releases linearizable reads, and tells the driver that all
        // membership changes up to this index were sent to it.
        self.local.progress.set_applied(last.index);
        Ok(())
    }

    /// Records the checksum after each entry of a group, counts its operations, and notifies the listeners.
    fn publish_effects(&self, outcomes: &[(&mut DecodedEntry, ApplyOutcome)], last: LogPosition) {
        let local = &self.local;
        let checksums = &self.integrity.checksums;

        let mut has_effects = false;
        for (decoded, outcome) in outcomes {
            checksums.add(decoded.mark);
            let Ok(response) = outcome else { continue };

            local.metrics.count_applied(response);
            if let Some(effect) = decoded.entry.op.as_ref().and_then(Effect::of) {
                if matches!(effect, Effect::Compacted) {
                    local
                        .progress
                        .set_compacted_unix_ms(decoded.entry.time_unix_ms);
                }
                self.notify(effect);
                has_effects = true;
            }
        }

        if has_effects {
            for listener in &self.listeners {
                listener.audit(&local.store);
            }
        }

        if checksums.applied() < last.index {
            // The group ends with no-op entries, which never reach the store.
            checksums.add(ChecksumMark {
                index: last.index,
                checksum: local.view().checksum(),
            });
        }
    }

    /// Updates the metrics for a group that `took` this long to apply, and warns if that was too long.
    fn report_duration(
        &self,
        outcomes: &[(&mut DecodedEntry, ApplyOutcome)],
        last: LogPosition,
        took: Duration,
    ) {
        let metrics = &self.local.metrics;
        metrics
            .disk
            .backend_commit_duration
            .observe(took.as_secs_f64());
        for (decoded, outcome) in outcomes {
            if let Some(kind) = decoded.entry.op.as_ref().and_then(RequestKind::of) {
                metrics.requests.applied(kind, outcome.is_ok(), took);
            }
        }
        metrics.server.proposals_applied.set(last.index as i64);

        if took > self.local.settings.warning_apply_duration {
            metrics.server.slow_apply.inc();
            warn!(
                took_ms = took.as_millis() as u64,
                requests = outcomes.len(),
                "apply request took too long"
            );
        }
    }
}

impl EntryGroup {
    fn add(&mut self, committed: CommittedEntry) -> Result<(), LogEntryError> {
        self.count += 1;
        self.last = committed.position;
        let data = match committed.payload {
            Payload::NoOp => return Ok(()),
            Payload::Entry(data) => data,
            Payload::Change(change, data) => {
                self.change = Some(change);
                data
            }
        };

        self.bytes += data.len();
        let (id, body) = log_entry::split(data)?;
        self.entries.push(EncodedEntry {
            id,
            position: committed.position,
            body,
        });
        Ok(())
    }
}

/// Halts the member after writing to `target` has failed permanently, and fails the waiting proposals.
pub(crate) fn halt_member(
    local: &LocalState,
    integrity: &Integrity,
    pending: &Pending,
    target: WriteTarget,
    halt: &Halt,
) {
    if let Some(damage) = halt.damage() {
        integrity.report(damage);
    }

    // Mark the member as failed before failing the pending proposals. A proposer registers first and checks
    // the health second, so with this order it sees at least one of the two.
    local.health.fail(target, halt);
    pending.fail(halt);
}
