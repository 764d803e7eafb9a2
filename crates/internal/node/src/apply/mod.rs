//! Applies committed entries in order and responds to their proposers.

pub(crate) mod flush;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use stentor_mvcc::LogPosition;
use stentor_proto::bug;
use stentor_proto::log_entry::{self, LogEntryError, ProposalId};
use stentor_proto::storagepb::LogEntry;
use stentor_raft::{Change, Committed, Payload};
use stentor_state::{Input, Outcome};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::effects::{Effect, Subscriber};
use crate::environment::{BlockingMonitor, yield_to_ready_tasks};
use crate::error::Halt;
use crate::failpoints;
use crate::integrity::{Integrity, Mark};
use crate::local::{LocalState, Part, Retry};
use crate::metrics::RequestKind;
use crate::propose::{Applied, Pending};
use crate::storage::{Received, ReceivedStore};

/// Bytes of entries after which a group is closed, so that a burst of large writes doesn't hold up small
/// ones.
const MAX_GROUP_BYTES: usize = 1 << 20;

/// Commands for the applier, executed in order.
pub(crate) enum Work {
    /// Applies committed entries.
    Apply(Vec<Committed>),
    /// Replaces the current store by a received one, to which the log was reset.
    Install(ReceivedStore, LogPosition),
}

/// Applies committed entries.
pub(crate) struct Applier {
    pub(crate) local: Arc<LocalState>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) work: mpsc::UnboundedReceiver<Work>,
    /// Membership changes that were applied, each with the index of its entry.
    pub(crate) changed: mpsc::UnboundedSender<(u64, Change)>,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) subscribers: Vec<Arc<dyn Subscriber>>,
    /// Membership changes before this index have no effect.
    pub(crate) members_from: u64,
    /// True if the entries of one [`Work::Apply`] must be applied atomically.
    pub(crate) keeps_work_whole: bool,
    pub(crate) pending: Arc<Pending>,
    pub(crate) blocking_monitor: BlockingMonitor,
    /// Work taken from the queue that could not be done yet, for lack of disk space or file descriptors.
    pub(crate) backlog: VecDeque<Work>,
    /// Index of the next committed entry.
    pub(crate) next_index: u64,
    /// Group to be retried before the backlog.
    pub(crate) prepared: Option<Prepared>,
}

/// Committed entries that are applied together.
#[derive(Default)]
struct Group {
    entries: Vec<Encoded>,
    last: LogPosition,
    bytes: usize,
    /// Membership change, which is always the last entry of its group.
    change: Option<Change>,
}

/// A committed entry as it is in the log.
struct Encoded {
    id: ProposalId,
    position: LogPosition,
    body: Bytes,
}

/// A [`Group`] with decoded entries.
pub(crate) struct Prepared {
    entries: Vec<Decoded>,
    last: LogPosition,
    change: Option<Change>,
}

/// A committed entry in the form that the store expects.
struct Decoded {
    entry: Box<LogEntry>,
    /// Index of the entry. The checksum is set when it is applied.
    mark: Mark,
    /// Set while a caller on this member waits for the response.
    proposer: Option<oneshot::Sender<Applied>>,
    /// Set when the entry is applied.
    work: u64,
}

impl Decoded {
    fn respond(&mut self, applied: Applied) {
        if let Some(proposer) = self.proposer.take() {
            // The proposer may be gone.
            let _ = proposer.send(applied);
        }
    }
}

impl Input for &mut Decoded {
    fn entry(&self) -> &LogEntry {
        &self.entry
    }

    fn is_awaited(&self) -> bool {
        self.proposer.is_some()
    }

    fn set_checksum(&mut self, checksum: u64) {
        self.mark.checksum = checksum;
    }

    fn set_work(&mut self, work: u64) {
        self.work = work;
    }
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
                    halt_member(
                        &self.local,
                        &self.integrity,
                        &self.pending,
                        Part::Store,
                        &halt,
                    );
                    return;
                }
                let next = Retry::schedule(retry.take(), Part::Store, &halt, &self.local.health);
                if stop
                    .run_until_cancelled(sleep_until(next.at))
                    .await
                    .is_none()
                {
                    self.pending.stop();
                    return;
                }
                retry = Some(next);
                result = blocking_monitor.run(|| self.apply_backlog());
            }
            if let Some(retry) = retry.take() {
                retry.succeeded(&self.local.health);
            }
            if !self.work.is_empty() {
                // Tokio runs the most recently woken task on this thread only, so let it run before the next group.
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
    pub(crate) fn apply_next(&mut self, work: Work) -> Result<(), Halt> {
        self.backlog.push_back(work);
        self.apply_backlog()
    }

    fn apply_backlog(&mut self) -> Result<(), Halt> {
        if let Some(prepared) = self.prepared.take() {
            self.apply(prepared)?;
        }
        let mut group = Group::default();
        let mut has_closed_group = false;
        while let Some(work) = self.next_work(has_closed_group) {
            match work {
                Work::Apply(committed) => {
                    let mut committed = committed.into_iter();
                    while let Some(mut entry) = committed.next() {
                        self.expect_next(entry.position.index)?;
                        self.local.progress.remove_waiting(entry.payload.len());
                        if matches!(entry.payload, Payload::Change(..))
                            && entry.position.index < self.members_from
                        {
                            entry.payload = Payload::NoOp;
                        }
                        group.add(entry)?;
                        // A membership change ends its group, because the group's last outcome decides whether the
                        // replica applies the change too.
                        let may_split =
                            || !self.keeps_work_whole || committed.as_slice().is_empty();
                        if (group.bytes >= MAX_GROUP_BYTES && may_split()) || group.change.is_some()
                        {
                            let prepared = self.prepare(std::mem::take(&mut group))?;
                            if let Err(halt) = self.apply(prepared) {
                                self.backlog.push_front(Work::Apply(committed.collect()));
                                return Err(halt);
                            }
                            has_closed_group = true;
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
                    // Allow the next store to arrive only now, because `adopt` acts on the one received last.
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
            bug!(
                "entry {index} was committed instead of entry {}",
                self.next_index
            );
            return Err(Halt::Internal(
                "committed entries are missing or out of order",
            ));
        }
        self.next_index += 1;
        Ok(())
    }

    fn next_work(&mut self, has_closed_group: bool) -> Option<Work> {
        let next = self.backlog.pop_front();
        if next.is_some() || has_closed_group {
            next
        } else {
            self.work.try_recv().ok()
        }
    }

    fn install(&self, arrived: &ReceivedStore, position: LogPosition) -> Result<(), Halt> {
        failpoints::BEFORE_OPEN_SNAPSHOT.hit();
        // Adopt the store before applying anything to it. A restart recognizes an unadopted store only while its
        // position equals the start of the log.
        self.received.adopt().map_err(stentor_mvcc::Error::from)?;
        self.local.store.replace(arrived.engine.clone())?;
        let view = self.local.view();
        info!(
            index = position.index,
            revision = view.revision().get(),
            "switched to the received store"
        );
        self.integrity.checksums.restart_at(Mark {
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

    fn notify(&self, effect: Effect<'_>) {
        for subscriber in &self.subscribers {
            subscriber.notify(effect, &self.local.store);
        }
    }

    /// Decodes the entries of a group, and finds the proposers that wait for responses.
    fn prepare(
        &self,
        Group {
            entries: encoded,
            last,
            change,
            ..
        }: Group,
    ) -> Result<Prepared, Halt> {
        let mut entries = Vec::with_capacity(encoded.len());
        for (
            Encoded {
                position: LogPosition { term, index },
                body,
                ..
            },
            waiting,
        ) in self.pending.take(encoded, |encoded| encoded.id)
        {
            // Entries proposed by this member are still in memory; others are decoded.
            let (mut entry, proposer) = match waiting {
                Some(waiting) => (waiting.entry, Some(waiting.response)),
                None => (Box::new(log_entry::decode(body)?), None),
            };
            if entry.only_in_term != 0 && entry.only_in_term != term {
                // The proposer lost leadership before the entry was committed.
                entry.op = None;
            }
            entries.push(Decoded {
                entry,
                mark: Mark { index, checksum: 0 },
                proposer,
                work: 0,
            });
        }
        if change.is_some() {
            failpoints::BEFORE_CONF_CHANGE.hit();
        }
        Ok(Prepared {
            entries,
            last,
            change,
        })
    }

    /// Applies a group and responds to its proposers. After a transient failure, the group is kept for a retry.
    fn apply(&mut self, mut group: Prepared) -> Result<(), Halt> {
        let start = Instant::now();
        let applied =
            self.local
                .store
                .apply_and_respond(&mut group.entries, group.last, |outcomes| {
                    outcomes
                        .map(|outcomes| self.announce(start, group.last, group.change, outcomes))
                });
        let Err(halt) = applied.map_err(Halt::Store) else {
            return Ok(());
        };
        if halt.is_transient() {
            self.prepared = Some(group);
        } else {
            // These entries may or may not survive a restart.
            group
                .entries
                .iter_mut()
                .for_each(|decoded| decoded.respond(Err(halt.clone())));
        }
        Err(halt)
    }

    /// Announces an applied group: to the subscribers, then to its proposers, and then to the driver.
    fn announce(
        &self,
        start: Instant,
        last: LogPosition,
        change: Option<Change>,
        outcomes: Vec<(&mut Decoded, Outcome)>,
    ) {
        let LocalState {
            store,
            metrics,
            settings,
            progress,
            ..
        } = &*self.local;
        let checksums = &self.integrity.checksums;
        debug_assert_eq!(
            store.view().applied(),
            last,
            "the store is at a different position than the group"
        );
        for (decoded, outcome) in &outcomes {
            checksums.add(decoded.mark);
            if let Ok(response) = outcome {
                metrics.count_applied(response);
                if let Some(effect) = decoded.entry.op.as_ref().and_then(Effect::of) {
                    if matches!(effect, Effect::Compacted) {
                        progress.set_compacted_unix_ms(decoded.entry.time_unix_ms);
                    }
                    self.notify(effect);
                }
            }
        }
        if checksums.applied() < last.index {
            // The group ends with no-op entries, which never reach the store.
            checksums.add(Mark {
                index: last.index,
                checksum: store.view().checksum(),
            });
        }
        let took = start.elapsed();
        metrics
            .disk
            .backend_commit_duration
            .observe(took.as_secs_f64());
        for (decoded, outcome) in &outcomes {
            if let Some(kind) = decoded.entry.op.as_ref().and_then(RequestKind::of) {
                metrics.requests.applied(kind, outcome.is_ok(), took);
            }
        }
        metrics.server.proposals_applied.set(last.index as i64);
        if took > settings.warning_apply_duration {
            metrics.server.slow_apply.inc();
            warn!(
                took_ms = took.as_millis() as u64,
                requests = outcomes.len(),
                "apply request took too long"
            );
        }
        // A membership change that the store refused must have no effect on the replica either.
        let change = change.filter(|_| outcomes.last().is_some_and(|(_, outcome)| outcome.is_ok()));
        // The subscribers were notified first, so a client can renew its new lease or use its new token at once.
        for (decoded, outcome) in outcomes {
            decoded.respond(Ok((outcome, decoded.work, start + took)));
        }
        if let Some(change) = change {
            // Sending fails only if the driver has ended, and then the member is stopping.
            let _ = self.changed.send((last.index, change));
        }
        // This comes last: it lets reads pass the barrier, and tells the driver that it has all membership changes up
        // to here.
        progress.set_applied(last.index);
    }
}

impl Group {
    fn add(&mut self, committed: Committed) -> Result<(), LogEntryError> {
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
        self.entries.push(Encoded {
            id,
            position: committed.position,
            body,
        });
        Ok(())
    }
}

/// Halts the member after `part` has failed permanently, and fails the waiting proposals.
pub(crate) fn halt_member(
    local: &LocalState,
    integrity: &Integrity,
    pending: &Pending,
    part: Part,
    halt: &Halt,
) {
    if let Some(damage) = halt.damage() {
        integrity.report(damage);
    }
    // A proposer registers first and then checks the health, so this must go the other way round. Otherwise the
    // proposer could miss both, and wait in vain.
    local.health.fail(part, halt);
    pending.fail(halt);
}
