//! Makes a write wait for the backlogs that it adds to, on any member; see docs/design/watch.md#backpressure.

mod lateness;
mod schedule;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::{Backlog, Backlogs};
use stentor_proto::storagepb::log_entry::Op;
use stentor_transport::{ClientId, WorkAccount};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub use self::lateness::{Delivery, Lateness, TICK};
pub(crate) use self::schedule::Reason;
use self::schedule::Schedule;
pub use self::schedule::{FADE, MAX_BACKLOG_BYTES};
use crate::metrics::Metrics;
use crate::node::Node;

/// Interval at which the other members are told of backlogs.
const TELL_INTERVAL: Duration = Duration::from_millis(100);

/// Collects the reports of backlogs, and delays writes accordingly.
#[derive(Default)]
pub struct Backpressure {
    /// Number of waiting writes of each client that has any. Locked before `schedule`.
    waiting: Mutex<BTreeMap<ClientId, usize>>,
    schedule: Mutex<Schedule>,
    reported: Notify,
}

impl Backpressure {
    /// Adds or updates a backlog. Repeat it at each [`TICK`] while the backlog lasts.
    pub fn report(&self, backlog: Backlog) {
        self.schedule.lock().report(Instant::now(), None, backlog);
        self.reported.notify_one();
    }

    /// Adds or updates the backlogs of another member.
    pub(crate) fn receive(&self, Backlogs { member, backlogs }: Backlogs) {
        backlogs.into_iter().for_each(|backlog| self.schedule.lock().report(Instant::now(), Some(member), backlog));
    }

    /// Waits until a write of the current client may be proposed. Cancel safe.
    pub(crate) async fn admit(&self, op: &Op, metrics: &Metrics) {
        let client = WorkAccount::client();
        let (wait, reason) = {
            let mut waiting = self.waiting.lock();
            // Clients get equal shares, and so do the writes of a client.
            let shares = waiting.get(&client).map_or(waiting.len() + 1, |own| waiting.len() * (own + 1));
            let Some(wait) = self.schedule.lock().book(Instant::now(), op, shares) else { return };
            *waiting.entry(client).or_default() += 1;
            wait
        };
        scopeguard::defer! {
            let mut waiting = self.waiting.lock();
            if let Some(own @ 2..) = waiting.remove(&client) {
                waiting.insert(client, own - 1);
            }
        }
        metrics.slowed_seconds[reason as usize].inc_by(wait.as_secs_f64());
        // Boxed, so that it doesn't enlarge the future of every write.
        Box::pin(sleep(wait)).await;
    }
}

/// Passes this member's reports on to the others. Never returns.
pub(crate) async fn tell_others(node: Arc<Node>) {
    let Backpressure { schedule, reported, .. } = &node.local.backpressure;
    let mut told = Instant::now();
    loop {
        reported.notified().await;
        let backlogs = schedule.lock().own_since(std::mem::replace(&mut told, Instant::now()));
        if !backlogs.is_empty() {
            let request = Request::Backlogs(Backlogs { member: node.local.id(), backlogs });
            let tell = |member| node.replication.backend.call(member, request.clone());
            let calls = join_all(node.local.other_members().into_iter().map(tell));
            // A member that misses this request gets the next one.
            let _ = tokio::join!(timeout(TELL_INTERVAL, calls), sleep(TELL_INTERVAL));
        }
    }
}
