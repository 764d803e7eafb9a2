//! Measures the other members every few seconds: replication progress and round-trip time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Membership;

/// Interval of the measurements, as in etcd.
const PERIOD: Duration = Duration::from_secs(4);

impl Membership {
    /// Measures the other members until stopped.
    pub(crate) async fn measure_others(self: Arc<Self>, stop: CancellationToken) {
        let measuring = async {
            loop {
                sleep(PERIOD).await;
                self.measure().await;
            }
        };
        stop.run_until_cancelled(measuring).await;
    }

    async fn measure(&self) {
        let others = self.local.other_members();
        let leads = self.leadership.is_leader() && !others.is_empty();
        let (committed, followers) =
            if leads { self.leadership.followers().await.unwrap_or_default() } else { Default::default() };
        self.local.metrics.followers.set(committed, &followers);
        join_all(others.into_iter().map(|other| self.time_answer(other))).await;
    }

    async fn time_answer(&self, of: u64) {
        let begun = Instant::now();
        // This call needs neither a disk nor another member. Failures show up in calls that do.
        if let Ok(Ok(_)) = timeout(PERIOD, self.peers.members(of)).await {
            self.local.metrics.network.answered(of, begun.elapsed());
        }
    }
}
