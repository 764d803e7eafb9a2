//! Measures the usage of prefixes for `stentorctl top` and for metrics, at a pace that keeps it cheap.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use stentor_history::{Breakdown, Error, Precision, usage};
use stentor_node::Local;
use stentor_proto::{KeyRange, Revision};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::metrics::Metrics;
use crate::watchers::{OpenStream as _, Streams};

/// Pause after a measurement, as a multiple of its duration. Measuring then takes at most 0.5 % of a CPU.
const PAUSE_FACTOR: u32 = 200;

/// Minimum pause between two measurements.
const MIN_PAUSE: Duration = Duration::from_secs(2);

/// Minimum pause between two updates of the metrics.
const METRICS_PAUSE: Duration = Duration::from_secs(15);

/// Number of prefixes that are exported as metrics.
const EXPORTED: usize = 20;

/// Result of [`measure`].
pub(crate) struct Measurement {
    pub(crate) revision: Revision,
    pub(crate) breakdown: Breakdown,
    /// Time to wait before the next measurement.
    pub(crate) pause: Duration,
}

/// Measures the keys and watchers below a prefix. Blocks.
pub(crate) fn measure(
    local: &Local,
    streams: &impl Streams,
    prefix: &[u8],
    precision: Precision,
) -> Result<Measurement, Error> {
    let (begun, view) = (Instant::now(), local.view());
    let watchers = |visit: &mut dyn FnMut(&KeyRange)| {
        for stream in streams.streams() {
            stream.watchers(&mut |watcher| visit(&watcher.range));
        }
    };
    let breakdown = usage(&view, prefix, precision, (local.environment.wall_unix_ms)(), view.clock_jumps(), watchers)?;
    Ok(Measurement { revision: view.revision(), breakdown, pause: MIN_PAUSE.max(begun.elapsed() * PAUSE_FACTOR) })
}

/// Updates the metrics of the largest prefixes below `prefix` until stopped. Blocks its thread while it measures.
pub(crate) async fn export(
    local: Arc<Local>,
    streams: Arc<impl Streams>,
    prefix: String,
    metrics: Metrics,
    stop: CancellationToken,
) {
    loop {
        let pause = match measure(&local, &*streams, prefix.as_bytes(), Precision::Sampled) {
            Ok(Measurement { breakdown: Breakdown { mut rows, .. }, pause, .. }) => {
                // Single keys come and go, and each one would be a new time series.
                rows.retain(|row| row.is_prefix);
                rows.sort_by_key(|row| Reverse(row.bytes.value));
                rows.truncate(EXPORTED);
                metrics.prefixes.set(rows);
                pause.max(METRICS_PAUSE)
            }
            Err(error) => {
                warn!(%error, "can't measure the prefixes for --prefix-metrics");
                METRICS_PAUSE
            }
        };
        if stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
    }
}
