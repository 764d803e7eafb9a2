//! Shares the applier's time between the clients of this member.
//!
//! Writes are applied one at a time and in the order of the log, so whatever is fair must happen before they are
//! proposed. **A write takes permits for the [work] that it will cause, and holds them until it is applied**, times out
//! or is [stranded](crate::propose), whether or not its caller still waits. That limits the work that is ahead of a new write, and
//! the memory of queued entries.
//!
//! Light and heavy writes wait in separate *lanes*, so that a small put never waits for the round trip of a large
//! delete. A heavy write returns its permits only after a pause, which leaves about half of the applier's time to
//! light writes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use stentor_mvcc::LeaseId;
use stentor_mvcc::internal::{cost, work};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{TxnRequest, request_op::Request};
use stentor_proto::storagepb::{AuthChange, LogEntry, auth_change::Change, log_entry::Op};
use stentor_state::{StateStore, StateView};
use stentor_transport::{FairSemaphore, Gate, Permits, ReservedMemory};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::inline::MAX_INLINE_WORK;

/// Minimum work of a write. Guessed from the cost of a small put, apart from its network traffic.
const MIN_WORK: u64 = 4 << 10;

/// Maximum work of a light write. Guessed: it covers a put of 100 kB, and so the objects of Kubernetes.
const MAX_LIGHT_WORK: u64 = 128 << 10;
const _: () = assert!(MIN_WORK <= MAX_LIGHT_WORK);

/// Work of the light writes in flight. Guessed: 4,096 small puts are enough to keep distant members busy.
const LIGHT_LANE_WORK: usize = 16 << 20;

/// Number of the smallest writes that fill the light lane.
pub(crate) const MAX_LIGHT_WRITES: usize = LIGHT_LANE_WORK / MIN_WORK as usize;

/// Work of the heavy writes in flight. Guessed: a third is applied while the rest is being replicated.
const HEAVY_LANE_WORK: usize = 22 << 20;

/// Bytes in flight in each lane. Other writes queue behind them on disks and links. Measured with `bench floods`: with
/// 8 MiB of heavy writes, a small put takes a seventh longer in `flood-uploads`, and with 16 MiB of light ones, half as
/// long again in `flood-abandoned`. `far-flood` shows whether these bytes still fill a long link.
const LANE_BYTES: usize = 7_700_000;

/// Applier time that heavy writes may use at once after a pause, before they are paced. Guessed: it spares the writes of
/// a moderate load a timer each.
const BURST: Duration = Duration::from_millis(16);

/// Maximum time for which one heavy write delays the next after it was applied. Guessed.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Estimates the work of applying an operation. Administrative operations count as cheap.
pub(crate) fn work_of(view: &StateView, op: &Op) -> u64 {
    match op {
        Op::Put(put) => cost::of_put(view, put),
        Op::DeleteRange(delete) => cost::of_delete(view, delete),
        Op::Txn(txn) => cost::of_txn(view, txn),
        Op::LeaseRevoke(revoke) => match LeaseId::new(revoke.id) {
            Some(lease) => view.attachments().count_of(lease) as u64 * work::CHANGE,
            None => 0,
        },
        _ => 0,
    }
}

/// Returns whether a write is light, and earlier writes can't make it much heavier before it is applied.
fn is_light(entry: &LogEntry, work: u64) -> bool {
    if work > MAX_LIGHT_WORK {
        return false;
    }

    match &entry.op {
        Some(Op::Put(put)) => !put.ignore_value,
        Some(Op::Txn(txn)) => is_bounded(txn),
        Some(Op::Auth(change)) => !rewrites_account(change),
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

/// Returns whether a change may write a whole user or role again, as a put with `ignore_value` does with its value.
fn rewrites_account(change: &AuthChange) -> bool {
    !matches!(change.change, Some(Change::Login(_)))
}

/// Returns how many existing values or accounts an entry writes again.
fn count_kept_values(entry: &LogEntry) -> usize {
    fn in_txn(txn: &TxnRequest) -> usize {
        let ops = txn.success.iter().chain(&txn.failure);
        ops.map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put.ignore_value.into(),
            Some(Request::RequestTxn(nested)) => in_txn(nested),
            _ => 0,
        })
        .sum()
    }

    match &entry.op {
        Some(Op::Put(put)) => put.ignore_value.into(),
        Some(Op::Txn(txn)) => in_txn(txn),
        Some(Op::Auth(change)) => rewrites_account(change).into(),
        _ => 0,
    }
}

/// The gate at which writes wait for the applier.
pub(crate) struct ApplierGate {
    /// The size to assume for a value that a put keeps. See [`ApplierGate::new`].
    kept_value_bytes: usize,
    /// Half of the light lane, for which nobody waits. That spares many writes of a flood the cost of the queue. Without
    /// it, the member falls so far behind in `flood-puts` that it spends its time on refusing calls.
    light_without_queue: FairSemaphore,
    light: FairSemaphore,
    heavy: FairSemaphore,
    /// The time at which the heavy writes so far will have used only half of the applier's time.
    paced_until: Mutex<Instant>,
    /// When a write of a client was last applied.
    applied_at: Mutex<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Light,
    Heavy,
}

impl Lane {
    fn permits(self) -> usize {
        match self {
            Lane::Light => LIGHT_LANE_WORK,
            Lane::Heavy => HEAVY_LANE_WORK,
        }
    }
}

/// What a write needs at the gate.
struct Demand {
    lane: Lane,
    permits: usize,
    work: u64,
}

impl Demand {
    /// Each value that the entry keeps with `ignore_value` counts as `kept_value_bytes`.
    fn of(entry: &LogEntry, work: u64, kept_value_bytes: usize) -> Demand {
        // Each byte counts whatever the operation, since only the permits limit the memory of queued entries.
        let bytes = entry.encoded_len();
        let work = work.max(bytes as u64).max(MIN_WORK);
        let lane = if is_light(entry, work) {
            Lane::Light
        } else {
            Lane::Heavy
        };

        // A write takes its share of the lane's work or of its bytes, whichever is larger.
        let bytes = match lane {
            Lane::Light => bytes,
            Lane::Heavy => bytes + kept_value_bytes * count_kept_values(entry),
        };
        let permits_for_bytes = bytes.saturating_mul(lane.permits()) / LANE_BYTES;
        Demand {
            lane,
            permits: permits_for_bytes.max(work as usize),
            work,
        }
    }
}

impl ApplierGate {
    /// Creates a gate whose lanes have their usual sizes, divided by `divisor`.
    ///
    /// If all admitted writes may have to be applied at once, as a row of a journal is, pass the size of the largest
    /// value as `kept_value_bytes`: an earlier write may yet give that size to a value that a put keeps. Otherwise pass 0.
    pub(crate) fn new(divisor: usize, kept_value_bytes: usize) -> ApplierGate {
        ApplierGate {
            kept_value_bytes,
            light_without_queue: FairSemaphore::new(Lane::Light.permits() / 2 / divisor),
            light: FairSemaphore::new(Lane::Light.permits() / 2 / divisor),
            heavy: FairSemaphore::new(Lane::Heavy.permits() / divisor),
            paced_until: Mutex::new(Instant::now()),
            applied_at: Mutex::new(Instant::now()),
        }
    }

    /// Admits a write of about `work` that may take `limit`, unless it would have to wait.
    pub(crate) fn try_enter(
        self: &Arc<Self>,
        limit: Duration,
        entry: &LogEntry,
        work: u64,
    ) -> Option<WritePermit> {
        let demand = Demand::of(entry, work, self.kept_value_bytes);
        let semaphore = match demand.lane {
            Lane::Light => &self.light_without_queue,
            Lane::Heavy => &self.heavy,
        };
        let permits = semaphore.try_acquire(demand.permits, demand.work)?;
        Some(self.permit(demand.lane, permits, Instant::now() + limit))
    }

    /// Waits until the current client may propose a write of about `work`. Cancel safe.
    ///
    /// # Errors
    /// Returns `Timeout` if no write is applied for `limit`, as when there is no quorum. A queue that keeps moving
    /// doesn't time out.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        store: &StateStore,
        limit: Duration,
        entry: &LogEntry,
        work: u64,
    ) -> Result<WritePermit, EtcdError> {
        let waiting = Gate::Applier.enter();
        let arrived = Instant::now();
        let mut acquiring = pin!(self.acquire(store, entry, work));

        loop {
            let acquired = timeout_at(self.deadline(arrived, limit), &mut acquiring).await;

            // The deadline may have moved during the wait.
            let deadline = self.deadline(arrived, limit);
            if deadline <= Instant::now() {
                return Err(EtcdError::Timeout);
            }
            if let Ok((lane, permits)) = acquired {
                waiting.pass();
                return Ok(self.permit(lane, permits, deadline));
            }
        }
    }

    async fn acquire(&self, store: &StateStore, entry: &LogEntry, work: u64) -> (Lane, Permits) {
        let mut demand = Demand::of(entry, work, self.kept_value_bytes);
        loop {
            let permits = self
                .lane(demand.lane)
                .acquire(demand.permits, demand.work)
                .await;

            // Keys may have been added during the wait. If the work has more than doubled, release the permits and queue
            // again.
            let estimate = match &entry.op {
                Some(op) => work::within(MAX_INLINE_WORK, || work_of(&store.view(), op)),
                None => 0,
            };
            if estimate / 2 <= demand.work {
                return (demand.lane, permits);
            }
            demand = Demand::of(entry, estimate, self.kept_value_bytes);
        }
    }

    /// Returns the number of permits that writes hold, in all lanes.
    pub(crate) fn permits_in_use(&self) -> usize {
        self.light_without_queue.in_use() + self.light.in_use() + self.heavy.in_use()
    }

    /// Returns whether both light and heavy writes have to wait.
    pub(crate) fn is_full(&self) -> bool {
        self.light.is_full() && self.heavy.is_full()
    }

    fn lane(&self, lane: Lane) -> &FairSemaphore {
        match lane {
            Lane::Light => &self.light,
            Lane::Heavy => &self.heavy,
        }
    }

    fn permit(self: &Arc<Self>, lane: Lane, permits: Permits, deadline: Instant) -> WritePermit {
        WritePermit {
            gate: self.clone(),
            lane,
            permits: Arc::new(permits),
            reserved_memory: ReservedMemory::current(),
            deadline,
        }
    }

    /// Returns the time at which a write times out, unless another write is applied before then.
    fn deadline(&self, arrived: Instant, limit: Duration) -> Instant {
        arrived.max(*self.applied_at.lock()) + limit
    }

    /// Books the applier's time for a heavy write that was applied `at` this time. Returns when its permits are free.
    fn pace(&self, at: Instant, work: u64) -> Instant {
        // A unit of work is about a nanosecond. Booking twice that leaves half of the time to light writes.
        let booked = (2 * Duration::from_nanos(work)).min(MAX_PAUSE);

        let mut paced_until = self.paced_until.lock();
        *paced_until = at.max(*paced_until) + booked;
        paced_until.checked_sub(BURST).unwrap_or(at)
    }
}

/// The right to propose one write. Dropping it returns the permits, for a write that won't be applied.
pub(crate) struct WritePermit {
    gate: Arc<ApplierGate>,
    lane: Lane,
    permits: Arc<Permits>,
    /// The reservations of the write's call at the earlier gates.
    reserved_memory: Option<ReservedMemory>,
    /// Time at which the write times out.
    pub(crate) deadline: Instant,
}

impl WritePermit {
    /// Returns a guard that keeps the permits taken too, for a copy of the entry that may outlive the write.
    pub(crate) fn share(&self) -> Arc<Permits> {
        self.permits.clone()
    }

    /// Gives up the write's place in this gate and in all earlier ones, although its call goes on.
    pub(crate) fn leave_all_gates(self) {
        if let Some(reserved_memory) = &self.reserved_memory {
            reserved_memory.release();
        }
    }

    /// Records that the write was applied `at` this time, and charges its client for the `work` that it really caused.
    pub(crate) fn applied(self, at: Instant, work: u64) {
        let mut applied_at = self.gate.applied_at.lock();
        *applied_at = at.max(*applied_at);
        drop(applied_at);

        self.permits.charge(work);
        if self.lane == Lane::Light {
            return;
        }

        let free_at = self.gate.pace(at, work);
        if free_at > at {
            // This task needs no owner, since it only holds the permits, and ends by itself.
            tokio::spawn(async move {
                sleep_until(free_at).await;
                drop(self.permits);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(7);

    /// Takes a permit for a write of this much work, and lets an applier that takes no time apply it.
    async fn write(gate: &Arc<ApplierGate>, work: u64) {
        let demand = Demand::of(&LogEntry::default(), work, 0);
        let permits = gate.lane(demand.lane).acquire(demand.permits, work).await;
        let permit = gate.permit(demand.lane, permits, Instant::now() + LIMIT);
        permit.applied(Instant::now(), work);
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_writes_get_half_of_the_time_and_light_ones_pass_them() {
        const MILLISECOND_OF_WORK: u64 = 1_000_000;
        let gate = Arc::new(ApplierGate::new(1, 0));
        let begun = Instant::now();

        let heavy = join_all((0..1_000).map(|_| write(&gate, MILLISECOND_OF_WORK)));
        let light = async {
            sleep_until(begun + Duration::from_secs(1)).await;
            assert!(
                gate.try_enter(LIMIT, &LogEntry::default(), MILLISECOND_OF_WORK)
                    .is_none()
            );
            assert!(gate.try_enter(LIMIT, &LogEntry::default(), 0).is_some());
        };
        tokio::join!(heavy, light);

        let elapsed = begun.elapsed();
        assert!(
            (1_900..=2_000).contains(&elapsed.as_millis()),
            "{elapsed:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_after_a_huge_write_is_limited() {
        let gate = Arc::new(ApplierGate::new(1, 0));
        let begun = Instant::now();
        write(&gate, 60_000_000_000).await;
        write(&gate, 2 * MAX_LIGHT_WORK).await;
        assert!((MAX_PAUSE / 2..=MAX_PAUSE).contains(&begun.elapsed()));
    }
}
