//! Metrics of connections and calls, under the names that etcd's dashboards and alerts read.
//!
//! The higher layers build their own metrics with [`Scope`], [`Durations`] and [`GaugeGuard`].

mod connections;
mod durations;
mod grpc;
mod scope;

use std::path::Path;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(crate) use connections::ConnectionGauges;
pub use durations::Durations;
pub(crate) use grpc::{Call, Traffic};
pub use grpc::{Method, code_name};
pub use scope::{GaugeGuard, Scope};
pub use stentor_proto::grpc::MethodKind;

use crate::budget::BudgetMetrics;
use connections::ConnectionMetrics;
use grpc::GrpcMetrics;

/// Metrics of connections and calls.
#[derive(Debug)]
pub struct Metrics {
    pub(crate) grpc: GrpcMetrics,
    pub(crate) connections: ConnectionMetrics,
    pub(crate) open_connections: Gauge,
    pub(crate) budget: BudgetMetrics,
    /// Unix time at which the first certificate in a file expires.
    certificate_expiry: Family<[(&'static str, String); 1], Gauge>,
}

impl Metrics {
    /// Registers the metrics. Only calls of `methods` are counted, so that clients can't create time series. The
    /// duration of unary calls is measured unless they are slow by design, that of streams only if `measures_streams`.
    pub fn new(registry: &mut Registry, methods: &[Method], measures_streams: bool) -> Metrics {
        let metrics = Metrics {
            grpc: GrpcMetrics::new(registry, methods, measures_streams),
            connections: ConnectionMetrics::new(registry),
            open_connections: Gauge::default(),
            budget: BudgetMetrics::default(),
            certificate_expiry: Family::default(),
        };
        let s = &mut Scope::new(registry, "etcd_network_");
        s.add(&metrics.grpc.received_bytes, "client_grpc_received_bytes", "Number of bytes received from gRPC clients");
        s.add(&metrics.grpc.sent_bytes, "client_grpc_sent_bytes", "Number of bytes sent to gRPC clients");
        let s = &mut Scope::new(registry, "stentor_");
        s.add(&metrics.open_connections, "client_connections", "Number of open client connections");
        s.add(
            &metrics.budget.response_bytes,
            "unsent_answer_bytes",
            "Bytes of memory used by responses and events until the clients read them, limited by --max-buffer-bytes",
        );
        s.add(
            &metrics.budget.request_bytes,
            "unfinished_request_bytes",
            "Bytes of memory used by requests until they are answered, limited by --max-buffer-bytes",
        );
        s.add(
            &metrics.budget.closed,
            "connections_closed_for_memory",
            "Number of connections that were closed because they held the most of --max-buffer-bytes",
        );
        s.add(
            &metrics.certificate_expiry,
            "certificate_expiry_timestamp_seconds",
            "Time at which the first certificate in a file expires, in Unix seconds",
        );
        metrics
    }

    /// Publishes when the first certificate in a file expires, in Unix seconds.
    pub(crate) fn set_certificate_expiry(&self, file: &Path, seconds: u64) {
        let label = [("file", file.display().to_string())];
        self.certificate_expiry.get_or_create(&label).set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }

    /// Gives a made-up value to each metric that is missing without one, to generate the reference of all metrics.
    #[doc(hidden)]
    pub fn add_examples(&self) {
        self.connections.of("clients");
        self.set_certificate_expiry(Path::new("example.crt"), 0);
    }
}
