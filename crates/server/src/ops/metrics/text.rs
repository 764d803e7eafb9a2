//! The classic text format of Prometheus, version 0.0.4.
//!
//! The metrics library writes the OpenMetrics format, in which the name of a counter's family lacks the suffix
//! `_total`. Tools made for etcd expect the classic format, and would not recognize the type of such counters.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

/// Media type of the format.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Counters that have no suffix `_total` in etcd.
const BARE_COUNTERS: &[&str] = &[
    "etcd_server_health_success",
    "etcd_server_health_failures",
    "etcd_server_learner_promote_successes",
];

/// Renders all metrics of the registry.
pub(crate) fn render(registry: &Registry) -> String {
    let mut open_metrics = String::new();
    // Writing to a string can't fail. If a metric can't be encoded, the metrics after it are missing.
    if let Err(error) = encode(&mut open_metrics, registry) {
        tracing::warn!(%error, "can't collect all metrics");
    }
    classic(&open_metrics)
}

/// Converts the OpenMetrics format to the classic one.
fn classic(open_metrics: &str) -> String {
    let mut out = String::with_capacity(open_metrics.len());

    // Hold each HELP line until its TYPE line follows, since the type determines the name in both.
    let mut help = None;
    for line in open_metrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').map(|(_, text)| text);
        } else if let Some(rest) = line.strip_prefix("# TYPE ")
            && let Some((name, kind)) = rest.split_once(' ')
        {
            push_description(&mut out, name, kind, help.take());
        } else if !line.starts_with('#') {
            push_sample(&mut out, line);
        }
    }
    out
}

/// Appends the lines HELP and TYPE of a metric.
fn push_description(out: &mut String, name: &str, kind: &str, help: Option<&str>) {
    let has_suffix = kind == "counter" && !BARE_COUNTERS.contains(&name);
    let suffix = if has_suffix { "_total" } else { "" };
    let kind = if kind == "unknown" { "untyped" } else { kind };

    if let Some(help) = help {
        out.extend(["# HELP ", name, suffix, " ", help, "\n"]);
    }
    out.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
}

fn push_sample(out: &mut String, line: &str) {
    match line.split_once("_total") {
        Some((name, rest)) if BARE_COUNTERS.contains(&name) => out.extend([name, rest, "\n"]),
        _ => out.extend([line, "\n"]),
    }
}
