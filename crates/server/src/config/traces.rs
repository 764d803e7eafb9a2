//! Settings of distributed tracing.

use super::error::{ConfigError, usage};
use super::flags;
use super::values::Values;

/// The sampling rate at which every call is traced.
const MILLION: f64 = 1e6;

/// Settings of the export of traces.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceConfig {
    /// URL of the collector.
    pub url: String,
    /// Name of the service in traces.
    pub service_name: String,
    /// Name of this server in traces.
    pub instance_id: String,
    /// Fraction of the calls without a `traceparent` that are traced.
    pub sampling_ratio: f64,
}

/// Returns `None` if no traces are exported.
pub(super) fn traces(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Option<TraceConfig>, ConfigError> {
    // These flags are read even if tracing is disabled, since an embedded server reports unread flags.
    let instance_id = match values.text(flags::DISTRIBUTED_TRACING_INSTANCE_ID) {
        "" => values.text(flags::NAME),
        id => id,
    };
    let config = TraceConfig {
        url: url(values.text(flags::DISTRIBUTED_TRACING_ADDRESS)),
        service_name: values
            .text(flags::DISTRIBUTED_TRACING_SERVICE_NAME)
            .to_owned(),
        instance_id: instance_id.to_owned(),
        sampling_ratio: values.float(flags::DISTRIBUTED_TRACING_SAMPLING_RATE) / MILLION,
    };

    if !values.bool(flags::ENABLE_DISTRIBUTED_TRACING) {
        return Ok(None);
    }
    if !(0.0..=1.0).contains(&config.sampling_ratio) {
        return Err(usage!(
            "--distributed-tracing-sampling-rate must be between 0 and {MILLION}"
        ));
    }

    if !cfg!(feature = "otlp") {
        warnings.push(
            "--enable-distributed-tracing has no effect in this build: use a release, or enable the feature `otlp` \
             of stentor-server".into(),
        );
        return Ok(None);
    }

    // Only warn, since etcd starts with any address.
    if !config.url.starts_with("http://") && !config.url.starts_with("unix:") {
        warnings.push(
            "distributed tracing is disabled, since traces are sent without TLS: set --distributed-tracing-address \
             to HOST:PORT of a nearby collector".into(),
        );
        return Ok(None);
    }
    Ok(Some(config))
}

/// Converts an address in gRPC's target syntax, which etcd accepts, to a URL.
fn url(address: &str) -> String {
    let address = address.strip_prefix("dns:///").unwrap_or(address);
    if address.contains("://") || address.starts_with("unix:") {
        address.to_owned()
    } else if address.starts_with(':') {
        format!("http://localhost{address}")
    } else {
        format!("http://{address}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enabled(rate: &str) -> Values {
        let mut values = Values::embedded();
        values.derive(flags::ENABLE_DISTRIBUTED_TRACING, "true");
        values.derive(flags::DISTRIBUTED_TRACING_SAMPLING_RATE, rate);
        values
    }

    #[test]
    fn a_build_either_exports_traces_or_warns() {
        let mut warnings = Vec::new();
        let config = traces(&enabled("250000"), &mut warnings).unwrap();

        let ratio = config.map(|config| config.sampling_ratio);
        assert_eq!(ratio, cfg!(feature = "otlp").then_some(0.25));
        assert_eq!(warnings.is_empty(), cfg!(feature = "otlp"));
    }

    #[test]
    fn grpc_targets_become_urls() {
        for address in [
            "localhost:1",
            ":1",
            "dns:///localhost:1",
            "http://localhost:1",
        ] {
            assert_eq!(url(address), "http://localhost:1");
        }
    }

    #[test]
    fn an_address_with_tls_causes_a_warning() {
        let mut values = enabled("0");
        values.derive(flags::DISTRIBUTED_TRACING_ADDRESS, "https://collector:4317");

        let mut warnings = Vec::new();
        assert_eq!(traces(&values, &mut warnings).unwrap(), None);
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn impossible_sampling_rates_are_refused() {
        for rate in ["-1", "1000001"] {
            assert!(traces(&enabled(rate), &mut Vec::new()).is_err());
        }
    }
}
