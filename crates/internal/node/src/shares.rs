//! Shares the applier and the async threads between clients, by the [work] that they cause.
//!
//! Cheap requests run at once, without a queue. All others take turns in a [`FairSemaphore`], where the client
//! that has caused the least work goes first. Work that was done without a turn, although it wasn't cheap, becomes a debt
//! of the connection ([`WorkAccount`]), whose next requests take turns until it is paid.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use scopeguard::ScopeGuard;
use stentor_mvcc::{LeaseId, work};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{TxnRequest, request_op::Request};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_state::{Answer, Store, View};
use stentor_transport::{FairSemaphore, Permits, WorkAccount};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::pacer::Pacer;
use crate::proposals::{ProposeError, Proposer};

/// Work on an async thread that causes no debt.
const FREE_WORK: u64 = 64 << 10;

/// Work after which a read on an async thread gives up.
const IN_PLACE_WORK: u64 = 512 << 10;

/// Amount by which each turn reduces the debt of a connection.
const DEBT_PER_TURN: u64 = 16 << 10;

/// Maximum work of a light write. All others are heavy.
const LIGHT_WORK: u64 = 128 << 10;

/// Maximum work that may wait for the applier, for each of three kinds of writes: those without a turn, light ones and
/// heavy ones.
const LOAD: u64 = 8 << 20;

/// Maximum number of loads of heavy writes that are being replicated. A larger write is proposed alone.
const LOADS_IN_FLIGHT: usize = 3;

/// Minimum work of a write.
const ENTRY_WORK: u64 = 4 << 10;

/// Maximum time for which a heavy write delays the next one after it was applied.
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
        let turn = if needs_turn() { Some(Box::pin(self.turn()).await) } else { None };
        let (result, work) = work::measure(|| work::within(IN_PLACE_WORK, call));
        match turn {
            Some(turn) => turn.charge(work),
            None if work > FREE_WORK => WorkAccount::owe(work - FREE_WORK),
            None => {}
        }
        result
    }

    async fn turn(&self) -> Permits {
        let turn = self.0.acquire(1, 1).await;
        // All requests of a connection run in one task. Yield, so that other connections run in between.
        yield_now().await;
        turn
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
    /// Work that may be proposed without a turn.
    without_turn: Semaphore,
    /// Light writes have a queue of their own, so that they never wait for the turns of heavy ones.
    light: FairSemaphore,
    heavy: FairSemaphore,
    /// Lets heavy writes have about half of the applier's time, however long their round trips take.
    applier: Pacer,
    /// When a write that had a turn was last applied.
    applied_at: Mutex<Instant>,
}

impl Proposals {
    pub(crate) fn new(proposer: Proposer) -> Proposals {
        Proposals {
            proposer,
            without_turn: Semaphore::new(LOAD as usize),
            light: FairSemaphore::new(LOAD as usize),
            heavy: FairSemaphore::new(LOAD as usize * LOADS_IN_FLIGHT),
            applier: Pacer::new(),
            applied_at: Mutex::new(Instant::now()),
        }
    }

    /// Proposes a write of about `work` for the current client, and waits for its answer for at most `limit`. The wait
    /// for its turn counts only while no other write is applied, as without a quorum.
    ///
    /// # Errors
    /// Returns the errors of [`Proposer::propose`].
    pub(crate) async fn propose(
        self: &Arc<Self>,
        store: &Store,
        limit: Duration,
        entry: Box<LogEntry>,
        work: u64,
    ) -> Result<Answer, ProposeError> {
        let work = work.max(ENTRY_WORK);
        if is_light(&entry, work)
            && !needs_turn()
            && let Ok(_permits) = self.without_turn.try_acquire_many(work as u32)
        {
            // An abandoned write is still applied, although it returns its permits.
            let owe_if_abandoned = scopeguard::guard(work, WorkAccount::owe);
            let answer = self.proposer.propose_until(Instant::now() + limit, entry, &mut 0).await;
            ScopeGuard::into_inner(owe_if_abandoned);
            return answer;
        }
        // Boxed, so that it doesn't enlarge the future of every write.
        Box::pin(self.clone().propose_in_turn(store, limit, entry, work)).await
    }

    /// Waits for the right to propose a write. For a heavy one, also returns the time that it has booked at the applier.
    async fn turn(&self, store: &Store, entry: &LogEntry, mut work: u64) -> (Permits, Option<Duration>) {
        loop {
            let booked = (!is_light(entry, work)).then(|| applier_time(work.min(LOAD)));
            let permits = match booked {
                None => self.light.acquire(work as usize, work).await,
                Some(time) => {
                    // Only one load of bytes, since other writes wait behind them on the disk and the network.
                    let permits = (entry.encoded_len() * LOADS_IN_FLIGHT).max(work as usize);
                    let permits = self.heavy.acquire(permits, work).await;
                    self.applier.take(time).await;
                    permits
                }
            };
            // Estimate again, because keys may have been added during the wait.
            let estimate = |op| work::within(IN_PLACE_WORK, || work_of(&store.view(), op));
            match entry.op.as_ref().map(estimate) {
                Some(grown) if grown / 2 > work => work = grown,
                _ => return (permits, booked),
            }
        }
    }

    async fn propose_in_turn(
        self: Arc<Self>,
        store: &Store,
        limit: Duration,
        entry: Box<LogEntry>,
        work: u64,
    ) -> Result<Answer, ProposeError> {
        let arrived = Instant::now();
        let deadline = || arrived.max(*self.applied_at.lock()) + limit;
        let (permits, booked) = {
            let mut waiting = pin!(self.turn(store, &entry, work));
            loop {
                match timeout_at(deadline(), &mut waiting).await {
                    _ if deadline() <= Instant::now() => return Err(EtcdError::Timeout.into()),
                    Ok(turn) => break turn,
                    Err(_) => {}
                }
            }
        };
        let deadline = deadline();
        // A task holds the turn, since the write is applied even if its caller goes away. It ends with the proposal.
        let proposal = tokio::spawn(async move {
            let mut work = 0;
            let result = self.proposer.propose_until(deadline, entry, &mut work).await;
            if !matches!(result, Err(ProposeError::Etcd(EtcdError::Timeout))) {
                *self.applied_at.lock() = Instant::now();
            }
            permits.charge(work);
            if let Some(booked) = booked {
                self.applier.correct(booked, applier_time(work).min(MAX_REST));
            }
            result
        });
        proposal.await.unwrap_or(Err(EtcdError::Stopped.into()))
    }
}

/// Returns the time in which heavy work is applied, and as much again for light writes.
fn applier_time(work: u64) -> Duration {
    2 * Duration::from_nanos(work)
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
