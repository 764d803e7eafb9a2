//! The task that owns the [`Protocol`], and makes its exchanges with the database.
//!
//! One exchange is under way at a time. All proposals and reads that arrive meanwhile share the next one, so
//! batches grow with the load, and a single write waits for no timer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use prost::Message as _;
use stentor_journal::{Cursor, DatabaseError, Fault, Label, News, Options, Place, Protocol, Reply};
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
use super::error::{Outage, within};
use super::{Command, Journal, JournalError, Loaded, Outlook, attendance, cursor_of, letters, snapshots, vitals_of};
use crate::blocking::yield_to_ready_tasks;
use crate::node::{Local, Node};
use crate::proposals::{Halt, Part, Proposal};
use crate::replication::applier::Work;
use crate::replication::{self, Feed, Mark, Parts, Replication};
use crate::wait::until_instant;

/// Maximum number of bytes of entries that wait for the applier. Beyond it, no rows are read or appended.
const MAX_UNAPPLIED_BYTES: usize = 32 << 20;

/// Like [`MAX_UNAPPLIED_BYTES`], in entries.
const MAX_UNAPPLIED: u64 = 65_536;

/// Maximum number of commands that wait for the driver. Beyond it, the senders wait.
const MAX_COMMANDS: usize = 16;

/// Election timeouts for which a stopping member tries to append what it has accepted.
const LEAVING_TIMEOUT: u32 = 2;

/// Number of attempts to mark a loss. If all fail, this member's next start repeats them.
const MARKING_ATTEMPTS: u32 = 10;

/// The proposer of entries that no caller waits for.
const NOBODY: ProposalId = ProposalId { member_id: 0, number: 0 };

/// Encodes an entry that no caller waits for.
pub(super) fn own_entry(op: Op) -> Bytes {
    log_entry::encode(NOBODY, &LogEntry { by_member: true, op: Some(op), ..LogEntry::default() })
}

/// Returns true if an entry changes nothing that a client relies on.
fn is_bookkeeping(entry: &Bytes) -> bool {
    let entry = log_entry::split(entry.clone()).and_then(|(_, body)| log_entry::decode(body));
    match entry.ok().and_then(|entry| entry.op) {
        Some(Op::Member(_) | Op::ClockJump(_)) => true,
        // A client whose token is unknown logs in again, as after any restart.
        Some(Op::Auth(auth)) => matches!(auth.change, Some(auth_change::Change::Login(_))),
        // Without a checkpoint, a lease only lasts longer. But 0 resets a checkpoint, and is part of a renewal.
        Some(Op::LeaseCheckpoint(request)) => request.checkpoints.iter().all(|lease| lease.remaining_ttl != 0),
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
        heartbeat: settings.heartbeat_interval,
        is_bookkeeping,
    };
    let mut protocol = Protocol::new(options, origin.label, cursor);
    if index == 0 && origin.has_snapshot {
        protocol.await_snapshot();
    }
    let (command_queue, commands) = mpsc::channel(MAX_COMMANDS);
    let (outbox, unsent) = mpsc::channel(letters::MAX_REQUESTS);
    let journal = Arc::new(Journal {
        local: local.clone(),
        database: origin.database,
        started: Instant::now(),
        commands: command_queue,
        outlook: watch::Sender::default(),
        calls: letters::Calls::default(),
        outbox,
    });
    journal.update_standing();
    parts.raft_status.send_modify(|status| status.term = cursor.term);
    let (handle, feed, mut applier) = replication::connect(parts, journal.clone());
    // The cursor in the store must describe all of its entries.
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
        has_horizon: false,
        awaited_checksums: BTreeMap::new(),
    };
    let tasks = Box::new(|node: Arc<Node>| {
        vec![
            ("attendance", attendance::run(node.clone(), journal.clone()).boxed()),
            ("letters", letters::run(node, journal.clone(), unsent).boxed()),
            ("snapshot-writer", snapshots::run_writer(journal.clone()).boxed()),
            ("snapshot-loader", snapshots::run_loader(journal, received).boxed()),
        ]
    });
    Replication { handle, peers: None, driver: driver.run(stop).boxed(), applier, tasks }
}

/// The task that owns the protocol.
struct Driver {
    local: Arc<Local>,
    journal: Arc<Journal>,
    protocol: Protocol,
    feed: Feed,
    commands: mpsc::Receiver<Command>,
    /// Index of the last entry that was passed to the applier.
    index: u64,
    /// Number of the current round of reads, and its horizon once the exchange has ended.
    round: Option<(u64, Option<u64>)>,
    /// A snapshot that waits for the end of the exchange.
    loaded: Option<Box<Loaded>>,
    /// Beginning of the exchange and the size of its row, if it has one.
    appending: Option<(Instant, usize)>,
    outage: Outage,
    /// True if the last batch had several proposals.
    is_busy: bool,
    /// True if the last reply had a horizon.
    has_horizon: bool,
    /// Checksums of members that are ahead, by id.
    awaited_checksums: BTreeMap<u64, Option<Mark>>,
}

type Exchanging = BoxFuture<'static, Result<Reply, DatabaseError>>;

/// Next event of the driver.
enum Input {
    Stop,
    Replied(Result<Reply, DatabaseError>),
    Command(Command),
    Hint,
    /// `None` after the last proposal of a stopping member.
    Propose(Option<Proposal>),
    /// Time has passed, entries were applied, or a read has arrived.
    Other,
}

impl Driver {
    /// Runs until the member has left, or until it can't continue.
    async fn run(mut self, stop: CancellationToken) {
        let ended = self.drive(&stop).await;
        self.journal.outlook.send_modify(|outlook| outlook.others.clear());
        let mut may_leave = true;
        if let Err(halt) = ended {
            self.feed.publish_no_leader();
            // Stop serving before marking the loss, which may take many attempts.
            if let Halt::Journal(error) = &halt {
                self.local.standing.send_modify(|standing| standing.is_refused = true);
                self.local.metrics.journal.lost.set(matches!(error, JournalError::Lost(_)).into());
            }
            if let Halt::Journal(JournalError::Lost(Fault::Lost { label, .. })) = &halt {
                // Without the mark, the presence at least makes the others wait for a while.
                may_leave = self.mark_lost(*label, &stop).await;
            }
            replication::fail(&self.local, &self.feed.pending, Part::Log, &halt);
        }
        if may_leave && !self.outage.lasts() {
            // If this fails, the leader removes the presence.
            let _ = within(self.local.settings.election_timeout, self.journal.database.forget(self.local.id())).await;
        }
    }

    /// Tells all members that the journal has lost rows. Returns whether that has worked.
    async fn mark_lost(&mut self, label: Label, stop: &CancellationToken) -> bool {
        let database = &*self.journal.database;
        let limit = self.journal.call_time();
        for _ in 0..MARKING_ATTEMPTS {
            match within(limit, database.mark_lost(label.to_bytes())).await {
                Ok(()) => return true,
                Err(error) => warn!(%error, "can't tell the other members that the database has lost writes"),
            }
            if stop.run_until_cancelled(sleep(self.local.settings.election_timeout / 4)).await.is_none() {
                break;
            }
        }
        false
    }

    async fn drive(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        let mut damaged = pin!(self.local.integrity.damaged());
        let mut hints = self.journal.database.hints();
        let mut exchanging: Option<Exchanging> = None;
        let mut leave_by = None::<Duration>;
        let mut is_drained = false;
        loop {
            let now = self.journal.started.elapsed();
            if self.protocol.tick(now) {
                self.publish_outlook();
            }
            self.publish_status();
            self.follow_applier();
            // A member that is out of touch with the database doesn't wait for it to leave.
            if leave_by.is_some_and(|at| now >= at || self.protocol.lapses_at().is_none()) {
                return Ok(());
            }
            let mut due_at = None;
            if exchanging.is_none() {
                self.gather();
                self.install().map_err(JournalError::from)?;
                if is_drained && self.protocol.is_idle() {
                    return Ok(());
                }
                match self.protocol.due_at(self.feed.reads.rounds.is_due()) {
                    at if at <= now => exchanging = Some(self.begin()),
                    at => due_at = Some(at),
                }
            }
            let wake_at = [due_at, self.protocol.lapses_at(), leave_by].into_iter().flatten().min();
            let is_free = exchanging.is_none();
            let takes_proposals = is_free && !is_drained && self.protocol.takes_entries();
            let input = tokio::select! {
                biased;
                damage = &mut damaged => return Err(Halt::Damaged(damage)),
                () = self.feed.work.closed() => return self.local.health.failure().map_or(Ok(()), Err),
                () = stop.cancelled(), if leave_by.is_none() => Input::Stop,
                Some(reply) = OptionFuture::from(exchanging.as_mut()) => Input::Replied(reply),
                () = self.local.progress.reached() => Input::Other,
                Some(command) = self.commands.recv() => Input::Command(command),
                Ok(()) = hints.changed() => Input::Hint,
                proposal = self.feed.proposals.recv(), if takes_proposals => Input::Propose(proposal),
                Some(read) = self.feed.reads.queue.recv(), if is_free => {
                    self.feed.reads.rounds.add(read);
                    Input::Other
                }
                () = until_instant(wake_at.map(|at| self.journal.started + at)) => Input::Other,
            };
            match input {
                Input::Stop => {
                    // Accepted proposals are still appended, but no new ones are accepted.
                    self.feed.proposals.close();
                    self.protocol.decline_leadership();
                    leave_by =
                        Some(self.journal.started.elapsed() + LEAVING_TIMEOUT * self.local.settings.election_timeout);
                }
                Input::Replied(reply) => {
                    exchanging = None;
                    match reply {
                        Ok(reply) => self.finish(reply).map_err(JournalError::from)?,
                        Err(error) => self.fail(error),
                    }
                }
                Input::Command(command) => self.obey(command),
                Input::Hint => self.protocol.hint(*hints.borrow_and_update()),
                Input::Propose(Some(proposal)) => {
                    self.protocol.propose(proposal.data);
                    if self.is_busy {
                        // Lets the proposals of ready tasks join the batch.
                        yield_to_ready_tasks().await;
                    }
                }
                Input::Propose(None) => {
                    // The departure follows the last proposal, so the member is listed for as long as it writes.
                    is_drained = true;
                    let change = Some(Change::Depart(self.local.id()));
                    self.protocol.propose(own_entry(Op::Member(MemberChange { change, ..MemberChange::default() })));
                    self.protocol.leave();
                }
                Input::Other => {}
            }
        }
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::TransferLeadership(to) => self.protocol.transfer_leadership(to),
            Command::DeclineLeadership => self.protocol.decline_leadership(),
            Command::Install(loaded) => self.loaded = Some(loaded),
        }
    }

    /// Takes everything that can share the next exchange.
    fn gather(&mut self) {
        self.feed.reads.gather();
        // Proposals without a waiting caller are skipped, since they must not be applied over newer writes.
        let pending = &self.feed.pending;
        self.protocol
            .retain(&|entry| log_entry::split(entry.clone()).is_ok_and(|(id, _)| id == NOBODY || pending.has(id)));
        while self.protocol.takes_entries()
            && let Ok(proposal) = self.feed.proposals.try_recv()
        {
            if pending.has(proposal.id) {
                self.protocol.propose(proposal.data);
            }
        }
    }

    fn begin(&mut self) -> Exchanging {
        // A round begins only with an exchange. One that is under way may have read the head before a write that was
        // acknowledged before these reads arrived.
        if let Some(number) = self.feed.reads.rounds.next() {
            self.round = Some((number, None));
        }
        let Mark { index: applied, checksum } = self.local.checksums.newest().unwrap_or_default();
        let lag_entries = self.index.saturating_sub(applied) + self.protocol.rows_behind();
        let vitals = Vitals { applied, checksum, lag_entries, clocks: Some(self.local.clock.report()) };
        let exchange = self.protocol.begin(self.journal.started.elapsed(), vitals.encode_to_vec().into());
        self.appending = exchange.append.as_ref().map(|append| (Instant::now(), append.batch.data.len()));
        self.local.metrics.journal.exchanges.inc();
        // After a failure, the call may have to connect, and a slow database must get its chance.
        let limit = self.journal.call_time() * if self.outage.lasts() { 2 } else { 1 };
        let database = self.journal.database.clone();
        Box::pin(async move { within(limit, database.exchange(exchange)).await })
    }

    fn fail(&mut self, error: DatabaseError) {
        self.protocol.fail(self.journal.started.elapsed());
        self.end_round(None);
        self.outage.failed(&error);
        self.local.metrics.journal.failing.set(1);
        self.local.metrics.journal.failed_exchanges.inc();
        self.journal.outlook.send_modify(|outlook| outlook.error = Some(error));
        self.publish_outlook();
    }

    fn finish(&mut self, reply: Reply) -> Result<(), Fault> {
        let metrics = &self.local.metrics.journal;
        if let Some((began, bytes)) = self.appending.filter(|_| reply.has_appended) {
            metrics.appended_rows.inc();
            metrics.appended_bytes.inc_by(bytes as u64);
            metrics.append_duration.observe(began.elapsed());
        }
        let News { rows, horizon, has_listed } = self.protocol.finish(self.journal.started.elapsed(), reply)?;
        let has_recovered = !self.protocol.is_failing() && self.outage.end();
        metrics.failing.set(self.outage.lasts().into());
        if std::mem::replace(&mut self.has_horizon, horizon.is_some()) && horizon.is_none() {
            info!("the database was restarted or has failed over: waiting until the other members have checked it");
        }
        self.end_round(horizon);
        // The outlook precedes the rows. Otherwise the leader could apply the arrival of a member that its outlook
        // lacks, and remove it as absent.
        if has_listed || has_recovered || self.protocol.needs_snapshot() {
            self.publish_outlook();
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

    /// Gives the round of reads that has waited for this exchange its horizon, or lets it wait for the next one.
    fn end_round(&mut self, horizon: Option<u64>) {
        let Some((number, None)) = self.round else { return };
        self.round = horizon.map(|horizon| (number, Some(horizon)));
        if horizon.is_none() {
            self.feed.reads.rounds.give_up();
        }
    }

    /// Passes the entries of a row to the applier, followed by one that records the cursor.
    fn commit(&mut self, row: stentor_journal::Committed) {
        let Cursor { place: Place { position, checksum }, observable, term, leader, bytes } = row.cursor;
        let Place { position: observable_position, checksum: observable_checksum } = observable;
        let cursor =
            JournalCursor { position, checksum, term, leader, bytes, observable_position, observable_checksum };
        // The store writes the cursor in the same batch as the row, so after any crash it says which rows the cache
        // has.
        let end = own_entry(Op::JournalCursor(cursor));
        let committed = |(data, index)| Committed {
            position: LogPosition { term, index },
            context: Bytes::new(),
            payload: Payload::Entry(data),
        };
        let entries: Vec<_> = row.entries.into_iter().chain([end]).zip(self.index + 1..).map(committed).collect();
        self.index += entries.len() as u64;
        self.feed.send(Work::Apply(entries));
    }

    /// Continues after the loaded snapshot, if there is one. No exchange may be under way.
    fn install(&mut self) -> Result<(), Fault> {
        let Some(loaded) = self.loaded.take() else { return Ok(()) };
        let Loaded { store, cursor, applied, contradicts } = *loaded;
        let known = self.protocol.cursor().place.position;
        let end = cursor.place.position;
        if !self.protocol.needs_snapshot() || (end <= known && self.index > 0) {
            store.refuse();
            return Ok(());
        }
        // More rows with fewer entries can't begin with those of this member.
        if contradicts || applied.index <= self.index {
            store.refuse();
            return Err(Fault::Lost { label: self.protocol.label(), known, end });
        }
        // The reply to an exchange under way would continue the old cursor, which is why there must be none.
        self.protocol.skip_to(cursor);
        self.index = applied.index;
        self.publish_outlook();
        self.publish_progress();
        self.feed.send(Work::Install(store, applied));
        Ok(())
    }

    /// Serves the reads whose entries are applied, and pauses the protocol while the applier lags.
    fn follow_applier(&mut self) {
        let progress = &self.local.progress;
        let reads = &mut self.feed.reads;
        // The horizon is the position of a row, and a reply may end before it. Only once all rows up to it are passed
        // on does `index` cover them.
        if let Some((number, Some(horizon))) = self.round
            && horizon <= self.protocol.cursor().place.position
            && !self.protocol.needs_snapshot()
        {
            reads.rounds.answered(number, self.index);
            self.round = None;
        }
        let applied = progress.applied();
        reads.serve(applied);
        let lags =
            self.index.saturating_sub(applied) >= MAX_UNAPPLIED || progress.waiting_bytes() >= MAX_UNAPPLIED_BYTES;
        self.protocol.set_paused(lags);
        progress.set_awaited(lags.then_some(applied + 1).or(reads.rounds.awaited()));
    }

    fn publish_status(&self) {
        let leader = self.protocol.leader();
        let role = if leader == Some(self.local.id()) { Role::Leader } else { Role::Follower };
        let now = RaftStatus { term: self.protocol.cursor().term, leader, role };
        self.feed.raft_status.send_if_modified(|status| std::mem::replace(status, now) != now);
    }

    fn publish_progress(&self) {
        self.local.progress.set_committed(self.index);
        self.local.metrics.server.proposals_committed.set(self.index as i64);
        self.local.metrics.journal.position.set(self.protocol.cursor().place.position as i64);
    }

    /// Tells the other tasks what the protocol knows. This happens a few times per election timeout.
    fn publish_outlook(&mut self) {
        self.feed.reads.rounds.retain(|read| !read.is_closed());
        let others = self.protocol.others();
        let snapshot = self.protocol.snapshot().cloned();
        let since_snapshot =
            self.protocol.cursor().bytes.saturating_sub(snapshots::summary_of(snapshot.as_ref()).bytes);
        self.local.metrics.journal.bytes_since_snapshot.set(since_snapshot as i64);
        self.journal.outlook.send_modify(|outlook| {
            let error = outlook.error.take().filter(|_| self.outage.lasts());
            *outlook = Outlook { others, snapshot, needs_snapshot: self.protocol.needs_snapshot(), error };
        });
    }

    fn compare_checksums(&mut self) {
        let outlook = self.journal.outlook.borrow();
        self.awaited_checksums.retain(|id, _| outlook.is_active(*id));
        for (id, other) in outlook.others.iter().filter(|(_, other)| other.is_active) {
            let Vitals { applied: index, checksum, .. } = vitals_of(other);
            self.local.checksums.compare(Mark { index, checksum }, self.awaited_checksums.entry(*id).or_default());
        }
    }
}
