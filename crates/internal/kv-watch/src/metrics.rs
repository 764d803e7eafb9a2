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
    known: RwLock<Vec<Client>>,
}

#[derive(Debug)]
struct Client {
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

    /// Counts a request. `version` is the version that the client has sent.
    pub fn received(&self, kind: MethodKind, version: Option<&str>) {
        let version = version.map_or(
            "unknown",
            |version| if is_version(version) { version } else { OTHER },
        );
        {
            let known = self.known.read();
            let is_full = known.len() >= MAX_CLIENT_VERSIONS;
            if count_known(&known, kind, version) || is_full && count_known(&known, kind, OTHER) {
                return;
            }
        }
        let mut known = self.known.write();
        let version = if known.len() < MAX_CLIENT_VERSIONS {
            version
        } else {
            OTHER
        };
        // The version may have been added by another request in the meantime.
        if !count_known(&known, kind, version) {
            let counter = |kind: &str| {
                let labels = [
                    ("type", kind.to_owned()),
                    ("client_api_version", version.to_owned()),
                ];
                self.family.get_or_create_owned(&labels)
            };
            known.push(Client {
                version: version.to_owned(),
                unary: counter("unary"),
                streams: counter("stream"),
            });
            count_known(&known, kind, version);
        }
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
fn count_known(known: &[Client], kind: MethodKind, version: &str) -> bool {
    let Some(client) = known.iter().find(|client| client.version == version) else {
        return false;
    };
    let counter = if kind == MethodKind::Unary {
        &client.unary
    } else {
        &client.streams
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
        let has = |line: &str| text.lines().any(|found| found == line);
        assert!(
            has(r#"etcd_server_client_requests_total{type="stream",client_api_version="3.7"} 1"#),
            "{text}"
        );
        assert!(
            has(r#"etcd_server_client_requests_total{type="unary",client_api_version="other"} 81"#),
            "{text}"
        );
        let series = text
            .lines()
            .filter(|line| line.starts_with("etcd_server_client_requests_total{"))
            .count();
        assert_eq!(series, 2 * (MAX_CLIENT_VERSIONS + 1));
    }
}
