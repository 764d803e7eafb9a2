//! `stentor_connections`: open connections and their limits.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::Register as _;

/// Label `from`: clients, members or metrics.
type PortLabel = [(&'static str, &'static str); 1];

/// Connection metrics, labelled by listener.
#[derive(Debug)]
pub(crate) struct ConnectionMetrics {
    open: Family<PortLabel, Gauge>,
    limit: Family<PortLabel, Gauge>,
    refused: Family<PortLabel, Counter>,
    replaced: Family<PortLabel, Counter>,
}

/// Handles for one value of the label.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionGauges {
    pub(crate) open: Gauge,
    pub(crate) limit: Gauge,
    pub(crate) refused: Counter,
    pub(crate) replaced: Counter,
}

impl ConnectionMetrics {
    pub(super) fn new(registry: &mut Registry) -> ConnectionMetrics {
        ConnectionMetrics {
            open: registry.add(
                "stentor_connections",
                "Number of open connections, including those in a TLS handshake",
            ),
            limit: registry.add(
                "stentor_connection_limit",
                "Maximum number of open connections",
            ),
            refused: registry.add(
                "stentor_connections_refused",
                "Number of connections refused because the limit was reached",
            ),
            replaced: registry.add(
                "stentor_connections_replaced",
                "Number of connections closed to make room for new ones",
            ),
        }
    }

    /// Returns the handles for one value of the label.
    pub(crate) fn of(&self, from: &'static str) -> ConnectionGauges {
        let label = [("from", from)];
        ConnectionGauges {
            open: self.open.get_or_create_owned(&label),
            limit: self.limit.get_or_create_owned(&label),
            refused: self.refused.get_or_create_owned(&label),
            replaced: self.replaced.get_or_create_owned(&label),
        }
    }
}
