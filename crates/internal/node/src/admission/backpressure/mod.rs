//! Makes a write wait for the backlogs that it adds to, on any member; see docs/design/watch.md#backpressure.

mod lateness;
mod schedule;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use parking_lot::Mutex;
use stentor_proto::peerpb::{Backlog, Backlogs};
use stentor_proto::storagepb::log_entry::Op;
use stentor_transport::{ClientId, WorkAccount};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub use self::lateness::{Delivery, Lateness, TICK};
use self::schedule::Schedule;
pub use self::schedule::{FADE, MAX_BACKLOG_BYTES};
use crate::metrics::Metrics;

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
        backlogs.into_iter().for_each(|backlog| {
            self.schedule
                .lock()
                .report(Instant::now(), Some(member), backlog)
        });
    }

    /// Waits until a write of the current client may be proposed. Cancel safe.
    pub(crate) async fn admit(&self, op: &Op, metrics: &Metrics) {
        let client = WorkAccount::client();
        let (wait, reason) = {
            let mut waiting = self.waiting.lock();
            // Clients get equal shares, and so do the writes of a client.
            let shares = waiting
                .get(&client)
                .map_or(waiting.len() + 1, |own| waiting.len() * (own + 1));
            let Some(wait) = self.schedule.lock().book(Instant::now(), op, shares) else {
                return;
            };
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

    /// Waits for a report of this member, and returns its backlogs that were reported after `since`. Then sets `since`
    /// to now. Cancel safe.
    pub(crate) async fn next_own(&self, since: &mut Instant) -> Vec<Backlog> {
        self.reported.notified().await;
        self.schedule
            .lock()
            .own_since(std::mem::replace(since, Instant::now()))
    }
}
