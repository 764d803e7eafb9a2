//! Chooses the figures for the README, and writes the text around its chart.

use std::collections::BTreeSet;

use super::FigureKind::{self, Cpu, Median, Memory, P99};
use super::{Line, PAGE, Runs, SpreadDisplay, chart, chosen_lines, find_outcome, saved_lines};
use crate::rows::{ROWS, Row};

pub(super) const PATH: &str = "README.md";

/// Ends the name of a latency or a size that was measured while the faster server got more work.
const UNEQUAL_LOAD: &str = "at full load";

/// The bars of the chart: a label, a row, and a figure with its kind. Less is better in all of them, and latencies are
/// those at equal rates.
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

    if let Some(loss) = greatest_loss(runs) {
        let [ours, theirs] = loss.values(SpreadDisplay::Hidden);
        text += &format!(
            "Stentor also [loses under some loads]({PAGE}#where-stentor-is-worse). When both servers get the same work, its\n\
             worst result is \"{}\", which is {ours} against etcd's {theirs}.\n\n",
            loss.label
        );
    }
    text + &origins(runs)
}

/// Returns Stentor's worst figure among all that were measured under equal loads, whether or not anyone chose it.
fn greatest_loss(runs: &Runs) -> Option<Line<'_>> {
    let mut lines = Vec::new();
    for row in ROWS {
        if let Some(outcome) = find_outcome(runs, row.name) {
            lines.extend(saved_lines(row.name, outcome).map(|line| with_plain_label(line, row)));
        }
    }
    // Of equal figures the last one wins, and these have the better labels.
    lines.extend(chosen_lines(runs));

    lines
        .into_iter()
        .filter(|line| line.is_stentor_worse() && line.kind != FigureKind::Failures)
        .filter(had_equal_loads)
        .max_by(Line::compare_ratios)
}

/// Returns whether both servers got the same work. If their rates differ, they did not.
fn had_equal_loads(line: &Line<'_>) -> bool {
    line.kind != FigureKind::Rate
        && line.figures[0].is_some_and(|ours| !ours.name.ends_with(UNEQUAL_LOAD))
}

/// Replaces the name of the row by its description, since the README doesn't list the rows.
fn with_plain_label<'a>(line: Line<'a>, row: &Row) -> Line<'a> {
    Line {
        label: line.label.replace(&format!("`{}`", row.name), row.load),
        ..line
    }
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
