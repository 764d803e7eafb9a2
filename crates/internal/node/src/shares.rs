//! Shares the applier and the async threads between clients, by the [work](stentor_mvcc::work) that they cause.
//!
//! Cheap requests run at once, without a lock or a timer. All others take turns in a [`FairSemaphore`], where the client
//! that has caused the least work goes first. Work that was done without a turn, although it wasn't cheap, becomes a debt
//! of the connection ([`WorkAccount`]), whose next requests take turns until it is paid.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::{LeaseId, work};
use stentor_proto::EtcdError;
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_state::{Answer, Store, View};
use stentor_transport::WorkAccount;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::proposals::{MAX_PENDING, ProposeError, Proposer};
use crate::semaphore::{FairSemaphore, Permits};

/// Work on an async thread that causes no debt.
const FREE_WORK: u64 = 64 << 10;

/// Work after which a read on an async thread gives up.
const IN_PLACE_WORK: u64 = 512 << 10;

/// Amount by which each turn reduces the debt of a connection.
const DEBT_PER_TURN: u64 = 16 << 10;

/// Maximum work of a light write. All others are heavy.
const LIGHT_WORK: u64 = 128 << 10;

/// Maximum work that is proposed and not yet applied, for each of three kinds of writes: those without a turn, light
/// ones and heavy ones. A write with more work than this is the only one of its kind.
const PROPOSED_WORK: u64 = 8 << 20;

/// Minimum work of a write. It keeps the number of proposals below [`MAX_PENDING`], so that no client can reach that.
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
        InPlace(FairSemaphore::patient(2 * std::thread::available_parallelism().map_or(1, usize::from)))
    }

    /// See [`Reads::in_place`](crate::Reads::in_place).
    pub(crate) async fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let turn = if needs_turn() { self.turn().await } else { None };
        let (result, work) = work::measure(|| work::within(IN_PLACE_WORK, call));
        match turn {
            Some(turn) => turn.charge(work),
            None if work > FREE_WORK => WorkAccount::owe(work - FREE_WORK),
            None => {}
        }
        result
    }

    fn turn(&self) -> BoxFuture<'_, Option<Permits>> {
        Box::pin(async {
            let turn = self.0.acquire(1).await.ok();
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
        Op::Txn(txn) => view.txn_work(txn),
        Op::LeaseRevoke(revoke) => {
            LeaseId::new(revoke.id).map_or(0, |lease| view.attachments().count_of(lease) as u64 * work::CHANGE)
        }
        _ => 0,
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
    /// Creates the limits. A write waits for its turn for at most `time_limit`.
    pub(crate) fn new(proposer: Proposer, time_limit: Duration) -> Proposals {
        let lane = || FairSemaphore::new(PROPOSED_WORK as usize, time_limit).with_max_waiting(MAX_PENDING);
        Proposals { proposer, without_turn: AtomicU64::new(0), light: lane(), heavy: lane() }
    }

    /// Proposes a write of about `work` for the current client, and waits for its answer for at most `limit`.
    ///
    /// # Errors
    /// Returns the errors of [`FairSemaphore::acquire`] and [`Proposer::propose`].
    pub(crate) async fn propose(
        &self,
        store: &Store,
        limit: Duration,
        entry: Box<LogEntry>,
        work: u64,
    ) -> Result<Answer, ProposeError> {
        let work = work.max(ENTRY_WORK);
        if work <= LIGHT_WORK && !needs_turn() {
            let mut write = WithoutTurn { total: &self.without_turn, work, is_proposed: false };
            if self.without_turn.fetch_add(work, Ordering::Relaxed) + work <= PROPOSED_WORK {
                write.is_proposed = true;
                let answer = self.proposer.propose_within(limit, entry, &mut 0).await;
                write.is_proposed = false;
                return answer;
            }
        }
        self.propose_in_turn(store, limit, entry, work).await
    }

    fn propose_in_turn<'a>(
        &'a self,
        store: &'a Store,
        limit: Duration,
        entry: Box<LogEntry>,
        mut work: u64,
    ) -> BoxFuture<'a, Result<Answer, ProposeError>> {
        Box::pin(async move {
            let (turn, reserved) = loop {
                let lane = if work <= LIGHT_WORK { &self.light } else { &self.heavy };
                let reserved = work.min(PROPOSED_WORK);
                let turn = lane.acquire_with_cost(reserved as usize, work).await?;
                if reserved == PROPOSED_WORK {
                    break (turn, reserved);
                }
                // Estimate again, because keys may have been added during the wait.
                work = entry.op.as_ref().map_or(0, |op| work_of(&store.view(), op));
                if work <= 2 * reserved {
                    break (turn, reserved);
                }
            };
            let (proposer, (answer, answered)) = (self.proposer.clone(), oneshot::channel());
            // A task holds the turn, since the write is applied even if its caller goes away. It ends with the proposal.
            tokio::spawn(async move {
                let mut work = 0;
                let result = proposer.propose_within(limit, entry, &mut work).await;
                turn.charge(work);
                drop(proposer);
                // The caller may be gone.
                let _ = answer.send(result);
                if let Some(rest) = rest(reserved, work) {
                    sleep(rest).await;
                }
            });
            answered.await.unwrap_or(Err(EtcdError::Stopped.into()))
        })
    }
}

/// Returns how long a write keeps its turn after it was applied: as long as a full load of such writes takes to apply.
/// Heavy writes thus leave about half of the applier's time to light ones, however many are waiting.
fn rest(reserved: u64, work: u64) -> Option<Duration> {
    let rest = Duration::from_nanos(work.saturating_mul(PROPOSED_WORK) / reserved).min(MAX_REST);
    // Timers can't wait for less.
    (reserved > LIGHT_WORK && rest >= Duration::from_millis(1)).then_some(rest)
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
