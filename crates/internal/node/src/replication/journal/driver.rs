//! The task that owns the [`Protocol`], and makes its exchanges with the database.
//!
//! An *exchange* is one round trip that writes this member's heartbeat, reads new rows, and may append a row.
//! One is in flight at a time. All proposals and reads that arrive meanwhile share the next one, so batches
//! grow with the load, and a single write waits for no timer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use prost::Message as _;
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_journal::{
    DatabaseError, Disagreement, JournalFault, Label, Protocol, ProtocolOptions, Ready, Response,
};
use stentor_mvcc::LogPosition;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::peerpb::Vitals;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{LogEntry, MemberChange, auth_change, log_entry::Op};
use stentor_raft::{CommittedEntry, Payload, RaftStatus, Role};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::attach::AttachedJournal;
use super::inspector::Inspector;
use super::outage::{Outage, with_timeout};
use super::{
    ClusterState, DriverCommand, Journal, LoadedSnapshot, cursor_of, disagreements, membership,
    messages, record_of, snapshots, vitals_of,
};
use crate::apply::{ApplierCommand, halt_member};
use crate::environment::yield_to_ready_tasks;
use crate::error::{Halt, JournalError};
use crate::integrity::ChecksumMark;
use crate::local_state::{LocalState, WriteTarget};
use crate::node::Node;
use crate::propose::QueuedProposal;
use crate::replication::{self, DriverDependencies, Feed, Replication};
use crate::wait::until_instant;

/// Maximum number of bytes of entries that wait for the applier. Beyond it, no rows are read or appended.
const MAX_UNAPPLIED_BYTES: usize = 32 << 20;

/// Like [`MAX_UNAPPLIED_BYTES`], in entries.
const MAX_UNAPPLIED: u64 = 65_536;

/// Maximum number of commands that wait for the driver. Beyond it, the senders wait.
const MAX_COMMANDS: usize = 16;

/// Election timeouts for which a stopping member tries to append what it has accepted.
const LEAVE_TIMEOUTS: u32 = 2;

/// Number of attempts to mark the journal as lost. If all fail, this member's next start reports a disagreement.
const MARK_LOST_ATTEMPTS: u32 = 10;

/// The proposer of entries that no caller waits for.
const NOBODY: ProposalId = ProposalId {
    member_id: 0,
    number: 0,
};

/// Encodes an entry that no caller waits for.
pub(super) fn own_entry(op: Op) -> Bytes {
    let entry = LogEntry {
        by_member: true,
        op: Some(op),
        ..LogEntry::default()
    };
    log_entry::encode(NOBODY, &entry)
}

/// Returns true if an entry changes nothing that a client relies on.
fn is_bookkeeping(entry: &Bytes) -> bool {
    let entry = log_entry::split(entry.clone()).and_then(|(_, body)| log_entry::decode(body));
    match entry.ok().and_then(|entry| entry.op) {
        Some(Op::Member(_) | Op::ClockJump(_)) => true,
        Some(Op::BeginEpoch(begin)) => !begin.skips,
        // A client whose token is unknown logs in again, as after any restart.
        Some(Op::Auth(auth)) => matches!(auth.change, Some(auth_change::Change::Login(_))),
        // Without a checkpoint, a lease only lasts longer. But 0 resets a checkpoint, and is part of a renewal.
        Some(Op::LeaseCheckpoint(request)) => request
            .checkpoints
            .iter()
            .all(|lease| lease.remaining_ttl != 0),
        _ => false,
    }
}

/// Returns the label of the journal, if the cause of `halt` is that this member has found rows to be lost.
fn label_of_loss(halt: &Halt) -> Option<Label> {
    match halt {
        Halt::Journal(JournalError::Lost(JournalFault::Lost { label, .. })) => Some(*label),
        _ => None,
    }
}

/// Prepares replication through a journal.
pub(crate) fn join(dependencies: DriverDependencies, origin: AttachedJournal) -> Replication {
    let local = dependencies.local.clone();
    let stop = dependencies.stop.clone();
    let received = dependencies.received.clone();

    let settings = &local.settings;
    let index = local.progress.applied();
    let cursor = cursor_of(local.view().journal_cursor());
    let options = ProtocolOptions {
        member: local.id(),
        election_timeout: settings.election_timeout,
        heartbeat_interval: settings.heartbeat_interval,
        is_bookkeeping,
    };
    let mut protocol = Protocol::new(options, origin.label, cursor);
    if index == 0 && origin.has_snapshot {
        protocol.await_snapshot();
    }

    let (command_queue, commands) = mpsc::channel(MAX_COMMANDS);
    let (outbox, unsent) = mpsc::channel(messages::MAX_REQUESTS);
    let journal = Arc::new(Journal {
        local: local.clone(),
        integrity: dependencies.integrity.clone(),
        database: origin.database,
        generation: origin.label.generation,
        started: Instant::now(),
        commands: command_queue,
        state: watch::Sender::default(),
        calls: messages::AwaitedReplies::default(),
        outbox,
    });
    journal.update_lineage_status();
    dependencies
        .raft_status
        .send_modify(|status| status.term = cursor.term);

    let (handle, feed, mut applier) = replication::connect(dependencies, journal.clone());
    // Apply each row in one batch, so that the stored cursor matches the stored entries.
    applier.keeps_commands_whole = true;

    let driver = Driver {
        local,
        journal: journal.clone(),
        protocol,
        feed,
        commands,
        index,
        round: None,
        loaded: None,
        appending: None,
        outage: Outage::default(),
        is_busy: false,
        has_read_position: false,
        awaited_checksums: BTreeMap::new(),
        leave_deadline: None,
        is_drained: false,
    };

    let tasks = Box::new(|node: Arc<Node>| {
        let membership = membership::run(node.clone(), journal.clone());
        let messages = messages::run(node, journal.clone(), unsent);
        let writer = snapshots::run_writer(journal.clone());
        let loader = snapshots::run_loader(journal, received);
        vec![
            ("membership", membership.boxed()),
            ("messages", messages.boxed()),
            ("snapshot-writer", writer.boxed()),
            ("snapshot-loader", loader.boxed()),
        ]
    });

    Replication {
        handle,
        driver: driver.run(stop).boxed(),
        applier,
        tasks,
    }
}

/// The task that owns the protocol.
struct Driver {
    local: Arc<LocalState>,
    journal: Arc<Journal>,
    protocol: Protocol,
    feed: Feed,
    commands: mpsc::Receiver<DriverCommand>,
    /// Index of the last entry that was passed to the applier.
    index: u64,
    round: Option<ReadRound>,
    /// A snapshot that waits for the end of the exchange.
    loaded: Option<Box<LoadedSnapshot>>,
    /// Set if the current exchange appends a row.
    appending: Option<Appending>,
    outage: Outage,
    /// True if the last batch had several proposals.
    is_busy: bool,
    /// True if the last response had a read position.
    has_read_position: bool,
    /// Checksums of peers that are ahead, by id. Each is compared once this member has applied that entry.
    awaited_checksums: BTreeMap<u64, Option<ChecksumMark>>,
    /// Set once the member is stopping: the protocol's time at which it gives up on the accepted proposals.
    leave_deadline: Option<Duration>,
    /// True once a stopping member has taken the last proposal from the queue.
    is_drained: bool,
}

/// The current round of linearizable reads.
#[derive(Clone, Copy)]
enum ReadRound {
    /// The round waits for the exchange in flight.
    Asked { number: u64 },
    /// The round waits until the rows up to `read_position` were passed to the applier.
    Answered { number: u64, read_position: u64 },
}

/// What the metrics need to know about an append that is in flight.
#[derive(Clone, Copy)]
struct Appending {
    began: Instant,
    bytes: usize,
}

type PendingExchange = BoxFuture<'static, Result<Response, DatabaseError>>;

/// Next event of the driver.
enum JournalInput {
    Stop,
    Responded(Result<Response, DatabaseError>),
    Command(DriverCommand),
    Hint,
    /// `None` after the last proposal of a stopping member.
    Propose(Option<QueuedProposal>),
    /// Time has passed, entries were applied, or a read has arrived.
    Wake,
}

impl Driver {
    /// Runs until the member has left, or until it can't continue.
    async fn run(mut self, stop: CancellationToken) {
        let ended = self.drive(&stop).await;
        self.journal.state.send_modify(|state| state.peers.clear());

        let may_leave = match ended {
            Ok(()) => true,
            Err(halt) => self.halt(halt, &stop).await,
        };

        if may_leave && !self.outage.is_ongoing() {
            let call = self.journal.database.forget(self.local.id());
            // If this fails, the leader removes the heartbeat.
            let _ = with_timeout(self.local.settings.election_timeout, call).await;
        }
    }

    /// Halts the member, and tells the others if the journal has lost rows. Returns whether this member's heartbeat
    /// may be removed.
    async fn halt(&mut self, mut halt: Halt, stop: &CancellationToken) -> bool {
        self.feed.publish_no_leader();
        if let Some(label) = label_of_loss(&halt)
            && self.protocol.is_starting()
        {
            halt = Halt::Journal(self.report_disagreement(label, stop).await);
        }

        // Stop serving before marking the loss, which may take many attempts.
        if let Halt::Journal(error) = &halt {
            self.local
                .lineage_status
                .send_modify(|status| status.is_refused = true);
            let is_lost = matches!(error, JournalError::Lost(_));
            self.local.metrics.journal.lost.set(is_lost.into());
        }

        // If marking fails, keep the heartbeat: it at least makes the other members wait for a while.
        let may_leave = match label_of_loss(&halt) {
            Some(label) => self.mark_lost(label, stop).await,
            None => true,
        };

        halt_member(
            &self.local,
            &self.journal.integrity,
            &self.feed.pending,
            WriteTarget::Log,
            &halt,
        );
        may_leave
    }

    /// Reports a local store that `attach` couldn't check, because its next row was trimmed. Waits for the database, as
    /// any start does. Returns the error with which this member ends.
    async fn report_disagreement(
        &mut self,
        label: Label,
        stop: &CancellationToken,
    ) -> JournalError {
        let LocalState {
            settings,
            environment,
            ..
        } = &*self.local;
        let election_timeout = settings.election_timeout;
        let disagreement = Disagreement::new(
            &settings.name,
            self.protocol.label(),
            self.protocol.cursor(),
        );
        let database = &*self.journal.database;
        let mut inspector = Inspector::new(database, environment, self.journal.call_timeout());

        loop {
            let report =
                disagreements::report(&mut inspector, label, &disagreement, election_timeout);
            match stop.run_until_cancelled(report).await {
                None | Some(Ok(())) => return JournalError::Disagrees(disagreement),
                Some(Err(JournalError::Database(error))) => self.outage.failed(&error),
                Some(Err(error)) => return error,
            }
            stop.run_until_cancelled(sleep(election_timeout / 2)).await;
        }
    }

    /// Tells all members that the journal has lost rows. Returns whether that has worked.
    async fn mark_lost(&mut self, label: Label, stop: &CancellationToken) -> bool {
        let database = &*self.journal.database;
        let limit = self.journal.call_timeout();
        let pause = self.local.settings.election_timeout / 4;

        for _ in 0..MARK_LOST_ATTEMPTS {
            match with_timeout(limit, database.mark_lost(label.to_bytes())).await {
                Ok(()) => return true,
                Err(error) => {
                    warn!(%error, "can't tell the other members that the database has lost writes")
                }
            }

            if stop.run_until_cancelled(sleep(pause)).await.is_none() {
                break;
            }
        }
        false
    }

    /// Begins an exchange whenever one is due, and handles one input after the other.
    async fn drive(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        let mut damaged = pin!(self.journal.integrity.damaged());
        let mut hints = self.journal.database.hints();
        let mut in_flight: Option<PendingExchange> = None;

        loop {
            let now = self.journal.started.elapsed();
            if self.protocol.tick(now) {
                self.publish_state();
            }
            self.publish_status();
            self.follow_applier()?;
            if self.gives_up_leaving(now) {
                return Ok(());
            }

            // Between exchanges, start the next one if it is due, and otherwise note when it will be.
            let mut due_at = None;
            if in_flight.is_none() {
                self.gather_requests();
                self.install_snapshot()?;
                if self.is_drained && self.protocol.is_idle() {
                    return Ok(());
                }
                match self.protocol.due_at(self.feed.reads.rounds.is_due()) {
                    at if at <= now => in_flight = Some(self.begin_exchange()?),
                    at => due_at = Some(at),
                }
            }

            // Wait for the next input, or for the earliest deadline.
            let deadlines = [
                due_at,
                self.protocol.contact_deadline(),
                self.leave_deadline,
            ];
            let wake_at = deadlines.into_iter().flatten().min();
            let is_between_exchanges = in_flight.is_none();
            let takes_proposals =
                is_between_exchanges && !self.is_drained && self.protocol.takes_entries();
            let input = tokio::select! {
                biased;
                damage = &mut damaged => return Err(Halt::Damaged(damage)),
                () = self.feed.applier.closed() => return self.local.health.failure().map_or(Ok(()), Err),
                () = stop.cancelled(), if self.leave_deadline.is_none() => JournalInput::Stop,
                Some(response) = OptionFuture::from(in_flight.as_mut()) => JournalInput::Responded(response),
                () = self.local.progress.reached() => JournalInput::Wake,
                Some(command) = self.commands.recv() => JournalInput::Command(command),
                Ok(()) = hints.changed() => JournalInput::Hint,
                proposal = self.feed.proposals.recv(), if takes_proposals => JournalInput::Propose(proposal),
                Some(read) = self.feed.reads.queue.recv(), if is_between_exchanges => {
                    self.feed.reads.rounds.add(read);
                    JournalInput::Wake
                }
                () = until_instant(wake_at.map(|at| self.journal.started + at)) => JournalInput::Wake,
            };

            match input {
                JournalInput::Stop => self.begin_leaving(),
                JournalInput::Responded(response) => {
                    in_flight = None;
                    match response {
                        Ok(response) => self.finish_exchange(response)?,
                        Err(error) => self.fail_exchange(error)?,
                    }
                }
                JournalInput::Command(command) => self.execute(command),
                JournalInput::Hint => self.protocol.hint(*hints.borrow_and_update()),
                JournalInput::Propose(Some(proposal)) => {
                    self.protocol.propose(proposal.data);
                    if self.is_busy {
                        // Let the proposals of ready tasks join the batch.
                        yield_to_ready_tasks().await;
                    }
                }
                JournalInput::Propose(None) => self.depart(),
                JournalInput::Wake => {}
            }
        }
    }

    fn execute(&mut self, command: DriverCommand) {
        match command {
            DriverCommand::TransferLeadership(to) => self.protocol.transfer_leadership(to),
            DriverCommand::DeclineLeadership => self.protocol.decline_leadership(),
            DriverCommand::Install(loaded) => self.loaded = Some(loaded),
        }
    }

    /// Accepts no more proposals. Those that were accepted are still appended, for a limited time.
    fn begin_leaving(&mut self) {
        self.feed.proposals.close();
        self.protocol.decline_leadership();

        let time_limit = LEAVE_TIMEOUTS * self.local.settings.election_timeout;
        self.leave_deadline = Some(self.journal.started.elapsed() + time_limit);
    }

    /// Returns whether a stopping member should abandon its remaining proposals: its time is up, or it has
    /// lost contact with the database.
    fn gives_up_leaving(&self, now: Duration) -> bool {
        self.leave_deadline
            .is_some_and(|deadline| now >= deadline || self.protocol.contact_deadline().is_none())
    }

    /// Proposes this member's removal from the list of members. Call this after its last proposal, so that it
    /// stays listed for as long as it writes.
    fn depart(&mut self) {
        self.is_drained = true;

        let departure = MemberChange {
            change: Some(Change::Depart(self.local.id())),
            ..MemberChange::default()
        };
        self.protocol.propose(own_entry(Op::Member(departure)));
        self.protocol.leave();
    }

    /// Collects the queued reads and proposals for the next exchange.
    fn gather_requests(&mut self) {
        self.feed.reads.gather();

        // Skip proposals whose caller has given up, since they must not overwrite newer writes.
        let pending = &self.feed.pending;
        self.protocol.retain(&|entry| {
            log_entry::split(entry.clone())
                .is_ok_and(|(id, _)| id == NOBODY || pending.send_if_wanted(id))
        });

        while self.protocol.takes_entries()
            && let Ok(proposal) = self.feed.proposals.try_recv()
        {
            if pending.send_if_wanted(proposal.id) {
                self.protocol.propose(proposal.data);
            }
        }
    }

    /// Begins an exchange with the database.
    fn begin_exchange(&mut self) -> Result<PendingExchange, Violation> {
        // A round of reads begins only with a new exchange. An exchange that is already in flight may have read the
        // head before a write that was acknowledged before these reads arrived.
        if let Some(number) = self.feed.reads.rounds.next() {
            self.round = Some(ReadRound::Asked { number });
        }

        let vitals = self.vitals().encode_to_vec().into();
        let exchange = self
            .protocol
            .begin(self.journal.started.elapsed(), vitals)?;
        self.appending = exchange.append.as_ref().map(|append| Appending {
            began: Instant::now(),
            bytes: append.batch.data.len(),
        });
        self.local.metrics.journal.exchanges.inc();

        // After a failure, allow more time: the call may have to reconnect, or the database may just be slow.
        let mut limit = self.journal.call_timeout();
        if self.outage.is_ongoing() {
            limit *= 2;
        }
        let database = self.journal.database.clone();
        Ok(Box::pin(async move {
            with_timeout(limit, database.exchange(exchange)).await
        }))
    }

    /// Returns the progress and the clocks that this member reports in its heartbeat.
    fn vitals(&self) -> Vitals {
        let checksums = &self.journal.integrity.checksums;
        let applied = checksums.newest().unwrap_or_default();
        Vitals {
            applied: applied.index,
            checksum: applied.checksum,
            lag_entries: self.index.saturating_sub(applied.index) + self.protocol.rows_behind(),
            clocks: Some(self.local.clock.report()),
        }
    }

    /// Handles an exchange that has failed.
    fn fail_exchange(&mut self, error: DatabaseError) -> Result<(), Violation> {
        self.protocol.fail(self.journal.started.elapsed())?;
        self.end_round(None);

        self.outage.failed(&error);
        self.local.metrics.journal.failing.set(1);
        self.local.metrics.journal.failed_exchanges.inc();
        self.journal
            .state
            .send_modify(|state| state.error = Some(error));
        self.publish_state();
        Ok(())
    }

    /// Handles the response to an exchange.
    fn finish_exchange(&mut self, response: Response) -> Result<(), Halt> {
        let metrics = &self.local.metrics.journal;
        if let Some(Appending { began, bytes }) = self.appending
            && response.has_appended
        {
            metrics.appended_rows.inc();
            metrics.appended_bytes.inc_by(bytes as u64);
            metrics.append_duration.observe(began.elapsed());
        }

        let tables = response.tables;
        let Ready {
            rows,
            read_position,
            has_listed,
        } = self
            .protocol
            .finish(self.journal.started.elapsed(), response)
            .map_err(JournalError::from)?;
        let has_recovered = !self.protocol.is_failing() && self.outage.end();
        metrics.failing.set(self.outage.is_ongoing().into());

        // The read position is the last row that linearizable reads must see. The protocol withholds it after
        // a failover.
        let had_read_position = self.has_read_position;
        self.has_read_position = read_position.is_some();
        if had_read_position && !self.has_read_position {
            info!(
                "the database was restarted or has failed over: waiting until the other members have checked it"
            );
        }
        if self.has_read_position {
            self.journal
                .state
                .send_if_modified(|state| std::mem::replace(&mut state.tables, tables) != tables);
        }
        self.end_round(read_position);

        // Publish the peers before the rows. Otherwise the leader could apply the arrival of a member that isn't among
        // its peers yet, and remove it as absent.
        if has_listed || has_recovered || self.protocol.needs_snapshot() {
            self.publish_state();
            self.compare_checksums();
        }
        // A deposed leader must know that before anything of the new term is applied.
        self.publish_status();

        self.is_busy = rows.iter().any(|row| row.entries.len() > 1);
        for row in rows {
            self.commit_row(row);
        }
        self.publish_progress()?;
        Ok(())
    }

    /// Gives the read position to the round of reads that has waited for this exchange. Without one, its reads wait for
    /// the next exchange.
    fn end_round(&mut self, read_position: Option<u64>) {
        let Some(ReadRound::Asked { number }) = self.round else {
            return;
        };

        if let Some(read_position) = read_position {
            self.round = Some(ReadRound::Answered {
                number,
                read_position,
            });
        } else {
            self.round = None;
            self.feed.reads.rounds.give_up();
        }
    }

    /// Passes the entries of a row to the applier, followed by one that records the cursor.
    fn commit_row(&mut self, row: stentor_journal::CommittedRow) {
        // The store writes the cursor in the same batch as the row, so after any crash it says which rows the local
        // store has.
        let cursor_entry = own_entry(Op::JournalCursor(record_of(row.cursor)));

        let term = row.cursor.term;
        let entries: Vec<_> = row
            .entries
            .into_iter()
            .chain([cursor_entry])
            .zip(self.index + 1..)
            .map(|(data, index)| CommittedEntry {
                position: LogPosition { term, index },
                context: Bytes::new(),
                payload: Payload::Entry(data),
            })
            .collect();

        self.index += entries.len() as u64;
        self.feed.send(ApplierCommand::Apply(entries));
    }

    /// Switches to the loaded snapshot, if there is one and it is still needed. No exchange may be in flight,
    /// since its response would continue from the old cursor.
    fn install_snapshot(&mut self) -> Result<(), Halt> {
        let Some(loaded) = self.loaded.take() else {
            return Ok(());
        };
        let LoadedSnapshot { store, content } = *loaded;

        let known = self.protocol.cursor().place.position;
        let end = content.cursor.place.position;
        if !self.protocol.needs_snapshot() || (end <= known && self.index > 0) {
            store.refuse();
            return Ok(());
        }

        // The snapshot covers more rows than this member has applied. If its keys differ or it has no more
        // entries, it can't include this member's rows: the journal has lost them.
        if content.contradicts || content.applied.index <= self.index {
            store.refuse();
            let label = self.protocol.label();
            return Err(JournalError::from(JournalFault::Lost { label, known, end }).into());
        }

        self.protocol.skip_to(content.cursor)?;
        self.index = content.applied.index;
        self.publish_state();
        self.publish_progress()?;
        self.feed
            .send(ApplierCommand::Install(store, content.applied));
        Ok(())
    }

    /// Serves the reads whose entries are applied, and pauses the protocol while the applier lags.
    fn follow_applier(&mut self) -> Result<(), Violation> {
        self.check_applied()?;
        let progress = &self.local.progress;
        let reads = &mut self.feed.reads;

        // Reads wait for an entry index, but their read position counts rows. Once all rows up to that
        // position were passed to the applier, `self.index` is the entry to wait for.
        if let Some(ReadRound::Answered {
            number,
            read_position,
        }) = self.round
            && read_position <= self.protocol.cursor().place.position
            && !self.protocol.needs_snapshot()
        {
            reads.rounds.confirm(number, self.index);
            self.round = None;
        }

        let applied = progress.applied();
        reads.serve(applied);

        let is_applier_lagging = self.index.saturating_sub(applied) >= MAX_UNAPPLIED
            || progress.waiting_bytes() >= MAX_UNAPPLIED_BYTES;
        self.protocol.set_paused(is_applier_lagging);

        // A paused driver wakes as soon as the applier advances, since that may have made room.
        let awaited = if is_applier_lagging {
            Some(applied + 1)
        } else {
            reads.rounds.awaited()
        };
        progress.set_awaited(awaited);
        Ok(())
    }

    /// Checks that the store has only entries of rows that were read. Once it has all of them, a restart must continue
    /// at the protocol's cursor, or it would skip or repeat rows.
    fn check_applied(&self) -> Result<(), Violation> {
        let view = self.local.view();
        let applied = view.applied().index;
        invariant!(
            applied <= self.index,
            "entry {applied} is applied, but the rows end at entry {}",
            self.index
        )?;

        if applied == self.index {
            let stored = cursor_of(view.journal_cursor());
            let cursor = self.protocol.cursor();
            invariant!(
                stored == cursor,
                "the store has {stored:?}, but has applied the rows up to {cursor:?}"
            )?;
        }
        Ok(())
    }

    fn publish_status(&self) {
        let leader = self.protocol.leader();
        let role = if leader == Some(self.local.id()) {
            Role::Leader
        } else {
            Role::Follower
        };

        let new_status = RaftStatus {
            term: self.protocol.cursor().term,
            leader,
            role,
        };
        self.feed
            .raft_status
            .send_if_modified(|status| std::mem::replace(status, new_status) != new_status);
    }

    fn publish_progress(&self) -> Result<(), Violation> {
        self.feed.publish_committed(self.index)?;

        let position = self.protocol.cursor().place.position;
        self.local.metrics.journal.position.set(position as i64);
        Ok(())
    }

    /// Tells the other tasks what the protocol knows. This happens a few times per election timeout.
    fn publish_state(&mut self) {
        self.feed.reads.rounds.retain(|read| !read.is_closed());

        let peers = self.protocol.peers();
        let snapshot = self.protocol.snapshot().cloned();
        let since_snapshot = self
            .protocol
            .cursor()
            .bytes
            .saturating_sub(snapshots::summary_of(snapshot.as_ref()).bytes);
        let disagreements = self.protocol.disagreements().to_vec();

        let metrics = &self.local.metrics.journal;
        metrics.bytes_since_snapshot.set(since_snapshot as i64);
        metrics.disagreements.set(disagreements.len() as i64);

        self.journal.state.send_modify(|state| {
            let error = if self.outage.is_ongoing() {
                state.error.take()
            } else {
                None
            };
            *state = ClusterState {
                peers,
                snapshot,
                needs_snapshot: self.protocol.needs_snapshot(),
                disagreements,
                error,
                tables: state.tables,
            };
        });
    }

    /// Compares the checksums in the heartbeats of the active peers with this member's.
    fn compare_checksums(&mut self) {
        let state = self.journal.state.borrow();
        self.awaited_checksums.retain(|id, _| state.is_active(*id));

        for (id, peer) in state.peers.iter().filter(|(_, peer)| peer.is_active) {
            let vitals = vitals_of(peer);
            let mark = ChecksumMark {
                index: vitals.applied,
                checksum: vitals.checksum,
            };
            let awaited = self.awaited_checksums.entry(*id).or_default();
            self.journal.integrity.checksums.compare(mark, awaited);
        }
    }
}
