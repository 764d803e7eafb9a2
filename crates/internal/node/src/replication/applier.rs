//! Applies committed entries in order and answers their proposers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use stentor_invariants::bug;
use stentor_mvcc::LogPosition;
use stentor_proto::Revision;
use stentor_proto::log_entry::{self, LogEntryError, ProposalId};
use stentor_proto::storagepb::{AuthChange, LogEntry, auth_change, log_entry::Op};
use stentor_raft::{Change, Committed, Payload};
use stentor_state::{Answer, Outcome, Store};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::auth::Tokens;
use crate::blocking::{BlockingMonitor, yield_to_ready_tasks};
use crate::failpoints;
use crate::lessor::Lessor;
use crate::metrics::{Metrics, RequestKind};
use crate::peers::{Peers, ReceivedStore};
use crate::proposals::{Halt, Part, Pending, Retry, Waiting, WriteHealth};
use crate::storage::Received;

/// Bytes of entries after which a group is closed, so that a burst of large writes doesn't hold up small
/// ones.
const MAX_GROUP_BYTES: usize = 1 << 20;

/// Wakes a task when a given entry is applied. Costs one comparison for each group of entries.
#[derive(Debug)]
struct Milestone {
    index: AtomicU64,
    reached: Notify,
}

impl Default for Milestone {
    fn default() -> Milestone {
        Milestone { index: AtomicU64::new(u64::MAX), reached: Notify::new() }
    }
}

impl Milestone {
    fn applied(&self, index: u64) {
        if self.index.load(Ordering::SeqCst) <= index {
            self.reached.notify_one();
        }
    }
}

/// Progress of the applier. Waking a task is expensive for a lone write, so it happens only for entries that a task
/// waits for.
#[derive(Debug)]
pub(crate) struct Progress {
    applied: AtomicU64,
    /// Index of the last log entry that this member knows to be committed.
    committed: AtomicU64,
    /// Index of the last deleted log entry, after which the log starts.
    log_start: AtomicU64,
    /// Size in bytes of the committed entries that wait for the applier.
    waiting_bytes: AtomicUsize,
    /// Entry that the driver waits for.
    awaited: Milestone,
    /// Entry after which the store is flushed.
    flush: Milestone,
}

impl Progress {
    pub(super) fn new(applied: u64) -> Progress {
        Progress {
            applied: AtomicU64::new(applied),
            committed: AtomicU64::new(applied),
            log_start: AtomicU64::new(0),
            waiting_bytes: AtomicUsize::new(0),
            awaited: Milestone::default(),
            flush: Milestone::default(),
        }
    }

    /// Returns the index of the last log entry that this member knows to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    pub(super) fn set_committed(&self, index: u64) {
        self.committed.store(index, Ordering::Relaxed);
    }

    /// Returns the index of the last deleted log entry, after which the log starts.
    pub(crate) fn log_start(&self) -> u64 {
        self.log_start.load(Ordering::Relaxed)
    }

    pub(super) fn set_log_start(&self, index: u64) {
        self.log_start.store(index, Ordering::Relaxed);
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn add_waiting(&self, bytes: usize) {
        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::SeqCst)
    }

    /// Sets the entry that [`Progress::reached`] waits for; `None` for no entry.
    pub(super) fn set_awaited(&self, index: Option<u64>) {
        self.await_entry(&self.awaited, index.unwrap_or(u64::MAX));
    }

    fn await_entry(&self, milestone: &Milestone, index: u64) {
        milestone.index.store(index, Ordering::SeqCst);
        // The entry may have been applied just before.
        milestone.applied(self.applied());
    }

    /// Waits until the entry set by [`Progress::set_awaited`] is applied. Cancel safe.
    pub(super) async fn reached(&self) {
        self.awaited.reached.notified().await;
    }

    /// Waits until the entry at `index` is applied. Only one task may wait at a time. Cancel safe.
    pub(crate) async fn flush_due(&self, index: u64) {
        self.await_entry(&self.flush, index);
        while self.applied() < index {
            self.flush.reached.notified().await;
        }
        self.flush.index.store(u64::MAX, Ordering::SeqCst);
    }

    fn set(&self, index: u64) {
        self.applied.store(index, Ordering::SeqCst);
        self.awaited.applied(index);
        self.flush.applied(index);
    }
}

/// Commands for the applier, executed in order.
pub(super) enum Work {
    /// Applies committed entries.
    Apply(Vec<Committed>),
    /// Replaces the current store by a received one, to which the log was reset.
    Install(ReceivedStore, LogPosition),
}

/// Returns the memory used by the entries, without overhead.
pub(super) fn bytes_of(entries: &[Committed]) -> usize {
    entries.iter().map(|entry| entry.payload.len()).sum()
}

/// Applies committed entries.
pub(crate) struct Applier {
    pub(super) work: mpsc::UnboundedReceiver<Work>,
    /// Membership changes that were applied, each with the index of its entry.
    pub(super) changed: mpsc::UnboundedSender<(u64, Change)>,
    pub(super) store: Arc<Store>,
    pub(super) received: Arc<dyn Received>,
    /// Updated when the membership in the store changes.
    pub(super) peers: Arc<Peers>,
    /// Notified of accepted compactions.
    pub(super) compactions: watch::Sender<Revision>,
    pub(super) tokens: Tokens,
    /// Notified when permissions may have changed.
    pub(super) permissions: watch::Sender<()>,
    /// Set when this member is removed from the cluster.
    pub(super) removed: watch::Sender<bool>,
    pub(super) member_id: u64,
    /// Membership changes before this index have no effect.
    pub(super) members_from: u64,
    pub(super) lessor: Arc<Lessor>,
    pub(super) pending: Arc<Pending>,
    pub(super) progress: Arc<Progress>,
    pub(super) slow: Duration,
    pub(super) blocking_monitor: BlockingMonitor,
    pub(super) health: Arc<WriteHealth>,
    pub(super) metrics: Metrics,
    /// Work taken from the queue that could not be done yet, for lack of disk space or file descriptors.
    pub(super) backlog: VecDeque<Work>,
    /// Index of the next committed entry.
    pub(super) next_index: u64,
    /// Group to be retried before the backlog.
    pub(super) prepared: Option<Prepared>,
}

/// Committed entries in the form that the store expects.
#[derive(Default)]
struct Group {
    entries: Vec<LogEntry>,
    /// Has the same length as the next two fields.
    ids: Vec<ProposalId>,
    terms: Vec<u64>,
    bodies: Vec<bytes::Bytes>,
    last: LogPosition,
    bytes: usize,
    /// Membership change, which is always the last entry of its group.
    change: Option<Change>,
}

/// Group with decoded entries.
pub(super) struct Prepared {
    group: Group,
    /// Waiting proposers, one slot for each entry.
    waiting: Vec<Option<Waiting>>,
}

impl Applier {
    /// Applies entries until the driver has ended and everything it committed is applied, or until the applier can't
    /// continue. After `stop` it no longer waits for disk space: the remaining entries stay in the log, and are applied
    /// after the next start.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let blocking_monitor = self.blocking_monitor.clone();
        let mut retry = None;
        while let Some(work) = self.work.recv().await {
            let mut result = blocking_monitor.run(|| self.apply_next(work));
            while let Err(halt) = result {
                if !halt.is_transient() {
                    self.health.fail(Part::Store, &halt);
                    self.pending.fail(&halt);
                    return;
                }
                let next = Retry::schedule(retry.take(), Part::Store, &halt, &self.health);
                if stop.run_until_cancelled(sleep_until(next.at)).await.is_none() {
                    self.pending.stop();
                    return;
                }
                retry = Some(next);
                result = blocking_monitor.run(|| self.apply_backlog());
            }
            if let Some(retry) = retry.take() {
                retry.succeeded(&self.health);
            }
            if !self.work.is_empty() {
                // Lets the task that was woken last run now, since it waits for this thread only.
                yield_to_ready_tasks().await;
            }
        }
        self.pending.stop();
    }

    /// Applies `work` and everything that was committed in the meantime, up to the size of a group.
    ///
    /// # Errors
    /// Returns the failure. After a [transient](Halt::is_transient) one, [`Applier::apply_backlog`] does the remaining
    /// work.
    pub(super) fn apply_next(&mut self, work: Work) -> Result<(), Halt> {
        self.backlog.push_back(work);
        self.apply_backlog()
    }

    fn apply_backlog(&mut self) -> Result<(), Halt> {
        if let Some(prepared) = self.prepared.take() {
            self.apply(prepared)?;
        }
        let mut group = Group::default();
        let mut is_enough = false;
        while let Some(work) = self.next_work(is_enough) {
            match work {
                Work::Apply(committed) => {
                    let mut committed = committed.into_iter();
                    while let Some(mut entry) = committed.next() {
                        self.expect_next(entry.position.index)?;
                        self.progress.waiting_bytes.fetch_sub(entry.payload.len(), Ordering::Relaxed);
                        if matches!(entry.payload, Payload::Change(..)) && entry.position.index < self.members_from {
                            entry.payload = Payload::Nothing;
                        }
                        group.add(entry)?;
                        if group.bytes >= MAX_GROUP_BYTES || group.change.is_some() {
                            let prepared = self.prepare(std::mem::take(&mut group))?;
                            if let Err(halt) = self.apply(prepared) {
                                self.backlog.push_front(Work::Apply(committed.collect()));
                                return Err(halt);
                            }
                            is_enough = true;
                        }
                    }
                }
                Work::Install(arrived, position) => {
                    // The received store is newer than all entries delivered before.
                    group = Group::default();
                    if let Err(halt) = self.install(&arrived, position) {
                        self.backlog.push_front(Work::Install(arrived, position));
                        return Err(halt);
                    }
                    self.next_index = position.index + 1;
                    arrived.settle();
                }
            }
        }
        if group.last == LogPosition::default() {
            return Ok(());
        }
        let prepared = self.prepare(group)?;
        self.apply(prepared)
    }

    /// Checks that the committed entries arrive without gaps and repetitions.
    fn expect_next(&mut self, index: u64) -> Result<(), Halt> {
        if index != self.next_index {
            bug!("entry {index} was committed instead of entry {}", self.next_index);
            return Err(Halt::Internal("committed entries are missing or out of order"));
        }
        self.next_index += 1;
        Ok(())
    }

    fn next_work(&mut self, is_enough: bool) -> Option<Work> {
        let next = self.backlog.pop_front();
        if next.is_some() || is_enough { next } else { self.work.try_recv().ok() }
    }

    fn install(&self, arrived: &ReceivedStore, position: LogPosition) -> Result<(), Halt> {
        failpoints::BEFORE_OPEN_SNAPSHOT.hit();
        self.received.adopt().map_err(stentor_mvcc::Error::from)?;
        self.store.replace(arrived.engine.clone())?;
        let view = self.store.view();
        info!(index = position.index, revision = view.revision().get(), "switched to the received store");
        self.follow_members();
        // The received store may include space to reclaim.
        self.compactions.send_modify(|_| ());
        self.permissions.send_modify(|_| ());
        self.metrics.server.proposals_applied.set(position.index as i64);
        self.progress.set(position.index);
        Ok(())
    }

    fn follow_members(&self) {
        let view = self.store.view();
        self.peers.follow(view.members());
        if view.members().is_removed(self.member_id) {
            self.removed.send_if_modified(|removed| !std::mem::replace(removed, true));
        }
    }

    /// Decodes the entries of a group, and finds the proposers that wait for answers.
    fn prepare(&self, mut group: Group) -> Result<Prepared, Halt> {
        let mut waiting = self.pending.take(group.ids.iter().copied());
        for (waiting, body) in waiting.iter_mut().zip(std::mem::take(&mut group.bodies)) {
            // Entries proposed by this member are still in memory; others are decoded.
            let entry = match waiting {
                Some(waiting) => std::mem::take(&mut waiting.entry),
                None => log_entry::decode(body)?,
            };
            group.entries.push(entry);
        }
        for (entry, term) in group.entries.iter_mut().zip(&group.terms) {
            if entry.only_in_term != 0 && entry.only_in_term != *term {
                // The proposer lost leadership before the entry was committed.
                entry.op = None;
            }
        }
        if group.change.is_some() {
            failpoints::BEFORE_CONF_CHANGE.hit();
        }
        Ok(Prepared { group, waiting })
    }

    /// Applies a group and answers its proposers. Without disk space or file descriptors the group is kept for a retry.
    fn apply(&mut self, Prepared { group, waiting }: Prepared) -> Result<(), Halt> {
        let start = Instant::now();
        let store = self.store.clone();
        let awaited: Vec<bool> = waiting.iter().map(Option::is_some).collect();
        let is_awaited = |n: usize| awaited.get(n).copied().unwrap_or_default();
        let applied = store.apply_and_answer(&group.entries, group.last, is_awaited, |outcomes| match outcomes {
            Ok(outcomes) if outcomes.len() != group.entries.len() => {
                bug!("{} outcomes of {} entries", outcomes.len(), group.entries.len());
                Err((Halt::Internal("the store did not apply every entry"), waiting))
            }
            Ok(outcomes) => {
                self.answer(start, &group, waiting, outcomes);
                Ok(())
            }
            Err(error) => Err((Halt::Store(error), waiting)),
        });
        let Err((halt, waiting)) = applied else { return Ok(()) };
        if halt.is_transient() {
            self.prepared = Some(Prepared { group, waiting });
        } else {
            // These entries may or may not survive a restart.
            let waiting = waiting.into_iter().flatten();
            waiting.for_each(|waiting| drop(waiting.answer.send(Err(halt.clone()))));
        }
        Err(halt)
    }

    fn answer(&self, start: Instant, group: &Group, waiting: Vec<Option<Waiting>>, outcomes: Vec<Outcome>) {
        debug_assert_eq!(
            self.store.view().applied(),
            group.last,
            "the store is at a different position than the group"
        );
        let mut changes_members = false;
        for (entry, outcome) in group.entries.iter().zip(&outcomes) {
            if let Ok(answer) = outcome {
                self.metrics.count_applied(answer);
                self.follow(entry);
                changes_members |= matches!(answer, Answer::Members(_));
            }
        }
        if changes_members {
            self.follow_members();
        }
        let took = start.elapsed();
        self.metrics.disk.backend_commit_duration.observe(took.as_secs_f64());
        for (entry, outcome) in group.entries.iter().zip(&outcomes) {
            if let Some(kind) = entry.op.as_ref().and_then(RequestKind::of) {
                self.metrics.requests.applied(kind, outcome.is_ok(), took);
            }
        }
        self.metrics.server.proposals_applied.set(group.last.index as i64);
        if took > self.slow {
            self.metrics.server.slow_apply.inc();
            warn!(took_ms = took.as_millis() as u64, requests = outcomes.len(), "apply request took too long");
        }
        // A membership change that the store refused must have no effect on the replica either.
        let change = group.change.filter(|_| outcomes.last().is_some_and(Result::is_ok));
        for (waiting, outcome) in waiting.into_iter().zip(outcomes) {
            if let Some(waiting) = waiting {
                // The proposer may be gone.
                let _ = waiting.answer.send(Ok(outcome));
            }
        }
        if let Some(change) = change {
            // An error means that the driver has ended. Then the member stops.
            let _ = self.changed.send((group.last.index, change));
        }
        self.progress.set(group.last.index);
    }

    fn follow(&self, entry: &LogEntry) {
        match &entry.op {
            Some(Op::Compact(compact)) => {
                let Some(revision) = Revision::new(compact.revision) else {
                    bug!("history was compacted at revision {}", compact.revision);
                    return;
                };
                self.compactions.send_if_modified(|last| revision > std::mem::replace(last, revision.max(*last)));
            }
            Some(Op::LeaseGrant(grant)) => {
                self.metrics.lease.ttl.observe(grant.ttl as f64);
                self.lessor.granted(grant.id, grant.ttl);
            }
            Some(Op::LeaseRevoke(revoke)) => self.lessor.revoked(revoke.id),
            Some(Op::Auth(AuthChange { change: Some(auth_change::Change::Login(login)) })) => {
                self.tokens.logged_in(login);
            }
            Some(Op::Promotion(_)) => {
                self.lessor.imported(&self.store.view());
                self.compactions.send_modify(|_| ());
                self.permissions.send_modify(|_| ());
            }
            Some(Op::Auth(_)) => self.permissions.send_modify(|_| ()),
            _ => {}
        }
    }
}

impl Group {
    fn add(&mut self, committed: Committed) -> Result<(), LogEntryError> {
        self.last = LogPosition { term: committed.position.term, index: committed.position.index };
        let data = match committed.payload {
            Payload::Nothing => return Ok(()),
            Payload::Entry(data) => data,
            Payload::Change(change, data) => {
                self.change = Some(change);
                data
            }
        };
        self.bytes += data.len();
        let (id, body) = log_entry::split(data)?;
        self.ids.push(id);
        self.terms.push(committed.position.term);
        self.bodies.push(body);
        Ok(())
    }
}
