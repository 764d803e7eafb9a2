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

        // Only the leader reports the progress of followers. The others publish none, which removes these metrics.
        let progress = if self.local.is_leader() && !others.is_empty() {
            self.backend.followers().await.unwrap_or_default()
        } else {
            ProgressResponse::default()
        };
        self.local
            .metrics
            .followers
            .set(progress.committed, &progress.followers);

        let probes = others.into_iter().map(|other| self.probe(other));
        let readings: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        self.compare_clocks(&readings, comparisons).await;
    }

    /// Reads the clocks of another member.
    pub(super) async fn probe(&self, member: u64) -> Option<Reading> {
        let (clocks, read_within) = timeout(PERIOD, self.backend.clocks(member)).await.ok()??;

        let clock = &self.local.clock;
        let system = clock.origin_within(clocks.system_unix_ms, &read_within);
        let cluster = clocks
            .cluster_unix_ms
            .map(|unix_ms| clock.origin_within(unix_ms, &read_within));
        Some(Reading {
            member,
            system,
            cluster,
            is_doubtful: clocks.doubtful,
        })
    }
}
