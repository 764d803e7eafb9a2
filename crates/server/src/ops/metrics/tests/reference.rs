//! Generates docs/reference/metrics.md.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use stentor_mvcc::history::KeyspaceUsage;

use super::{MemberMetrics, MetricsLevel};

const INTRODUCTION: &str = "\
# Metrics of the server

<!-- Generated from the code: STENTOR_UPDATE_DOCS=1 cargo test -p stentor-server --lib reference -->

These are all metrics that members and relays serve at `/metrics`, in the text format of Prometheus.
[Monitoring](../guides/monitoring.md) has alerts and a dashboard for them.

A metric marked \\* appears only once it has a value: for example, when the member has started, has peers, or has an alarm.
Those of prefixes need `--prefix-metrics`, and those of the process need Linux. On a relay, the `etcd_` counters of
puts, deletes, transactions and leases leave out what it copies or forwards.
";

/// Headings by the first word of the names.
const SECTIONS: [(&str, &[&str]); 3] = [
    ("Specific to Stentor", &["stentor"]),
    ("Under etcd's names", &["etcd"]),
    ("Calls and the process", &["grpc", "os", "process"]),
];

#[derive(Default)]
struct Metric<'t> {
    kind: &'t str,
    help: &'t str,
    labels: BTreeSet<&'t str>,
}

/// Returns the metrics in a response of /metrics by name.
fn parse(text: &str) -> BTreeMap<&str, Metric<'_>> {
    let mut metrics: Vec<(&str, Metric<'_>)> = Vec::new();
    for line in text.lines() {
        if let Some((name, help)) = line
            .strip_prefix("# HELP ")
            .and_then(|rest| rest.split_once(' '))
        {
            metrics.push((
                name,
                Metric {
                    help,
                    ..Metric::default()
                },
            ));
            continue;
        }

        let (_, metric) = metrics.last_mut().unwrap();
        if let Some((_, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' '))
        {
            metric.kind = kind;
        } else if let Some((_, labels)) = line.split_once('{') {
            let names = labels
                .split(',')
                .filter_map(|label| Some(label.split_once('=')?.0));
            metric.labels.extend(names.filter(|name| *name != "le"));
        }
    }
    metrics.into_iter().collect()
}

/// Gives a value to each metric that is missing without one.
fn add_examples(metrics: &MemberMetrics) {
    metrics.node.add_examples();
    metrics.transport.add_examples();
    metrics
        .clients
        .received(stentor_proto::grpc::MethodKind::Unary, None);
    metrics.prefixes.set(vec![KeyspaceUsage {
        key: "/".into(),
        is_prefix: true,
        ..KeyspaceUsage::default()
    }]);
}

#[test]
fn the_reference_is_current() {
    let metrics = MemberMetrics::new(MetricsLevel::Extensive);
    let at_first = metrics.text();
    add_examples(&metrics);
    let complete = metrics.text();
    let at_first = parse(&at_first);
    let mut all = parse(&complete);

    // Only the debug output of a registry shows the metrics that have no value.
    let registry = format!("{:?}", metrics.registry);
    let registered: Vec<_> = registry
        .split("Descriptor { name: \"")
        .skip(1)
        .filter_map(|s| s.split('"').next())
        .collect();
    assert!(
        registered.contains(&"stentor_version"),
        "the debug output of the registry has changed"
    );
    for name in registered {
        let is_listed = all.contains_key(name) || all.contains_key(&*format!("{name}_total"));
        assert!(
            is_listed,
            "{name} has no value: give it one in add_examples"
        );
    }

    let mut text = INTRODUCTION.to_owned();
    for (heading, prefixes) in SECTIONS {
        text +=
            &format!("\n## {heading}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n");
        all.retain(|name, Metric { kind, help, labels }| {
            let is_here = prefixes.iter().any(|prefix| name.starts_with(prefix));
            if is_here {
                let mark = if at_first.contains_key(name) {
                    ""
                } else {
                    " \\*"
                };
                let labels = labels
                    .iter()
                    .map(|label| format!("`{label}`"))
                    .collect::<Vec<_>>()
                    .join(", ");
                text += &format!(
                    "| `{name}`{mark} | {kind} | {labels} | {} |\n",
                    help.trim_end_matches('.')
                );
            }
            !is_here
        });
    }

    assert!(all.is_empty(), "no section has {:?}", all.keys());
    stentor_harness::assert_current(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/metrics.md"),
        &text,
    );
}
