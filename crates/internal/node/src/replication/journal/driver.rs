//! The task that owns the [`Protocol`], and makes its exchanges with the database.
//!
//! One exchange is in flight at a time. All proposals and reads that arrive meanwhile share the next one, so batches
//! grow with the load, and a single write waits for no timer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use prost::Message as _;
use stentor_journal::{
    Cursor, DatabaseError, Disagreement, Fault, Label, Options, Place, Protocol, Ready, Response,
};
use stentor_mvcc::LogPosition;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::peerpb::Vitals;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{JournalCursor, LogEntry, MemberChange, auth_change, log_entry::Op};
use stentor_raft::{Committed, Payload, RaftStatus, Role};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::attach::Origin;
use super::inspector::Inspector;
use super::outage::{Outage, with_timeout};
use super::{
    ClusterState, Command, Journal, LoadedSnapshot, cursor_of, disagreements, membership, messages,
    snapshots, vitals_of,
};
use crate::apply::{Work, halt_member};
use crate::environment::yield_to_ready_tasks;
use crate::error::{Halt, JournalError};
use crate::integrity::Mark;
use crate::local::{LocalState, Part};
use crate::node::Node;
use crate::propose::Proposal;
use crate::replication::{self, Feed, Parts, Replication};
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
    log_entry::encode(
        NOBODY,
        &LogEntry {
            by_member: true,
            op: Some(op),
            ..LogEntry::default()
        },
    )
}

/// Returns true if an entry changes nothing that a client relies on.
fn is_bookkeeping(entry: &Bytes) -> bool {
    let entry = log_entry::split(entry.clone()).and_then(|(_, body)| log_entry::decode(body));
    match entry.ok().and_then(|entry| entry.op) {
        Some(Op::Member(_) | Op::ClockJump(_)) => true,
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

/// Prepares replication through a journal.
pub(crate) fn join(parts: Parts, origin: Origin) -> Replication {
    let local = parts.local.clone();
    let stop = parts.stop.clone();
    let received = parts.received.clone();
    let settings = &local.settings;
    let index = local.progress.applied();
    let cursor = cursor_of(local.view().journal_cursor());
    let options = Options {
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
        integrity: parts.integrity.clone(),
        database: origin.database,
        started: Instant::now(),
        commands: command_queue,
        state: watch::Sender::default(),
        calls: messages::Calls::default(),
        outbox,
    });
    journal.update_lineage_status();
    parts
        .raft_status
        .send_modify(|status| status.term = cursor.term);
    let (handle, feed, mut applier) = replication::connect(parts, journal.clone());
    // Apply each row in one batch, so that the stored cursor matches the stored entries.
    applier.keeps_work_whole = true;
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
    };
    let tasks = Box::new(|node: Arc<Node>| {
        vec![
            (
                "membership",
                membership::run(node.clone(), journal.clone()).boxed(),
            ),
            (
                "messages",
                messages::run(node, journal.clone(), unsent).boxed(),
            ),
            (
                "snapshot-writer",
                snapshots::run_writer(journal.clone()).boxed(),
            ),
            (
                "snapshot-loader",
                snapshots::run_loader(journal, received).boxed(),
            ),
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
    commands: mpsc::Receiver<Command>,
    /// Index of the last entry that was passed to the applier.
    index: u64,
    /// Number of the current round of reads, and its read position once the exchange has ended.
    round: Option<(u64, Option<u64>)>,
    /// A snapshot that waits for the end of the exchange.
    loaded: Option<Box<LoadedSnapshot>>,
    /// Start time of the exchange and the size of its row, if it appends one.
    appending: Option<(Instant, usize)>,
    outage: Outage,
    /// True if the last batch had several proposals.
    is_busy: bool,
    /// True if the last response had a read position.
    has_read_position: bool,
    /// Checksums of peers that are ahead, by id. Each is compared once this member has applied that entry.
    awaited_checksums: BTreeMap<u64, Option<Mark>>,
}

type InFlight = BoxFuture<'static, Result<Response, DatabaseError>>;

/// Next event of the driver.
enum Input {
    Stop,
    Responded(Result<Response, DatabaseError>),
    Command(Command),
    Hint,
    /// `None` after the last proposal of a stopping member.
    Propose(Option<Proposal>),
    /// Time has passed, entries were applied, or a read has arrived.
    Wake,
}

impl Driver {
    /// Runs until the member has left, or until it can't continue.
    async fn run(mut self, stop: CancellationToken) {
        let ended = self.drive(&stop).await;
        self.journal.state.send_modify(|state| state.peers.clear());
        let mut may_leave = true;
        if let Err(mut halt) = ended {
            self.feed.publish_no_leader();
            if let Halt::Journal(JournalError::Lost(Fault::Lost { label, .. })) = halt
                && self.protocol.is_starting()
            {
                halt = Halt::Journal(self.report_disagreement(label, &stop).await);
            }
            // Stop serving before marking the loss, which may take many attempts.
            if let Halt::Journal(error) = &halt {
                self.local
                    .lineage_status
                    .send_modify(|status| status.is_refused = true);
                self.local
                    .metrics
                    .journal
                    .lost
                    .set(matches!(error, JournalError::Lost(_)).into());
            }
            if let Halt::Journal(JournalError::Lost(Fault::Lost { label, .. })) = &halt {
                // If marking fails, keep the heartbeat: it at least makes the other members wait for a while.
                may_leave = self.mark_lost(*label, &stop).await;
            }
            halt_member(
                &self.local,
                &self.journal.integrity,
                &self.feed.pending,
                Part::Log,
                &halt,
            );
        }
        if may_leave && !self.outage.is_ongoing() {
            // If this fails, the leader removes the heartbeat.
            let _ = with_timeout(
                self.local.settings.election_timeout,
                self.journal.database.forget(self.local.id()),
            )
            .await;
        }
    }

    /// Reports a cache that `attach` couldn't check, because its next row was trimmed. Waits for the database, as any
    /// start does. Returns the error with which this member ends.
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
        let own = Disagreement::new(
            &settings.name,
            self.protocol.label(),
            self.protocol.cursor(),
        );
        let database = &*self.journal.database;
        let mut inspector = Inspector::new(database, environment, self.journal.call_timeout());

        loop {
            let report = disagreements::report(&mut inspector, label, &own, election_timeout);
            match stop.run_until_cancelled(report).await {
                None | Some(Ok(())) => return JournalError::Disagrees(own),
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
        for _ in 0..MARK_LOST_ATTEMPTS {
            match with_timeout(limit, database.mark_lost(label.to_bytes())).await {
                Ok(()) => return true,
                Err(error) => {
                    warn!(%error, "can't tell the other members that the database has lost writes")
                }
            }
            if stop
                .run_until_cancelled(sleep(self.local.settings.election_timeout / 4))
                .await
                .is_none()
            {
                break;
            }
        }
        false
    }

    async fn drive(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        let mut damaged = pin!(self.journal.integrity.damaged());
        let mut hints = self.journal.database.hints();
        let mut in_flight: Option<InFlight> = None;
        let mut leave_deadline = None::<Duration>;
        let mut is_drained = false;
        loop {
            let now = self.journal.started.elapsed();
            if self.protocol.tick(now) {
                self.publish_state();
            }
            self.publish_status();
            self.follow_applier();
            // A stopping member that has no contact with the database doesn't wait for it.
            if leave_deadline
                .is_some_and(|at| now >= at || self.protocol.contact_deadline().is_none())
            {
                return Ok(());
            }
            let mut due_at = None;
            if in_flight.is_none() {
                self.gather();
                self.install().map_err(JournalError::from)?;
                if is_drained && self.protocol.is_idle() {
                    return Ok(());
                }
                match self.protocol.due_at(self.feed.reads.rounds.is_due()) {
                    at if at <= now => in_flight = Some(self.begin()),
                    at => due_at = Some(at),
                }
            }
            let wake_at = [due_at, self.protocol.contact_deadline(), leave_deadline]
                .into_iter()
                .flatten()
                .min();
            let is_free = in_flight.is_none();
            let takes_proposals = is_free && !is_drained && self.protocol.takes_entries();
            let input = tokio::select! {
                biased;
                damage = &mut damaged => return Err(Halt::Damaged(damage)),
                () = self.feed.work.closed() => return self.local.health.failure().map_or(Ok(()), Err),
                () = stop.cancelled(), if leave_deadline.is_none() => Input::Stop,
                Some(response) = OptionFuture::from(in_flight.as_mut()) => Input::Responded(response),
                () = self.local.progress.reached() => Input::Wake,
                Some(command) = self.commands.recv() => Input::Command(command),
                Ok(()) = hints.changed() => Input::Hint,
                proposal = self.feed.proposals.recv(), if takes_proposals => Input::Propose(proposal),
                Some(read) = self.feed.reads.queue.recv(), if is_free => {
                    self.feed.reads.rounds.add(read);
                    Input::Wake
                }
                () = until_instant(wake_at.map(|at| self.journal.started + at)) => Input::Wake,
            };
            match input {
                Input::Stop => {
                    // Accepted proposals are still appended, but no new ones are accepted.
                    self.feed.proposals.close();
                    self.protocol.decline_leadership();
                    leave_deadline = Some(
                        self.journal.started.elapsed()
                            + LEAVE_TIMEOUTS * self.local.settings.election_timeout,
                    );
                }
                Input::Responded(response) => {
                    in_flight = None;
                    match response {
                        Ok(response) => self.finish(response).map_err(JournalError::from)?,
                        Err(error) => self.fail(error),
                    }
                }
                Input::Command(Command::TransferLeadership(to)) => {
                    self.protocol.transfer_leadership(to)
                }
                Input::Command(Command::DeclineLeadership) => self.protocol.decline_leadership(),
                Input::Command(Command::Install(loaded)) => self.loaded = Some(loaded),
                Input::Hint => self.protocol.hint(*hints.borrow_and_update()),
                Input::Propose(Some(proposal)) => {
                    self.protocol.propose(proposal.data);
                    if self.is_busy {
                        // Let the proposals of ready tasks join the batch.
                        yield_to_ready_tasks().await;
                    }
                }
                Input::Propose(None) => {
                    // The departure follows the last proposal, so the member is listed for as long as it writes.
                    is_drained = true;
                    let change = Some(Change::Depart(self.local.id()));
                    self.protocol.propose(own_entry(Op::Member(MemberChange {
                        change,
                        ..MemberChange::default()
                    })));
                    self.protocol.leave();
                }
                Input::Wake => {}
            }
        }
    }

    /// Takes everything that can share the next exchange.
    fn gather(&mut self) {
        self.feed.reads.gather();
        // Skip proposals whose caller has given up, since they must not overwrite newer writes.
        let pending = &self.feed.pending;
        self.protocol.retain(&|entry| {
            log_entry::split(entry.clone()).is_ok_and(|(id, _)| id == NOBODY || pending.has(id))
        });
        while self.protocol.takes_entries()
            && let Ok(proposal) = self.feed.proposals.try_recv()
        {
            if pending.has(proposal.id) {
                self.protocol.propose(proposal.data);
            }
        }
    }

    fn begin(&mut self) -> InFlight {
        // A round of reads begins only with a new exchange. One that is already in flight may have read the head before
        // a write that was acknowledged before these reads arrived.
        if let Some(number) = self.feed.reads.rounds.next() {
            self.round = Some((number, None));
        }
        let Mark {
            index: applied,
            checksum,
        } = self
            .journal
            .integrity
            .checksums
            .newest()
            .unwrap_or_default();
        let lag_entries = self.index.saturating_sub(applied) + self.protocol.rows_behind();
        let vitals = Vitals {
            applied,
            checksum,
            lag_entries,
            clocks: Some(self.local.clock.report()),
        };
        let exchange = self.protocol.begin(
            self.journal.started.elapsed(),
            vitals.encode_to_vec().into(),
        );
        self.appending = exchange
            .append
            .as_ref()
            .map(|append| (Instant::now(), append.batch.data.len()));
        self.local.metrics.journal.exchanges.inc();
        // After a failure, allow more time: the call may have to reconnect, or the database may just be slow.
        let limit = self.journal.call_timeout() * if self.outage.is_ongoing() { 2 } else { 1 };
        let database = self.journal.database.clone();
        Box::pin(async move { with_timeout(limit, database.exchange(exchange)).await })
    }

    fn fail(&mut self, error: DatabaseError) {
        self.protocol.fail(self.journal.started.elapsed());
        self.end_round(None);
        self.outage.failed(&error);
        self.local.metrics.journal.failing.set(1);
        self.local.metrics.journal.failed_exchanges.inc();
        self.journal
            .state
            .send_modify(|state| state.error = Some(error));
        self.publish_state();
    }

    fn finish(&mut self, response: Response) -> Result<(), Fault> {
        let metrics = &self.local.metrics.journal;
        if let Some((began, bytes)) = self.appending.filter(|_| response.has_appended) {
            metrics.appended_rows.inc();
            metrics.appended_bytes.inc_by(bytes as u64);
            metrics.append_duration.observe(began.elapsed());
        }
        let Ready {
            rows,
            read_position,
            has_listed,
        } = self
            .protocol
            .finish(self.journal.started.elapsed(), response)?;
        let has_recovered = !self.protocol.is_failing() && self.outage.end();
        metrics.failing.set(self.outage.is_ongoing().into());
        if std::mem::replace(&mut self.has_read_position, read_position.is_some())
            && read_position.is_none()
        {
            info!(
                "the database was restarted or has failed over: waiting until the other members have checked it"
            );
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
            self.commit(row);
        }
        self.publish_progress();
        Ok(())
    }

    /// Gives the read position to the round of reads that has waited for this exchange. Without one, its reads wait for
    /// the next exchange.
    fn end_round(&mut self, read_position: Option<u64>) {
        let Some((number, None)) = self.round else {
            return;
        };
        self.round = read_position.map(|read_position| (number, Some(read_position)));
        if read_position.is_none() {
            self.feed.reads.rounds.give_up();
        }
    }

    /// Passes the entries of a row to the applier, followed by one that records the cursor.
    fn commit(&mut self, row: stentor_journal::Committed) {
        let Cursor {
            place: Place { position, checksum },
            observable,
            term,
            leader,
            bytes,
        } = row.cursor;
        let Place {
            position: observable_position,
            checksum: observable_checksum,
        } = observable;
        let cursor = JournalCursor {
            position,
            checksum,
            term,
            leader,
            bytes,
            observable_position,
            observable_checksum,
        };
        // The store writes the cursor in the same batch as the row, so after any crash it says which rows the cache
        // has.
        let end = own_entry(Op::JournalCursor(cursor));
        let committed = |(data, index)| Committed {
            position: LogPosition { term, index },
            context: Bytes::new(),
            payload: Payload::Entry(data),
        };
        let entries: Vec<_> = row
            .entries
            .into_iter()
            .chain([end])
            .zip(self.index + 1..)
            .map(committed)
            .collect();
        self.index += entries.len() as u64;
        self.feed.send(Work::Apply(entries));
    }

    /// Continues after the loaded snapshot, if there is one. No exchange may be in flight.
    fn install(&mut self) -> Result<(), Fault> {
        let Some(loaded) = self.loaded.take() else {
            return Ok(());
        };
        let LoadedSnapshot {
            store,
            cursor,
            applied,
            contradicts,
        } = *loaded;
        let known = self.protocol.cursor().place.position;
        let end = cursor.place.position;
        if !self.protocol.needs_snapshot() || (end <= known && self.index > 0) {
            store.refuse();
            return Ok(());
        }
        // A snapshot with more rows but no more entries than this member has can't contain this member's rows.
        if contradicts || applied.index <= self.index {
            store.refuse();
            return Err(Fault::Lost {
                label: self.protocol.label(),
                known,
                end,
            });
        }
        // The response to an exchange in flight would continue the old cursor, which is why there must be none.
        self.protocol.skip_to(cursor);
        self.index = applied.index;
        self.publish_state();
        self.publish_progress();
        self.feed.send(Work::Install(store, applied));
        Ok(())
    }

    /// Serves the reads whose entries are applied, and pauses the protocol while the applier lags.
    fn follow_applier(&mut self) {
        let progress = &self.local.progress;
        let reads = &mut self.feed.reads;
        // The read position counts rows, and a response may end before it. `index` covers it only once all rows up to
        // it were passed to the applier.
        if let Some((number, Some(read_position))) = self.round
            && read_position <= self.protocol.cursor().place.position
            && !self.protocol.needs_snapshot()
        {
            reads.rounds.confirm(number, self.index);
            self.round = None;
        }
        let applied = progress.applied();
        reads.serve(applied);
        let lags = self.index.saturating_sub(applied) >= MAX_UNAPPLIED
            || progress.waiting_bytes() >= MAX_UNAPPLIED_BYTES;
        self.protocol.set_paused(lags);
        progress.set_awaited(lags.then_some(applied + 1).or(reads.rounds.awaited()));
    }

    fn publish_status(&self) {
        let leader = self.protocol.leader();
        let role = if leader == Some(self.local.id()) {
            Role::Leader
        } else {
            Role::Follower
        };
        let now = RaftStatus {
            term: self.protocol.cursor().term,
            leader,
            role,
        };
        self.feed
            .raft_status
            .send_if_modified(|status| std::mem::replace(status, now) != now);
    }

    fn publish_progress(&self) {
        self.feed.publish_committed(self.index);
        self.local
            .metrics
            .journal
            .position
            .set(self.protocol.cursor().place.position as i64);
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
            let error = state.error.take().filter(|_| self.outage.is_ongoing());
            *state = ClusterState {
                peers,
                snapshot,
                needs_snapshot: self.protocol.needs_snapshot(),
                disagreements,
                error,
            };
        });
    }

    fn compare_checksums(&mut self) {
        let state = self.journal.state.borrow();
        self.awaited_checksums.retain(|id, _| state.is_active(*id));
        for (id, peer) in state.peers.iter().filter(|(_, peer)| peer.is_active) {
            let Vitals {
                applied: index,
                checksum,
                ..
            } = vitals_of(peer);
            self.journal.integrity.checksums.compare(
                Mark { index, checksum },
                self.awaited_checksums.entry(*id).or_default(),
            );
        }
    }
}
