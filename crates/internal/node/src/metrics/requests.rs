//! Durations of requests by kind.

use std::sync::OnceLock;
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::registry::Registry;
use stentor_proto::storagepb::log_entry::Op;
use stentor_transport::metrics::Durations;

use super::{Register as _, from_1_ms};

/// Kind of a request, by the names that etcd gives them.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub enum RequestKind {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
}

/// The kinds by the names that etcd gives them.
const KINDS: [&str; 10] = [
    "Range",
    "ReadonlyTxn",
    "Put",
    "DeleteRange",
    "Txn",
    "Compaction",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "Alarm",
];

impl RequestKind {
    /// Returns the kind of a log entry, or `None` if etcd doesn't measure it.
    pub(crate) fn of(op: &Op) -> Option<RequestKind> {
        Some(match op {
            Op::Put(_) => RequestKind::Put,
            Op::DeleteRange(_) => RequestKind::DeleteRange,
            Op::Txn(_) => RequestKind::Txn,
            Op::Compact(_) => RequestKind::Compaction,
            Op::LeaseGrant(_) => RequestKind::LeaseGrant,
            Op::LeaseRevoke(_) => RequestKind::LeaseRevoke,
            Op::LeaseCheckpoint(_) => RequestKind::LeaseCheckpoint,
            Op::Alarm(_) => RequestKind::Alarm,
            Op::ClockJump(_)
            | Op::JournalCursor(_)
            | Op::Member(_)
            | Op::Auth(_)
            | Op::Freeze(_)
            | Op::Relayed(_)
            | Op::BeginEpoch(_)
            | Op::BeginLineage(_) => return None,
        })
    }
}

/// Metrics `etcd_server_request_duration_seconds` and similar ones.
#[derive(Debug)]
pub struct RequestMetrics {
    completed: ByKind<2>,
    applied: ByKind<3>,
    /// Durations of failed and of successful reads.
    ranges: [Durations; 2],
}

impl RequestMetrics {
    pub(super) fn new(registry: &mut Registry) -> RequestMetrics {
        let completed = registry.add_with(
            Family::<_, _>::new_with_constructor(from_1_ms),
            "etcd_server_request_duration_seconds",
            "Latency of Range and Txn reads, and of key-value, lease and alarm proposals",
        );
        let applied = registry.add_with(
            Family::<_, _>::new_with_constructor(from_100_us),
            "etcd_server_apply_duration_seconds",
            "Duration of applying the batch that contains a key-value, lease or alarm request",
        );
        let ranges = registry.add_with(
            Family::<_, _>::new_with_constructor(from_100_us),
            "etcd_server_range_duration_seconds",
            "Duration of reading from the store for a Range call",
        );

        RequestMetrics {
            completed: ByKind::new(completed, |kind, success| {
                [("type", kind), ("success", success)]
            }),
            applied: ByKind::new(applied, |kind, success| {
                [("version", "v3"), ("op", kind), ("success", success)]
            }),
            ranges: ["false", "true"]
                .map(|success| ranges.get_or_create_owned(&[("success", success)])),
        }
    }

    /// Records how long a request took to complete.
    pub fn completed(&self, kind: RequestKind, is_ok: bool, took: Duration) {
        self.completed.observe(kind, is_ok, took);
    }

    /// Records how long a log entry took to apply.
    pub(crate) fn applied(&self, kind: RequestKind, is_ok: bool, took: Duration) {
        self.applied.observe(kind, is_ok, took);
    }

    /// Records how long a range took to read.
    pub fn range_read(&self, is_ok: bool, took: Duration) {
        self.ranges[usize::from(is_ok)].observe(took);
    }
}

fn from_100_us() -> Durations {
    Durations::new(exponential_buckets(0.0001, 2.0, 20))
}

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// Durations by kind and success. A time series appears with its first observation, as in etcd.
#[derive(Debug)]
struct ByKind<const N: usize> {
    family: Family<Labels<N>, Durations>,
    labels: fn(&'static str, &'static str) -> Labels<N>,
    series: [[OnceLock<Durations>; 2]; KINDS.len()],
}

impl<const N: usize> ByKind<N> {
    fn new(
        family: Family<Labels<N>, Durations>,
        labels: fn(&'static str, &'static str) -> Labels<N>,
    ) -> ByKind<N> {
        ByKind {
            family,
            labels,
            series: Default::default(),
        }
    }

    fn observe(&self, kind: RequestKind, is_ok: bool, took: Duration) {
        let series = self.series[kind as usize][usize::from(is_ok)].get_or_init(|| {
            let success = if is_ok { "true" } else { "false" };
            let labels = (self.labels)(KINDS[kind as usize], success);
            self.family.get_or_create_owned(&labels)
        });
        series.observe(took);
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{metrics, text};
    use super::*;

    #[test]
    fn request_durations_match_etcds_labels_and_buckets() {
        let (registry, metrics) = metrics();
        assert!(!text(&registry).contains("etcd_server_apply_duration_seconds_count"));

        metrics
            .requests
            .completed(RequestKind::Range, true, Duration::from_millis(3));
        metrics
            .requests
            .applied(RequestKind::LeaseGrant, false, Duration::from_micros(150));
        metrics.requests.range_read(true, Duration::from_secs(60));

        let text = text(&registry);
        for line in [
            r#"etcd_server_request_duration_seconds_bucket{le="0.002",type="Range",success="true"} 0"#,
            r#"etcd_server_request_duration_seconds_bucket{le="8.192",type="Range",success="true"} 1"#,
            r#"etcd_server_apply_duration_seconds_bucket{le="0.0002",version="v3",op="LeaseGrant",success="false"} 1"#,
            r#"etcd_server_range_duration_seconds_bucket{le="52.4288",success="true"} 0"#,
            r#"etcd_server_range_duration_seconds_bucket{le="+Inf",success="true"} 1"#,
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing in\n{text}"
            );
        }
    }
}
