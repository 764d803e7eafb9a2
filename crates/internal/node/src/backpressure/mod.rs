//! Slows writes down while a member can't deliver or reclaim as fast as the cluster writes; see
//! docs/design/watch.md#backpressure.

mod controller;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::available_parallelism;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::storagepb::log_entry::Op;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub use self::controller::{Blame, Delivery, TICK};
use self::controller::{Controller, Rates};
use crate::node::Node;
use crate::pacer::Pacer;

/// Minimum weight of each operation of a write. Beyond that, it weighs as much as it has bytes.
const MIN_WEIGHT: usize = 4 << 10;

/// Weight per second and core that is always admitted.
const FLOOR_PER_CORE: f64 = 1_000.0 * MIN_WEIGHT as f64;

/// A reason to slow writes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backlog {
    /// Events that clients are ready to take.
    Watchers,
    /// Compacted history whose space is not reclaimed yet.
    Compaction,
    /// Any backlog of another member.
    OtherMember,
}

impl Backlog {
    pub(crate) const LABELS: [&str; 3] = ["watchers", "compaction", "other_member"];
}

/// Collects the reports of backlogs, and delays writes accordingly.
pub struct Backpressure {
    /// The lowest rate that was reported since the last tick.
    slowest: Mutex<Option<(Backlog, f64)>>,
    reported: Notify,
    /// Weight of the writes since the last tick.
    admitted: AtomicU64,
    /// Weight per second, or 0 for any amount.
    limit: AtomicU64,
    pacer: Pacer,
}

impl Backpressure {
    pub(crate) fn new() -> Backpressure {
        let pacer = Pacer::new();
        Backpressure { slowest: Mutex::new(None), reported: Notify::new(), admitted: 0.into(), limit: 0.into(), pacer }
    }

    /// Asks the cluster for at most this many revisions per second. Repeat it at each [`TICK`] while the backlog lasts.
    pub fn report(&self, backlog: Backlog, revisions_per_second: f64) {
        let mut slowest = self.slowest.lock();
        if revisions_per_second < slowest.map_or(f64::INFINITY, |(_, rate)| rate) {
            *slowest = Some((backlog, revisions_per_second));
            self.reported.notify_one();
        }
    }

    /// Waits until a write of the current client may be proposed. Cancel safe.
    pub(crate) async fn admit(&self, op: &Op) {
        let weight = match op {
            Op::Put(put) => put.encoded_len().max(MIN_WEIGHT),
            Op::Txn(txn) => txn.encoded_len().max(MIN_WEIGHT * txn.success.len().max(1)),
            // Deletes release locks and space, and end by themselves when no keys are left.
            _ => return,
        } as u64;
        if let Some(nanos) = weight.saturating_mul(1_000_000_000).checked_div(self.limit.load(Relaxed)) {
            Box::pin(self.pacer.take(Duration::from_nanos(nanos))).await;
        }
        self.admitted.fetch_add(weight, Relaxed);
    }
}

/// Adjusts the limit, and passes this member's reports on to the others. Sleeps while there are neither. Never returns.
pub(crate) async fn control(node: Arc<Node>) {
    let local = &node.local;
    let Backpressure { slowest, reported, admitted, limit, .. } = &local.backpressure;
    let mut controller = Controller::new(FLOOR_PER_CORE * available_parallelism().map_or(1, usize::from) as f64);
    let mut reason = Backlog::Watchers;
    // The request for the other members.
    let mut request = None;
    loop {
        if limit.load(Relaxed) == 0 && request.is_none() {
            reported.notified().await;
        }
        let begun = Instant::now();
        let first = local.view().revision().get();
        admitted.store(0, Relaxed);
        let tell = |member| request.clone().map(|request| node.replication.backend.call(member, request));
        let calls = join_all(local.other_members().into_iter().filter_map(tell));
        // A member that misses this request gets the next one.
        let _ = tokio::join!(timeout(TICK, calls), sleep(TICK));

        let seconds = begun.elapsed().as_secs_f64();
        if limit.load(Relaxed) > 0 {
            local.metrics.slowed_seconds[reason as usize].inc_by(seconds);
        }
        let (backlog, sustainable) = slowest.lock().take().unzip();
        reason = backlog.unwrap_or(reason);
        let revisions = (local.view().revision().get() - first) as f64 / seconds;
        let weight = admitted.load(Relaxed) as f64 / seconds;
        limit.store(controller.tick(Rates { revisions, sustainable, weight }).map_or(0, |limit| limit as u64), Relaxed);
        request = sustainable
            .filter(|rate| reason != Backlog::OtherMember && *rate < 2.0 * revisions)
            .map(|rate| Request::SlowDown(rate as u64));
    }
}
