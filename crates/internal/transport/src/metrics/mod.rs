//! Metrics of connections and calls, under the names that etcd's dashboards and alerts read.
//!
//! The higher layers build their own metrics with [`Register`], [`Durations`] and [`GaugeGuard`].

mod connections;
mod durations;
mod grpc;

use std::path::Path;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

pub(crate) use connections::ConnectionGauges;
pub use durations::Durations;
pub(crate) use grpc::{MeteredCall, Traffic};
pub use grpc::{MeteredMethod, TimedCalls};
pub use stentor_proto::grpc::MethodKind;

use crate::budget::BudgetMetrics;
use connections::ConnectionMetrics;
use grpc::GrpcMetrics;

/// Metrics of connections and calls.
#[derive(Debug)]
pub struct TransportMetrics {
    pub(crate) grpc: GrpcMetrics,
    pub(crate) connections: ConnectionMetrics,
    pub(crate) open_connections: Gauge,
    pub(crate) budget: BudgetMetrics,
    /// Unix time at which the first certificate in a file expires.
    certificate_expiry: Family<[(&'static str, String); 1], Gauge>,
}

impl TransportMetrics {
    /// Returns the memory in bytes of requests and unread responses.
    pub fn buffer_bytes(&self) -> u64 {
        (self.budget.request_bytes.get() + self.budget.response_bytes.get()) as u64
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.open_connections.get() as u64
    }

    /// Registers the metrics. Only calls of `methods` are counted, so that clients can't create time series.
    pub fn new(
        registry: &mut Registry,
        methods: &[MeteredMethod],
        timed: TimedCalls,
    ) -> TransportMetrics {
        let budget = BudgetMetrics {
            response_bytes: registry.add(
                "stentor_unsent_response_bytes",
                "Bytes of memory used by responses and events until the clients read them",
            ),
            request_bytes: registry.add(
                "stentor_unfinished_request_bytes",
                "Bytes of memory used by requests until they are served",
            ),
            closed: registry.add(
                "stentor_connections_closed_for_memory",
                "Number of connections that were closed because their unfinished requests or unread responses took too much memory",
            ),
        };

        TransportMetrics {
            grpc: GrpcMetrics::new(registry, methods, timed),
            connections: ConnectionMetrics::new(registry),
            open_connections: registry.add(
                "stentor_client_connections",
                "Number of established connections on all ports, plus background tasks of the HTTP gateway",
            ),
            budget,
            certificate_expiry: registry.add(
                "stentor_certificate_expiry_timestamp_seconds",
                "Earliest expiry in each of this member's own certificate files, in Unix seconds. Excludes CA files",
            ),
        }
    }

    /// Publishes when the first certificate in a file expires, in Unix seconds.
    pub(crate) fn set_certificate_expiry(&self, file: &Path, seconds: u64) {
        let label = [("file", file.display().to_string())];
        self.certificate_expiry
            .get_or_create(&label)
            .set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }

    /// Gives a made-up value to each metric that is missing without one, to generate the reference of all metrics.
    #[doc(hidden)]
    pub fn add_examples(&self) {
        self.connections.of("clients");
        self.set_certificate_expiry(Path::new("example.crt"), 0);
    }
}

/// Registers metrics as they are created, so that none can be forgotten.
pub trait Register {
    /// Registers a metric, and returns it.
    fn add_with<M: Metric + Clone>(&mut self, metric: M, name: &str, help: &str) -> M;

    /// Registers a new counter, gauge or family, and returns it.
    fn add<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.add_with(M::default(), name, help)
    }
}

impl Register for Registry {
    fn add_with<M: Metric + Clone>(&mut self, metric: M, name: &str, help: &str) -> M {
        self.register(name, help, metric.clone());
        metric
    }
}

/// Increments a gauge until it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Increments `gauge`.
    pub fn increment(gauge: &Gauge) -> GaugeGuard {
        gauge.inc();
        GaugeGuard(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
