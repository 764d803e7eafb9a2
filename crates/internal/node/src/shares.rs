//! Shares the applier and the async threads between clients, by the [work] that they cause.
//!
//! Cheap requests run at once, without a lock or a timer. All others take turns in a [`FairSemaphore`], where the client
//! that has caused the least work goes first. Work that was done without a turn, although it wasn't cheap, becomes a debt
//! of the connection ([`WorkAccount`]), whose next requests take turns until it is paid.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use stentor_mvcc::{LeaseId, work};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{TxnRequest, request_op::Request};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_state::{Answer, Store, View};
use stentor_transport::{FairSemaphore, Permits, WorkAccount};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

use crate::proposals::{ProposeError, Proposer};
use crate::replication::Progress;

/// Work on an async thread that causes no debt.
const FREE_WORK: u64 = 64 << 10;

/// Work after which a read on an async thread gives up.
const IN_PLACE_WORK: u64 = 512 << 10;

/// Amount by which each turn reduces the debt of a connection.
const DEBT_PER_TURN: u64 = 16 << 10;

/// Maximum work of a light write. All others are heavy.
const LIGHT_WORK: u64 = 128 << 10;

/// Maximum work that may wait for the applier, for each of three kinds of writes: those without a turn, light ones and
/// heavy ones. A write with more work than this is a load of its own.
const LOAD: u64 = 8 << 20;

/// Maximum number of loads of heavy writes that are being replicated.
const LOADS_IN_FLIGHT: usize = 3;

/// Minimum work of a write.
const ENTRY_WORK: u64 = 4 << 10;

/// Maximum time for which a heavy write keeps its turn after it was applied.
const MAX_REST: Duration = Duration::from_millis(250);

/// Returns whether the current connection is in debt, and pays for one turn if so.
fn needs_turn() -> bool {
    WorkAccount::pay(DEBT_PER_TURN)
}

/// Shares the async threads, on which small reads and the checks of requests run.
#[derive(Debug)]
pub(crate) struct InPlace(FairSemaphore);

impl InPlace {
    pub(crate) fn new() -> InPlace {
        InPlace(FairSemaphore::new(2 * std::thread::available_parallelism().map_or(1, usize::from)))
    }

    /// See [`Reads::in_place`](crate::Reads::in_place).
    pub(crate) async fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let turn = if needs_turn() { Some(self.turn().await) } else { None };
        let (result, work) = work::measure(|| work::within(IN_PLACE_WORK, call));
        match turn {
            Some(turn) => turn.charge(work),
            None if work > FREE_WORK => WorkAccount::owe(work - FREE_WORK),
            None => {}
        }
        result
    }

    fn turn(&self) -> BoxFuture<'_, Permits> {
        Box::pin(async {
            let turn = self.0.acquire(1, 1).await;
            // All requests of a connection run in one task. Yield, so that other connections run in between.
            yield_now().await;
            turn
        })
    }
}

/// Estimates the work of applying an operation. Administrative operations count as cheap.
pub(crate) fn work_of(view: &View, op: &Op) -> u64 {
    match op {
        Op::Put(put) => view.put_work(put),
        Op::DeleteRange(delete) => view.delete_work(delete),
        // Both branches are replicated.
        Op::Txn(txn) => view.txn_work(txn).max(txn.encoded_len() as u64),
        Op::LeaseRevoke(revoke) => {
            LeaseId::new(revoke.id).map_or(0, |lease| view.attachments().count_of(lease) as u64 * work::CHANGE)
        }
        _ => 0,
    }
}

/// Returns whether a write is light, and earlier writes can't make it much heavier before it is applied.
fn is_light(entry: &LogEntry, work: u64) -> bool {
    fn is_bounded(txn: &TxnRequest) -> bool {
        txn.compare.iter().all(|compare| compare.range_end.is_empty())
            && txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
                Some(Request::RequestPut(put)) => !put.ignore_value,
                Some(Request::RequestTxn(nested)) => is_bounded(nested),
                _ => true,
            })
    }
    work <= LIGHT_WORK
        && match &entry.op {
            Some(Op::Put(put)) => !put.ignore_value,
            Some(Op::Txn(txn)) => is_bounded(txn),
            _ => true,
        }
}

/// Shares the appliers of all members between the clients of this one, by limiting the work that they have proposed.
pub(crate) struct Proposals {
    proposer: Proposer,
    /// Work that was proposed without a turn.
    without_turn: AtomicU64,
    /// Light writes have a queue of their own, so that they never wait for the turns of heavy ones.
    light: FairSemaphore,
    heavy: FairSemaphore,
    /// The part of the heavy writes that may still occupy the applier.
    applier: FairSemaphore,
    progress: Arc<Progress>,
    /// When a write that had a turn was last applied.
    applied_at: Arc<Mutex<Instant>>,
}

/// A write that is proposed without a turn.
struct WithoutTurn<'a> {
    total: &'a AtomicU64,
    work: u64,
    /// True if the write may still be applied when this is dropped.
    is_proposed: bool,
}

impl Drop for WithoutTurn<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.work, Ordering::Relaxed);
        if self.is_proposed {
            WorkAccount::owe(self.work);
        }
    }
}

impl Proposals {
    pub(crate) fn new(proposer: Proposer, progress: Arc<Progress>) -> Proposals {
        Proposals {
            proposer,
            without_turn: AtomicU64::new(0),
            light: FairSemaphore::new(LOAD as usize),
            heavy: FairSemaphore::new(LOAD as usize * LOADS_IN_FLIGHT),
            applier: FairSemaphore::new(LOAD as usize),
            progress,
            applied_at: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Proposes a write of about `work` for the current client, and waits for its answer for at most `limit`. The wait
    /// for its turn counts only while no other write is applied, as without a quorum.
    ///
    /// # Errors
    /// Returns the errors of [`Proposer::propose`].
    pub(crate) async fn propose(
        &self,
        store: &Store,
        limit: Duration,
        entry: Box<LogEntry>,
        work: u64,
    ) -> Result<Answer, ProposeError> {
        let work = work.max(ENTRY_WORK);
        if is_light(&entry, work) && !needs_turn() {
            let mut write = WithoutTurn { total: &self.without_turn, work, is_proposed: false };
            if self.without_turn.fetch_add(work, Ordering::Relaxed) + work <= LOAD {
                write.is_proposed = true;
                let answer = self.proposer.propose_within(limit, entry, &mut 0).await;
                write.is_proposed = false;
                return answer;
            }
        }
        self.propose_in_turn(store, limit, entry, work).await
    }

    async fn turn(&self, store: &Store, entry: &LogEntry, mut work: u64) -> Turn {
        loop {
            let permits = work.min(LOAD) as usize;
            let turn = if is_light(entry, work) {
                Turn { work, applier: None, in_flight: self.light.acquire(permits, work).await }
            } else {
                let applier = Some(self.applier.acquire(permits, work).await);
                // Only one load of bytes, since other writes wait behind them on the disk and the network.
                let permits = permits.max(entry.encoded_len() * LOADS_IN_FLIGHT);
                Turn { work, applier, in_flight: self.heavy.acquire(permits, work).await }
            };
            // Estimate again, because keys may have been added during the wait.
            let estimate = |op| work::within(IN_PLACE_WORK, || work_of(&store.view(), op));
            work = entry.op.as_ref().filter(|_| work < LOAD).map_or(0, estimate);
            if work / 2 <= turn.work {
                return turn;
            }
        }
    }

    fn propose_in_turn<'a>(
        &'a self,
        store: &'a Store,
        limit: Duration,
        entry: Box<LogEntry>,
        work: u64,
    ) -> BoxFuture<'a, Result<Answer, ProposeError>> {
        let arrived = Instant::now();
        let deadline = move || arrived.max(*self.applied_at.lock()) + limit;
        Box::pin(async move {
            let mut turn = {
                let mut waiting = pin!(self.turn(store, &entry, work));
                loop {
                    match timeout_at(deadline(), &mut waiting).await {
                        _ if deadline() <= Instant::now() => return Err(EtcdError::Timeout.into()),
                        Ok(turn) => break turn,
                        Err(_) => {}
                    }
                }
            };
            let limit = deadline() - Instant::now();
            let proposer = self.proposer.clone();
            let progress = self.progress.clone();
            let applied_at = self.applied_at.clone();
            let (answer, answered) = oneshot::channel();
            // A task holds the turn, since the write is applied even if its caller goes away. It ends with the proposal.
            tokio::spawn(async move {
                let is_heavy = turn.applier.is_some();
                let mut work = 0;
                let result = tokio::select! {
                    biased;
                    result = proposer.propose_within(limit, entry, &mut work) => result,
                    never = turn.leave_applier(&progress), if is_heavy => match never {},
                };
                if !matches!(result, Err(ProposeError::Etcd(EtcdError::Timeout))) {
                    *applied_at.lock() = Instant::now();
                }
                turn.applier.as_ref().unwrap_or(&turn.in_flight).charge(work);
                drop(proposer);
                // The caller may be gone.
                let _ = answer.send(result);
                if is_heavy {
                    turn.rest(work).await;
                }
            });
            answered.await.unwrap_or(Err(EtcdError::Stopped.into()))
        })
    }
}

/// The right to propose a write.
struct Turn {
    /// The estimate.
    work: u64,
    applier: Option<Permits>,
    in_flight: Permits,
}

impl Turn {
    /// Releases the share of the applier if the write still isn't applied when it would have had its time and its rest,
    /// although the applier is idle. It is then waiting for a disk or for other members.
    async fn leave_applier(&mut self, progress: &Progress) -> Infallible {
        sleep(2 * Duration::from_nanos(self.work.max(LOAD))).await;
        while progress.applied() < progress.committed() {
            sleep(Duration::from_nanos(LOAD)).await;
        }
        self.applier = None;
        pending().await
    }

    /// Keeps the turn for as long as a load of writes with this real `work` takes to apply. Heavy writes thus leave about
    /// half of the applier's time to light ones, however many are waiting.
    async fn rest(self, work: u64) {
        let rest = Duration::from_nanos(work.saturating_mul(LOAD) / self.work.min(LOAD)).min(MAX_REST);
        // Timers can't wait for less.
        if rest >= Duration::from_millis(1) {
            sleep(rest).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use stentor_transport::ClientId;

    use super::*;

    #[tokio::test]
    async fn a_connection_in_debt_gives_way_until_it_has_paid() {
        let in_place = InPlace::new();
        let done = Cell::new(0);
        let expensive = || {
            work::add(IN_PLACE_WORK);
            done.set(done.get() + 1);
        };
        WorkAccount::scope(ClientId::default(), async {
            let mut reads = Box::pin(join_all((0..20).map(|_| in_place.run(expensive))));
            assert!(reads.as_mut().now_or_never().is_none());
            assert_eq!(done.get(), 1, "the others wait for their turns");
            let of_another = WorkAccount::scope(ClientId::default(), in_place.run(|| ()));
            assert!(of_another.now_or_never().is_some());
            reads.await;
            join_all((0..20).map(|_| in_place.run(|| ()))).await;
            assert!(in_place.run(|| ()).now_or_never().is_some(), "the debt is paid");
        })
        .await;
    }
}
