//! Markdown reports with charts, written into the documentation by `headline` and `full`.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::{Record, headline, headlines, with_spread};
use crate::chart::{Chart, ChartPoint, Line};
use crate::compare::Outcome;
use crate::figures::{Figure, Figures, Unit};
use crate::machine::Origin;
use crate::workload::Workload;

/// Marks the start of the generated part of a document.
pub const BEGIN: &str = "<!-- measured: written by `cargo xtask bench headline` and `cargo xtask bench full` -->";
/// Marks the end of the generated part.
pub const END: &str = "<!-- measured: end -->";
/// Name of the file with all results, beside the charts.
const RESULTS: &str = "results.md";
/// Name of the chart of the overview.
const HEADLINE: &str = "headline.svg";

/// Updates the overview in `document`, and writes all results and charts into `directory`, which must be beside it.
///
/// # Errors
/// The document has no markers, or a file can't be written.
pub fn write_documents(record: &Record, document: &Path, directory: &Path) -> Result<()> {
    let text = std::fs::read_to_string(document).with_context(|| format!("cannot read {}", document.display()))?;
    let name = directory.file_name().context("the directory of the charts has no name")?.to_string_lossy();
    let text = replaced(&text, &overview(record, &name))
        .with_context(|| format!("{} doesn't contain the lines\n{BEGIN}\n{END}", document.display()))?;
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    // Remove outdated charts.
    for entry in std::fs::read_dir(directory)?.flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "svg") {
            std::fs::remove_file(entry.path())?;
        }
    }
    let write = |path: &Path, text: &str| {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    let charts = charts(record);
    for (file, unit, chart) in &charts {
        let show = |value| Figure::new("", *unit, value).to_string();
        write(&directory.join(file), &chart.svg(show))?;
    }
    write(&directory.join(HEADLINE), &headline::chart(record).svg())?;
    write(&directory.join(RESULTS), &results(record, &charts))?;
    write(document, &text)
}

/// Replaces the text between the markers. Returns `None` if there are none.
fn replaced(text: &str, part: &str) -> Option<String> {
    let (before, rest) = text.split_once(BEGIN)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{BEGIN}\n\n{part}\n{END}{after}"))
}

/// Renders the chart and table of the overview.
fn overview(record: &Record, directory: &str) -> String {
    let chart = headline::chart(record);
    let known = headlines().iter().map(|workload| workload.name()).collect::<Vec<_>>();
    let origins = origins(record.outcomes.iter().filter(|outcome| known.contains(&outcome.workload)));
    format!("![{}]({directory}/{HEADLINE})\n\n{}\nMeasured on:\n\n{origins}", chart.title, headline::table(record))
}

/// Lists the machines and versions of some results.
fn origins<'a>(outcomes: impl Iterator<Item = &'a Outcome>) -> String {
    let mut origins: Vec<&Origin> = Vec::new();
    for outcome in outcomes {
        if !origins.iter().any(|origin| origin.is_like(&outcome.origin)) {
            origins.push(&outcome.origin);
        }
    }
    origins.into_iter().map(|origin| format!("- {}\n", origin.describe())).collect()
}

/// Renders the document with all results.
fn results(record: &Record, charts: &[(String, Unit, Chart)]) -> String {
    let mut text = format!(
        "# Benchmark results\n\nWritten by `cargo xtask bench`. [rows.md](rows.md) describes the rows, and \
         [method.md](method.md) how they are measured.\n\n{}\nMedians of a row's rounds; in parentheses the lowest and \
         the highest, if there are several.\n\n## Goals\n\n",
        origins(record.outcomes.iter())
    );
    text.push_str("| row | figure | Stentor | etcd | ratio | goal | | measured |\n|---|---|---|---|---|---|---|---|\n");
    for outcome in &record.outcomes {
        for goal in &outcome.goals {
            let ours = outcome.stentor.0.iter().find(|figure| figure.name == goal.figure).map(with_spread);
            let theirs = outcome.theirs(&goal.figure).map(with_spread).unwrap_or_default();
            let (ours, ratio) = (ours.unwrap_or_default(), outcome.ratio(&goal.figure));
            // Writing to a string can't fail.
            let _ = writeln!(
                text,
                "| `{}` | {} | {ours} | {theirs} | {ratio} | {} | {} | {} |",
                outcome.workload,
                goal.figure,
                goal.limit,
                goal.verdict.to_lowercase(),
                outcome.origin.brief()
            );
        }
    }
    if !charts.is_empty() {
        text.push_str("\n## Charts\n");
    }
    for (file, _, chart) in charts {
        let _ = write!(text, "\n![{}]({file})\n", chart.title);
    }
    text.push_str("\n## All figures\n");
    record.outcomes.iter().for_each(|outcome| text.push_str(&figures(outcome)));
    text
}

/// Renders all figures of a row.
fn figures(outcome: &Outcome) -> String {
    let mut text = format!(
        "\n### `{}`\n\n{}. Measured {}.\n\n```text\n{}\n```\n\n",
        outcome.workload,
        about(outcome),
        outcome.origin.brief(),
        outcome.command
    );
    let failures = outcome.failures().map(|failures| first_line(&failures));
    if outcome.failure.is_some() {
        let _ = writeln!(text, "{}", failures.unwrap_or_default());
        return text;
    }
    text.push_str("| figure | Stentor | etcd | ratio |\n|---|---|---|---|\n");
    for figure in &outcome.stentor.0 {
        let theirs = outcome.theirs(&figure.name).map(with_spread).unwrap_or_default();
        let (ours, ratio) = (with_spread(figure), outcome.ratio(&figure.name));
        let _ = writeln!(text, "| {} | {ours} | {theirs} | {ratio} |", figure.name);
    }
    for remark in failures.iter().chain(&outcome.remarks) {
        let _ = write!(text, "\n{remark}\n");
    }
    text
}

/// Returns the first line. The rest may be the log of a failed server, which doesn't belong in a document.
fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

fn about(outcome: &Outcome) -> String {
    Workload::from_str(&outcome.workload, false).map(Workload::about).unwrap_or_default()
}

/// Renders a chart for each curve. Returns file name, unit and chart.
fn charts(record: &Record) -> Vec<(String, Unit, Chart)> {
    let mut charts: Vec<(String, Unit, Chart)> = Vec::new();
    for outcome in &record.outcomes {
        for figure in &outcome.stentor.0 {
            let Some(point) = &figure.point else { continue };
            let title = format!("{}: {}", outcome.workload, point.curve);
            if charts.iter().any(|(_, _, chart)| chart.title == title) {
                continue;
            }
            let mut lines = vec![line("Stentor", &point.curve, &outcome.stentor)];
            lines.extend(outcome.etcd.as_ref().map(|etcd| line("etcd", &point.curve, etcd)));
            let file =
                format!("{}-{}.svg", outcome.workload, point.curve.replace([' ', '/', '\''], "-").to_lowercase());
            charts.push((file, figure.unit, Chart { title, against: point.against.clone(), lines }));
        }
    }
    charts
}

fn line(name: &str, curve: &str, figures: &Figures) -> Line {
    let mut points: Vec<ChartPoint> = figures
        .0
        .iter()
        .filter_map(|figure| {
            let point = figure.point.as_ref().filter(|point| point.curve == curve)?;
            Some(ChartPoint { x: point.x, y: figure.value, spread: figure.spread })
        })
        .collect();
    points.sort_by(|a, b| a.x.total_cmp(&b.x));
    Line { name: name.to_owned(), points }
}
