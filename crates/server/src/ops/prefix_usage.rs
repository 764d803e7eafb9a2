//! Measures the usage of prefixes for `stentorctl top` and for metrics, at a pace that keeps it cheap.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::history::{Breakdown, Error, KeyspaceUsage, Precision, usage};
use stentor_node::LocalState;
use stentor_proto::Revision;
use stentor_proto::peerpb::WatchedRanges;
use stentor_watch::engine::Hub;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::ops::metrics::MemberMetrics;

/// Pause after a measurement, as a multiple of its duration. Measuring then takes at most 0.5 % of a CPU.
const PAUSE_FACTOR: u32 = 200;

/// Assumed time to find and count a watcher.
const TIME_PER_WATCHER: Duration = Duration::from_nanos(500);

/// Minimum pause between two measurements.
const MIN_PAUSE: Duration = Duration::from_secs(2);

/// Minimum pause between two updates of the metrics.
const METRICS_PAUSE: Duration = Duration::from_secs(15);

/// Number of prefixes that are exported as metrics.
const EXPORTED_PREFIXES: usize = 20;

/// Result of [`measure`].
pub(crate) struct Measurement {
    pub(crate) revision: Revision,
    /// Bytes of the whole store that count towards the quota.
    pub(crate) used_bytes: u64,
    /// The part of `used_bytes` that leases take.
    pub(crate) lease_bytes: u64,
    /// The part of `used_bytes` that users and roles take.
    pub(crate) account_bytes: u64,
    pub(crate) breakdown: Breakdown,
    /// Time to wait before the next measurement.
    pub(crate) pause: Duration,
}

/// Counts the watchers of this member below a prefix. Blocks.
pub(crate) fn watched(local: &LocalState, hub: &Hub, prefix: &[u8]) -> WatchedRanges {
    stentor_mvcc::history::watched(&local.view(), prefix, |visit| {
        for stream in hub.streams() {
            stream.watchers(&mut |watcher| visit(&watcher.range));
        }
    })
}

/// Measures the keys below a prefix. `watched` has the watchers of each member. Blocks.
pub(crate) fn measure(
    local: &LocalState,
    prefix: &[u8],
    precision: Precision,
    watched: &[WatchedRanges],
) -> Result<Measurement, Error> {
    let begun = Instant::now();
    let view = local.view();
    let breakdown = usage(
        &view,
        prefix,
        precision,
        (local.environment.wall_unix_ms)(),
        view.clock_jumps(),
        watched,
    )?;

    // The watchers were counted before this call, so add an estimate of that time.
    let watchers = u32::try_from(breakdown.total.watchers.value).unwrap_or(u32::MAX);
    let work_time = begun.elapsed() + TIME_PER_WATCHER * watchers;

    Ok(Measurement {
        revision: view.revision(),
        used_bytes: view.used_bytes(),
        lease_bytes: view.lease_bytes(),
        account_bytes: view.auth().counted_bytes(),
        breakdown,
        pause: MIN_PAUSE.max(work_time * PAUSE_FACTOR),
    })
}

/// Updates the metrics of the largest prefixes below `prefix`. Never returns. Blocks its thread while it measures.
pub(crate) async fn export(
    local: Arc<LocalState>,
    hub: Arc<Hub>,
    prefix: String,
    metrics: MemberMetrics,
) {
    loop {
        let watched = [watched(&local, &hub, prefix.as_bytes())];
        let pause = match measure(&local, prefix.as_bytes(), Precision::Sampled, &watched) {
            Ok(measured) => {
                metrics
                    .prefixes
                    .set(largest_prefixes(measured.breakdown.rows));
                measured.pause.max(METRICS_PAUSE)
            }
            Err(error) => {
                warn!(%error, "can't measure the prefixes for --prefix-metrics");
                METRICS_PAUSE
            }
        };

        sleep(pause).await;
    }
}

fn largest_prefixes(mut rows: Vec<KeyspaceUsage>) -> Vec<KeyspaceUsage> {
    // Single keys come and go, and each one would be a new time series.
    rows.retain(|row| row.is_prefix);
    rows.sort_by_cached_key(|row| Reverse(row.stored_bytes.value));
    rows.truncate(EXPORTED_PREFIXES);
    rows
}
