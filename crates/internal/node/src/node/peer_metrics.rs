//! Measures the other members every few seconds: replication progress and round-trip time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Node;

/// Interval of the measurements, as in etcd.
const PERIOD: Duration = Duration::from_secs(4);

/// Measures the other members until stopped.
pub(crate) async fn run(node: Arc<Node>, stop: CancellationToken) {
    let measuring = async {
        loop {
            sleep(PERIOD).await;
            node.measure_members().await;
        }
    };
    stop.run_until_cancelled(measuring).await;
}

impl Node {
    async fn measure_members(&self) {
        let view = self.store.view();
        let others = view.members().iter().map(|member| member.id).filter(|id| *id != self.identity.member_id);
        let others: Vec<_> = others.collect();
        drop(view);
        let leads = self.is_leader() && !others.is_empty();
        let (committed, followers) =
            if leads { self.followers().await.unwrap_or_default() } else { Default::default() };
        self.metrics.followers.set(committed, &followers);
        join_all(others.into_iter().map(|other| self.time_answer(other))).await;
    }

    async fn time_answer(&self, of: u64) {
        let begun = Instant::now();
        // This call needs neither a disk nor another member. Failures show up in calls that do.
        if let Ok(Ok(_)) = timeout(PERIOD, self.peers().members(of)).await {
            self.metrics.network.answered(of, begun.elapsed());
        }
    }
}
