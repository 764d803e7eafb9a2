//! Measures the other members every few seconds: replication progress, round-trip time and clocks.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::peerpb::ProgressResponse;
use tokio::time::{sleep, timeout};

use super::Membership;
use super::timekeeping::{Comparisons, Reading};

/// Interval of the measurements, as in etcd.
const PERIOD: Duration = Duration::from_secs(4);

impl Membership {
    /// Measures the other members until stopped.
    pub(crate) async fn measure_others(self: Arc<Self>) {
        self.set_clock().await;
        let mut comparisons = Comparisons::default();
        loop {
            sleep(PERIOD).await;
            self.measure(&mut comparisons).await;
        }
    }

    async fn measure(&self, comparisons: &mut Comparisons) {
        let others = self.local.other_members();
        let leads = self.local.is_leader() && !others.is_empty();
        let ProgressResponse {
            committed,
            followers,
        } = if leads {
            self.backend.followers().await.unwrap_or_default()
        } else {
            Default::default()
        };
        self.local.metrics.followers.set(committed, &followers);
        let readings = join_all(others.into_iter().map(|other| self.probe(other))).await;
        self.compare_clocks(
            &readings.into_iter().flatten().collect::<Vec<_>>(),
            comparisons,
        )
        .await;
    }

    /// Reads the clocks of another member.
    pub(super) async fn probe(&self, member: u64) -> Option<Reading> {
        let (clocks, read) = timeout(PERIOD, self.backend.clocks(member)).await.ok()??;
        let origin = |unix_ms| self.local.clock.origin_within(unix_ms, &read);
        let system = origin(clocks.system_unix_ms);
        let cluster = clocks.cluster_unix_ms.map(origin);
        Some(Reading {
            member,
            system,
            cluster,
            is_doubtful: clocks.doubtful,
        })
    }
}
