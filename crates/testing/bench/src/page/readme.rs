//! Chooses the figures for the README, and writes the text around its chart.

use std::collections::BTreeSet;

use super::FigureKind::{self, Cpu, Mean, Median, Memory, P99};
use super::{Line, PAGE, Runs, chart, find_outcome, saved_lines};
use crate::figures::{AT_EQUAL_RATES, AT_FULL_LOAD, Figure, Unit};
use crate::rows::ROWS;

pub(super) const PATH: &str = "README.md";

/// The bars of the chart: a label, a row, and a figure with its kind. Less is better in all of them, and latencies are
/// those at equal rates. The last one is a loss.
#[rustfmt::skip]
pub(super) const CHARTED: &[(&str, &str, FigureKind, &str)] = &[
    ("CPU for Kubernetes with 1,000 nodes", "kwok", Cpu, "server CPUs"),
    ("CPU per put, with 100 writers", "put-100", Cpu, "server CPU per put"),
    ("CPU per event, with 1,000 watchers of a key", "fanout-key", Cpu, "server CPU per event"),
    ("CPU per event, with 5,000 connected clients", "fleet", Cpu, "server CPU per event, 5 puts/s"),
    ("CPU per event that is replayed from disk", "catchup", Cpu, "server CPU per event from disk"),
    ("Memory for Kubernetes with 1,000 nodes", "kwok", Memory, "server RSS"),
    ("Memory for 200,000 watchers", "watchers", Memory, "server RSS"),
    ("Time from put to event, cloud disk (median)", "cloud", Median, "event p50"),
    ("Time of a put, with 100 writers (p99)", "put-100", P99, "put p99"),
    ("Time to renew a lease, members 20 ms apart", "leases", Mean, "mean latency, burst/leases"),
];

/// Returns those lines of [`CHARTED`] that were measured.
pub(super) fn charted_lines(runs: &Runs) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for &(label, row, kind, name) in CHARTED {
        if let Some(outcome) = find_outcome(runs, row)
            && let figures @ [Some(_), Some(_)] =
                [outcome.server.find(name), outcome.peer.find(name)]
        {
            lines.push(Line {
                row,
                label: label.to_owned(),
                kind,
                figures,
            });
        }
    }
    lines
}

/// Returns the generated part of the README.
pub(super) fn part(runs: &Runs) -> String {
    let results: Vec<_> = charted_lines(runs)
        .iter()
        .filter_map(|line| Some(format!("{}: {}.", line.label, line.result()?)))
        .collect();
    let mut text = format!("![{}]({})\n\n", results.join(" "), chart::PATH);

    text.extend(losses(runs));
    text.extend(flood(runs));
    text + &origins(runs)
}

/// Says that Stentor also loses, and by how much at most.
fn losses(runs: &Runs) -> Option<String> {
    let loss = greatest_loss(runs)?;
    let factor = Unit::Ratio.round(loss.ratio()?, None);
    let resource = match loss.kind {
        Cpu => "CPU time",
        Memory => "memory",
        _ => "time",
    };
    Some(format!(
        "Stentor also [loses under some loads]({PAGE}#where-stentor-is-worse), such as the last one in the chart.\n\
         In the worst case in which both servers got the same work, it needed {factor} times as much {resource} as etcd.\n\n"
    ))
}

/// Returns Stentor's worst figure among all that were measured under equal loads, whether or not anyone chose it.
fn greatest_loss(runs: &Runs) -> Option<Line<'_>> {
    ROWS.iter()
        .filter_map(|row| Some(saved_lines(row.name, find_outcome(runs, row.name)?)))
        .flatten()
        .filter(|line| line.is_stentor_worse() && had_equal_loads(line))
        .max_by(Line::compare_ratios)
}

/// Returns whether both servers got the same work. If their rates differ, they did not.
fn had_equal_loads(line: &Line<'_>) -> bool {
    line.kind != FigureKind::Rate
        && line.figures[0].is_some_and(|ours| !ours.name.ends_with(AT_FULL_LOAD))
}

/// Says how late events are when a writer floods many streams, both at full load and at equal rates.
pub(super) fn flood(runs: &Runs) -> Option<String> {
    let outcome = find_outcome(runs, "fanout-connections")?;
    let both = |name: &str| Some([outcome.server.find(name)?, outcome.peer.find(name)?]);
    let rate = |figure: &Figure| Unit::Count.round(figure.value, None);
    let time = |figure: &Figure| figure.unit.round(figure.value, None);

    let [our_rate, their_rate] = both("puts per second")?.map(rate);
    let [ours, theirs] = both(&format!("event p99{AT_FULL_LOAD}"))?.map(time);
    let [_, equal_rate] = both(&format!("puts per second{AT_EQUAL_RATES}"))?.map(rate);
    let [ours_equal, theirs_equal] = both("event p99")?.map(time);
    Some(format!(
        "At full load, the faster server gets more work. When one writer goes as fast as it can and 1,000 streams watch its key,\n\
         Stentor takes {our_rate} writes a second, and etcd {their_rate}. Then 99 % of the events arrive within {ours} with Stentor, and within {theirs}\n\
         with etcd. When both get {equal_rate} writes a second, those times are {ours_equal} with Stentor and {theirs_equal} with etcd.\n\n"
    ))
}

/// Says when, where and against what the figures were measured.
fn origins(runs: &Runs) -> String {
    let mut dates = BTreeSet::new();
    let mut setups = BTreeSet::new();
    for (_, run) in runs {
        let origin = &run.origin;
        let processors = origin.machine.split(" (").next().unwrap_or_default();
        let peer = origin.peer.as_deref().unwrap_or_default();
        dates.insert(origin.date.as_str());
        setups.insert(format!("{peer} on {processors}"));
    }

    format!(
        "Measured against {} with [`cargo xtask bench`]({PAGE}#repeat-the-measurement), on {}.\n",
        Vec::from_iter(setups).join(" and "),
        Vec::from_iter(dates).join(", "),
    )
}
