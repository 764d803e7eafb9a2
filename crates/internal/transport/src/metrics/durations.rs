//! Histograms of durations. An observation takes two additions and no lock.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// Histogram of durations in seconds. Clones share the same counts.
#[derive(Clone, Debug)]
pub struct Durations(Arc<HistogramCounts>);

#[derive(Debug)]
struct HistogramCounts {
    /// Upper bounds in nanoseconds, ascending, and counts. The last bucket is unbounded.
    buckets: Box<[(u64, AtomicU64)]>,
    sum_nanos: AtomicU64,
}

impl Durations {
    /// Creates a histogram with these upper bounds, in ascending seconds, and one bucket for longer durations.
    pub fn new(bounds: impl IntoIterator<Item = f64>) -> Durations {
        let nanos = bounds
            .into_iter()
            .map(|bound| Duration::from_secs_f64(bound).as_nanos() as u64);
        let buckets = nanos
            .chain([u64::MAX])
            .map(|bound| (bound, AtomicU64::new(0)))
            .collect();

        Durations(Arc::new(HistogramCounts {
            buckets,
            sum_nanos: AtomicU64::new(0),
        }))
    }

    /// Counts one duration.
    pub fn observe(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let buckets = &self.0.buckets;
        let index = buckets.partition_point(|(bound, _)| *bound < nanos);

        if let Some((_, count)) = buckets.get(index) {
            count.fetch_add(1, Relaxed);
            self.0.sum_nanos.fetch_add(nanos, Relaxed);
        }
    }

    /// Returns the number of durations in the buckets whose upper bound is above `bound`.
    pub fn count_above(&self, bound: Duration) -> u64 {
        let slower_buckets = self
            .0
            .buckets
            .iter()
            .filter(|(nanos, _)| u128::from(*nanos) > bound.as_nanos());
        slower_buckets.map(|(_, count)| count.load(Relaxed)).sum()
    }
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// Converts the upper bound of a bucket. That of the last bucket is infinite.
fn bound_seconds(nanos: u64) -> f64 {
    if nanos == u64::MAX {
        f64::INFINITY
    } else {
        seconds(nanos)
    }
}

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let buckets: Vec<_> = self
            .0
            .buckets
            .iter()
            .map(|(nanos, count)| (bound_seconds(*nanos), count.load(Relaxed)))
            .collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = seconds(self.0.sum_nanos.load(Relaxed));

        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl TypedMetric for Durations {
    const TYPE: MetricType = MetricType::Histogram;
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn durations_count_in_every_matching_bucket() {
        let durations = Durations::new([0.0001, 0.25, 1.0]);
        for millis in [0, 250, 251, 3_600_000] {
            durations.observe(Duration::from_millis(millis));
        }
        assert_eq!(
            [0, 250].map(|millis| durations.count_above(Duration::from_millis(millis))),
            [4, 2]
        );

        let mut registry = Registry::default();
        registry.register("d", "d", durations);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();

        let lines: Vec<_> = text.lines().filter(|line| line.starts_with("d_")).collect();
        assert_eq!(
            lines,
            [
                "d_sum 3600.501",
                "d_count 4",
                "d_bucket{le=\"0.0001\"} 1",
                "d_bucket{le=\"0.25\"} 2",
                "d_bucket{le=\"1.0\"} 3",
                "d_bucket{le=\"+Inf\"} 4",
            ]
        );
    }
}
