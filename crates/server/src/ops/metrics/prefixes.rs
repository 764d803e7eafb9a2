//! Metrics `stentor_prefix_`: the usage of the largest prefixes.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use stentor_mvcc::history::KeyspaceUsage;

/// Maximum number of bytes of a prefix in a label.
const LABEL_BYTES: usize = 256;

/// Name, help text and value of each metric.
type Gauge = (&'static str, &'static str, fn(&KeyspaceUsage) -> f64);

const GAUGES: [Gauge; 6] = [
    (
        "stentor_prefix_keys",
        "Number of keys with the prefix",
        |usage| usage.keys as f64,
    ),
    (
        "stentor_prefix_bytes",
        "Size of the keys with the prefix and their values; may be estimated",
        |usage| usage.bytes.value as f64,
    ),
    (
        "stentor_prefix_history_bytes",
        "Size of the replaced and deleted versions of the prefix, which count towards the quota; may be estimated",
        |usage| usage.history_bytes.value as f64,
    ),
    (
        "stentor_prefix_versions",
        "Number of changes of the prefix in history",
        |usage| usage.versions as f64,
    ),
    (
        "stentor_prefix_writes_per_second",
        "Changes per second over the last 10 seconds; may be estimated",
        |usage| usage.writes_per_minute.value as f64 / 60.0,
    ),
    (
        "stentor_prefix_watchers",
        "Number of this member's watchers within the prefix; may be estimated",
        |usage| usage.watchers.value as f64,
    ),
];

/// Metrics of prefixes, which are missing unless `--prefix-metrics` is set. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PrefixMetrics(Arc<Mutex<Vec<KeyspaceUsage>>>);

impl PrefixMetrics {
    pub(super) fn new(registry: &mut Registry) -> PrefixMetrics {
        let metrics = PrefixMetrics::default();
        registry.register_collector(Box::new(metrics.clone()));
        metrics
    }

    /// Replaces all prefixes. Very long ones are left out.
    pub(crate) fn set(&self, mut prefixes: Vec<KeyspaceUsage>) {
        prefixes.retain(|usage| usage.key.len() <= LABEL_BYTES);
        *self.0.lock() = prefixes;
    }
}

impl Collector for PrefixMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let prefixes = self.0.lock();
        if prefixes.is_empty() {
            return Ok(());
        }

        for (name, help, value) in GAUGES {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for usage in prefixes.iter() {
                let labels = [("prefix", label(&usage.key))];
                ConstGauge::new(value(usage)).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// Percent-encodes the bytes that would have a meaning in the text format, or aren't printable ASCII.
fn label(prefix: &[u8]) -> String {
    let mut label = String::new();
    for &byte in prefix {
        if byte.is_ascii_graphic() && !br##""\%{}#"##.contains(&byte) {
            label.push(char::from(byte));
        } else {
            label += &format!("%{byte:02X}");
        }
    }
    label
}
