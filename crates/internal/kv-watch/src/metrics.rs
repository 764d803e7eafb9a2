//! Requests by client version.

use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use stentor_proto::grpc::MethodKind;
use stentor_transport::metrics::Register as _;

/// Maximum number of client versions with their own time series, since clients can send any version.
const MAX_CLIENT_VERSIONS: usize = 20;

/// Label for all further versions.
const OTHER: &str = "other";

/// Metric `etcd_server_client_requests_total`: requests by the API version of the client.
#[derive(Debug)]
pub struct ClientMetrics {
    family: Family<[(&'static str, String); 2], Counter>,
    known: RwLock<Vec<VersionCounters>>,
}

#[derive(Debug)]
struct VersionCounters {
    version: String,
    unary: Counter,
    streams: Counter,
}

impl ClientMetrics {
    /// Creates and registers the metric.
    pub fn new(registry: &mut Registry) -> ClientMetrics {
        let family = registry.add(
            "etcd_server_client_requests",
            "Number of requests by API version of the client",
        );
        ClientMetrics {
            family,
            known: RwLock::default(),
        }
    }

    /// Counts a request. `version` is the API version that the client sent.
    pub fn received(&self, kind: MethodKind, version: Option<&str>) {
        let version = match version {
            None => "unknown",
            Some(version) if is_version(version) => version,
            Some(_) => OTHER,
        };

        if !self.count_with_existing_label(kind, version) {
            self.count_with_new_label(kind, version);
        }
    }

    /// Counts a request under the shared lock. Returns false if it needs a new label.
    fn count_with_existing_label(&self, kind: MethodKind, version: &str) -> bool {
        let known = self.known.read();
        if count_if_known(&known, kind, version) {
            return true;
        }

        let is_full = known.len() >= MAX_CLIENT_VERSIONS;
        is_full && count_if_known(&known, kind, OTHER)
    }

    fn count_with_new_label(&self, kind: MethodKind, version: &str) {
        let mut known = self.known.write();
        let version = if known.len() < MAX_CLIENT_VERSIONS {
            version
        } else {
            OTHER
        };

        // The version may have been added by another request in the meantime.
        if count_if_known(&known, kind, version) {
            return;
        }

        known.push(VersionCounters {
            version: version.to_owned(),
            unary: self.counter("unary", version),
            streams: self.counter("stream", version),
        });
        count_if_known(&known, kind, version);
    }

    fn counter(&self, kind: &str, version: &str) -> Counter {
        let labels = [
            ("type", kind.to_owned()),
            ("client_api_version", version.to_owned()),
        ];
        self.family.get_or_create_owned(&labels)
    }
}

/// Returns whether the text is a version like "3.7.0".
fn is_version(text: &str) -> bool {
    text.len() <= 32
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".+-".contains(&byte))
}

/// Counts a request if the version of its client is known already. Returns whether it is.
fn count_if_known(known: &[VersionCounters], kind: MethodKind, version: &str) -> bool {
    let Some(counters) = known.iter().find(|counters| counters.version == version) else {
        return false;
    };

    let counter = if kind == MethodKind::Unary {
        &counters.unary
    } else {
        &counters.streams
    };
    counter.inc();
    true
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn the_number_of_client_version_labels_is_bounded() {
        let mut registry = Registry::default();
        let metrics = ClientMetrics::new(&mut registry);
        for n in 0..100 {
            metrics.received(MethodKind::Unary, Some(&format!("3.{n}")));
        }
        metrics.received(MethodKind::BidiStream, Some("3.7"));
        metrics.received(MethodKind::Unary, None);

        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for expected in [
            r#"etcd_server_client_requests_total{type="stream",client_api_version="3.7"} 1"#,
            r#"etcd_server_client_requests_total{type="unary",client_api_version="other"} 81"#,
        ] {
            assert!(text.lines().any(|line| line == expected), "{text}");
        }

        let series = text
            .lines()
            .filter(|line| line.starts_with("etcd_server_client_requests_total{"))
            .count();
        assert_eq!(series, 2 * (MAX_CLIENT_VERSIONS + 1));
    }
}
