//! Shares the applier and the async threads between clients, by the [work] that they cause.
//!
//! Cheap requests run at once. All others take turns in a [`FairSemaphore`], where the client that has caused the least
//! work goes first. If a request ran at once but turned out to be expensive, its work becomes a debt of the connection
//! ([`CurrentConnection`]). The connection's next requests then take turns until the debt is paid.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use stentor_mvcc::LeaseId;
use stentor_mvcc::internal::{cost, work};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{TxnRequest, request_op::Request};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_state::{StateStore, StateView};
use stentor_transport::timeline::{self, CallStep};
use stentor_transport::{CurrentConnection, FairSemaphore, Permits};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::pacer::Pacer;
use crate::error::ProposeError;

/// Work that a request may do on an async thread without incurring debt.
const FREE_WORK: u64 = 64 << 10;

/// Work after which a read on an async thread gives up.
const INLINE_WORK: u64 = 512 << 10;

/// Amount by which each turn reduces the debt of a connection.
const DEBT_PER_TURN: u64 = 16 << 10;

/// Maximum work of a light write. All others are heavy.
const LIGHT_WORK: u64 = 128 << 10;

/// One *load*: the maximum work that may be queued for the applier. It applies separately to writes that
/// bypass the queues, to light writes and to heavy writes.
const LOAD: u64 = 8 << 20;

/// Maximum number of loads of heavy writes that are being replicated. A larger write is proposed alone.
const LOADS_IN_FLIGHT: usize = 3;

/// Minimum work of a write.
const ENTRY_WORK: u64 = 4 << 10;

/// Maximum time for which a heavy write delays the next one after it was applied.
const MAX_PAUSE_AFTER_WRITE: Duration = Duration::from_millis(250);

/// Reduces the current connection's debt by one turn. Returns true if there was debt, in which case the
/// request must wait for a turn.
fn pay_debt_if_any() -> bool {
    CurrentConnection::pay(DEBT_PER_TURN)
}

/// Shares the async threads, on which small reads and the checks of requests run.
#[derive(Debug)]
pub(crate) struct InlineTurns(FairSemaphore);

impl InlineTurns {
    pub(crate) fn new() -> InlineTurns {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        InlineTurns(FairSemaphore::new(2 * cores))
    }

    /// Runs `call` on this thread, with a limit on its work. A connection in debt waits for a turn first. See
    /// [`Reads::inline`](crate::Reads::inline).
    pub(crate) async fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let turn = if pay_debt_if_any() {
            Some(Box::pin(self.turn()).await)
        } else {
            None
        };

        let (result, work) = work::measure(|| work::within(INLINE_WORK, call));

        match turn {
            Some(turn) => turn.charge(work),
            None if work > FREE_WORK => CurrentConnection::owe(work - FREE_WORK),
            None => {}
        }
        result
    }

    async fn turn(&self) -> Permits {
        let _step = timeline::enter(CallStep::Admission);
        let turn = self.0.acquire(1, 1).await;
        // All requests of a connection run in one task. Yield, so that other connections run in between.
        yield_now().await;
        turn
    }
}

/// Estimates the work of applying an operation. Administrative operations count as cheap.
pub(crate) fn work_of(view: &StateView, op: &Op) -> u64 {
    match op {
        Op::Put(put) => cost::of_put(view, put),
        Op::DeleteRange(delete) => cost::of_delete(view, delete),
        // Both branches are replicated.
        Op::Txn(txn) => cost::of_txn(view, txn).max(txn.encoded_len() as u64),
        Op::LeaseRevoke(revoke) => match LeaseId::new(revoke.id) {
            Some(lease) => view.attachments().count_of(lease) as u64 * work::CHANGE,
            None => 0,
        },
        _ => 0,
    }
}

/// Returns whether a write is light, and earlier writes can't make it much heavier before it is applied.
fn is_light(entry: &LogEntry, work: u64) -> bool {
    if work > LIGHT_WORK {
        return false;
    }

    match &entry.op {
        Some(Op::Put(put)) => !put.ignore_value,
        Some(Op::Txn(txn)) => is_bounded(txn),
        _ => true,
    }
}

/// Returns whether a transaction neither compares a range nor keeps an old value, either of which may have any size.
fn is_bounded(txn: &TxnRequest) -> bool {
    let compares_range = txn
        .compare
        .iter()
        .any(|compare| !compare.range_end.is_empty());
    if compares_range {
        return false;
    }

    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.all(|op| match &op.request {
        Some(Request::RequestPut(put)) => !put.ignore_value,
        Some(Request::RequestTxn(nested)) => is_bounded(nested),
        _ => true,
    })
}

/// Shares the appliers of all members between the clients of this one, by limiting the work that they have proposed.
pub(crate) struct WriteTurns {
    /// Work that may be proposed without a turn.
    without_turn: Semaphore,
    /// Light writes have a queue of their own, so that they never wait for the turns of heavy ones.
    light: FairSemaphore,
    heavy: FairSemaphore,
    /// Limits heavy writes to about half of the applier's time, however long their round trips take.
    applier: Pacer,
    /// When a write that had a turn was last applied.
    applied_at: Mutex<Instant>,
}

impl WriteTurns {
    pub(crate) fn new() -> WriteTurns {
        WriteTurns {
            without_turn: Semaphore::new(LOAD as usize),
            light: FairSemaphore::new(LOAD as usize),
            heavy: FairSemaphore::new(LOAD as usize * LOADS_IN_FLIGHT),
            applier: Pacer::new(),
            applied_at: Mutex::new(Instant::now()),
        }
    }

    /// Admits a light write without a turn, unless its connection is in debt or too much such work is in flight.
    pub(crate) fn try_bypass(&self, entry: &LogEntry, work: u64) -> Option<Bypass<'_>> {
        let work = work.max(ENTRY_WORK);
        if !is_light(entry, work) || pay_debt_if_any() {
            return None;
        }

        let permits = self.without_turn.try_acquire_many(work as u32).ok()?;
        Some(Bypass {
            unpaid_work: Some(work),
            _permits: permits,
        })
    }

    /// Waits in the queue of light or of heavy writes, and returns the permits. For a heavy write, also
    /// returns the applier time that was reserved for it.
    async fn acquire(
        &self,
        store: &StateStore,
        entry: &LogEntry,
        mut work: u64,
    ) -> (Permits, Option<Duration>) {
        loop {
            let (permits, reserved_time) = if is_light(entry, work) {
                (self.light.acquire(work as usize, work).await, None)
            } else {
                // Weight the entry's size so that at most one `LOAD` of bytes is in flight: other writes
                // queue behind those bytes on disk and network.
                let needed = (entry.encoded_len() * LOADS_IN_FLIGHT).max(work as usize);
                let permits = self.heavy.acquire(needed, work).await;

                let reserved_time = applier_time(work.min(LOAD));
                self.applier.take(reserved_time).await;
                (permits, Some(reserved_time))
            };

            // Keys may have been added during the wait. If the work has more than doubled, release the
            // permits and queue again.
            let estimate = match &entry.op {
                Some(op) => work::within(INLINE_WORK, || work_of(&store.view(), op)),
                None => 0,
            };
            if estimate / 2 <= work {
                return (permits, reserved_time);
            }
            work = estimate;
        }
    }

    /// Waits for the current client's turn to propose a write of about `work`. Cancel safe.
    ///
    /// # Errors
    /// Returns `Timeout` if no write that had a turn is applied for `limit`, as when there is no quorum. A queue that
    /// keeps moving doesn't time out.
    pub(crate) async fn wait(
        self: &Arc<Self>,
        store: &StateStore,
        limit: Duration,
        entry: &LogEntry,
        work: u64,
    ) -> Result<Turn, EtcdError> {
        let arrived = Instant::now();
        let mut acquiring = pin!(self.acquire(store, entry, work.max(ENTRY_WORK)));

        loop {
            // The deadline may move during the wait, so it is read again afterwards.
            let acquired = timeout_at(self.deadline(arrived, limit), &mut acquiring).await;
            if self.deadline(arrived, limit) <= Instant::now() {
                return Err(EtcdError::Timeout);
            }

            if let Ok((permits, reserved_time)) = acquired {
                return Ok(Turn {
                    turns: self.clone(),
                    permits,
                    reserved_time,
                    deadline: self.deadline(arrived, limit),
                });
            }
        }
    }

    /// Returns the time at which a write times out, unless another write with a turn is applied before then.
    fn deadline(&self, arrived: Instant, limit: Duration) -> Instant {
        arrived.max(*self.applied_at.lock()) + limit
    }
}

/// Permission to propose a light write without a turn.
///
/// A write is applied even if its caller is cancelled, which returns the permits early. Dropping this before
/// [`Bypass::end`] therefore adds the write's work to the connection's debt.
pub(crate) struct Bypass<'a> {
    unpaid_work: Option<u64>,
    _permits: SemaphorePermit<'a>,
}

impl Bypass<'_> {
    /// Returns the permits after the write has ended.
    pub(crate) fn end(mut self) {
        self.unpaid_work = None;
    }
}

impl Drop for Bypass<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.unpaid_work {
            CurrentConnection::owe(work);
        }
    }
}

/// A client's turn to propose a write.
pub(crate) struct Turn {
    turns: Arc<WriteTurns>,
    permits: Permits,
    /// Applier time reserved for a heavy write.
    reserved_time: Option<Duration>,
    /// Time at which the write times out.
    pub(crate) deadline: Instant,
}

impl Turn {
    /// Ends the turn, and charges the client for the `work` that its write really caused.
    pub(crate) fn end(self, work: u64, error: Option<&ProposeError>) {
        // Any result but a timeout shows that the queue is moving, which extends the deadlines of waiting
        // writes.
        if !matches!(error, Some(ProposeError::Etcd(EtcdError::Timeout))) {
            *self.turns.applied_at.lock() = Instant::now();
        }

        self.permits.charge(work);
        if let Some(reserved_time) = self.reserved_time {
            self.turns
                .applier
                .correct(reserved_time, applier_time(work).min(MAX_PAUSE_AFTER_WRITE));
        }
    }
}

/// Returns the applier time to reserve for `work`: a nanosecond per unit, doubled so that half of the time
/// remains for light writes.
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
        let inline = InlineTurns::new();
        let done = Cell::new(0);
        let expensive = || {
            work::add(INLINE_WORK);
            done.set(done.get() + 1);
        };
        CurrentConnection::scope(ClientId::default(), async {
            let mut reads = Box::pin(join_all((0..20).map(|_| inline.run(expensive))));
            assert!(reads.as_mut().now_or_never().is_none());
            assert_eq!(done.get(), 1, "the others wait for their turns");
            let of_another = CurrentConnection::scope(ClientId::default(), inline.run(|| ()));
            assert!(of_another.now_or_never().is_some());
            reads.await;
            join_all((0..20).map(|_| inline.run(|| ()))).await;
            assert!(
                inline.run(|| ()).now_or_never().is_some(),
                "the debt is paid"
            );
        })
        .await;
    }
}
