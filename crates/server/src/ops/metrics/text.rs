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
    let mut open = String::new();
    // Writing to a string can't fail. If a metric can't be encoded, the metrics after it are missing.
    if let Err(error) = encode(&mut open, registry) {
        tracing::warn!(%error, "can't collect all metrics");
    }
    classic(&open)
}

fn classic(open: &str) -> String {
    let mut out = String::with_capacity(open.len());
    // HELP precedes TYPE, which determines the name in both lines.
    let mut help = None;
    for line in open.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').map(|(_, text)| text);
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' '))
        {
            let suffix = if kind == "counter" && !BARE_COUNTERS.contains(&name) {
                "_total"
            } else {
                ""
            };
            if let Some(help) = help.take() {
                out.extend(["# HELP ", name, suffix, " ", help, "\n"]);
            }
            let kind = if kind == "unknown" { "untyped" } else { kind };
            out.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            match line.split_once("_total") {
                Some((name, rest)) if BARE_COUNTERS.contains(&name) => {
                    out.extend([name, rest, "\n"])
                }
                _ => out.extend([line, "\n"]),
            }
        }
    }
    out
}
