//! Makes a write wait for the backlogs that it adds to on the member that has received it; see
//! docs/design/watch.md#backpressure.

mod backlog;
mod lateness;
mod schedule;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::storagepb::log_entry::Op;
use stentor_transport::timeline::{self, Step};
use stentor_transport::{ClientId, WorkAccount};
use tokio::time::{Instant, sleep};

pub use self::backlog::{Backlog, FanOut, MAX_BACKLOG_BYTES};
pub use self::lateness::{Delivery, Lateness, TICK};
pub use self::schedule::FADE;
use self::schedule::Schedule;
use crate::metrics::Metrics;

/// Collects the reports of backlogs, and delays writes accordingly.
pub struct Backpressure {
    /// Number of waiting writes of each client that has any. Locked before `schedule`.
    waiting: Mutex<BTreeMap<ClientId, usize>>,
    schedule: Mutex<Schedule>,
}

impl Backpressure {
    /// Creates backpressure under which no write waits longer than `max_wait`.
    pub(crate) fn new(max_wait: Duration) -> Backpressure {
        Backpressure {
            waiting: Mutex::default(),
            schedule: Mutex::new(Schedule::new(max_wait)),
        }
    }

    /// Adds or updates a backlog. Repeat it at each [`TICK`] while the backlog lasts.
    pub fn report(&self, backlog: Backlog) {
        self.schedule.lock().report(Instant::now(), backlog);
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
        let _step = timeline::enter(Step::Backpressure);
        // Boxed, so that it doesn't enlarge the future of every write.
        Box::pin(sleep(wait)).await;
    }
}
