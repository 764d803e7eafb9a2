//! Registers metrics, and counts what is in progress.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

/// Registers metrics under a common prefix.
#[derive(Debug)]
pub struct Scope<'r> {
    registry: &'r mut Registry,
    prefix: &'static str,
}

impl<'r> Scope<'r> {
    /// Creates a scope for names that begin with `prefix`.
    pub fn new(registry: &'r mut Registry, prefix: &'static str) -> Scope<'r> {
        Scope { registry, prefix }
    }

    /// Registers a metric. `name` follows the prefix.
    pub fn add<M: Metric + Clone>(&mut self, metric: &M, name: &str, help: &str) {
        self.registry.register(format!("{}{name}", self.prefix), help, metric.clone());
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
