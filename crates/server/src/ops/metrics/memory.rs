//! The metric `stentor_memory_bytes`, which shows where the memory of the process is.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_conventions::memory::{STREAM_BYTES, WATCHER_BYTES};
use stentor_node::Node;
use stentor_transport::metrics::Register as _;
use stentor_watch::engine::Gauges;

use super::{MemberMetrics, process};

/// Memory of a connection, which no budget tracks. Measured by the benchmark `idle-connections`.
const CONNECTION_BYTES: u64 = 31_000;

#[derive(Debug)]
pub(super) struct MemoryMetrics(Family<[(&'static str, &'static str); 1], Gauge>);

impl MemoryMetrics {
    pub(super) fn new(registry: &mut Registry) -> MemoryMetrics {
        let help = "Bytes of memory by part: index, cache, engine, events, reads, buffers, connections, watchers, and other, \
                    which is the rest of the anonymous resident memory";
        let metrics = MemoryMetrics(registry.add("stentor_memory_bytes", help));
        metrics.part("other").set(0);
        metrics
    }

    fn part(&self, name: &'static str) -> Gauge {
        self.0.get_or_create_owned(&[("part", name)])
    }
}

impl MemberMetrics {
    /// Measures the memory of the key index, which visits each of its nodes.
    pub(crate) fn measure_index(&self, view: &stentor_state::StateView) {
        let bytes = view.index().memory_bytes() + view.tombstone_memory_bytes();
        self.memory.part("index").set(bytes as i64);
    }

    /// Updates all parts except for `index`. Resident memory that no part explains is reported as `other`.
    pub(crate) fn measure_memory(&self, node: &Node, watch: &Gauges) {
        let engine_bytes = node.store().sizes().map_or(0, |sizes| sizes.memory);
        let connection_bytes = self.transport.connections() * CONNECTION_BYTES;
        let watcher_bytes =
            watch.streams * STREAM_BYTES as u64 + watch.watchers() * WATCHER_BYTES as u64;
        let parts = [
            ("index", self.memory.part("index").get() as u64),
            ("cache", node.store().cache_bytes()),
            ("engine", engine_bytes),
            ("events", watch.bytes),
            ("reads", node.reads.admission().in_flight_bytes()),
            ("buffers", self.transport.buffer_bytes()),
            ("connections", connection_bytes),
            ("watchers", watcher_bytes),
        ];

        let mut other = process::memory_bytes("RssAnon:").unwrap_or_default() as u64;
        for (part, bytes) in parts {
            self.memory.part(part).set(bytes as i64);
            other = other.saturating_sub(bytes);
        }
        self.memory.part("other").set(other as i64);
    }
}
