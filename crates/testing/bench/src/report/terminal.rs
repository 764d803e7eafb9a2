//! Tables for terminals.

use super::with_spread;
use crate::compare::Outcome;
use crate::goals::Verdict;

/// Aligns columns. The first is left-aligned, the last has no padding.
fn columns(rows: &[Vec<String>]) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..count).map(width).collect();
    let line = |row: &Vec<String>| {
        let mut line = String::new();
        for (index, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            let cell = match index {
                0 => format!("  {cell:<width$}"),
                _ if index + 1 == count => format!("  {cell}"),
                _ => format!("  {cell:>width$}"),
            };
            line.push_str(&cell);
        }
        line.trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Renders all figures of a workload.
pub fn table(outcome: &Outcome) -> String {
    let failures = outcome.failures();
    if outcome.failure.is_some() {
        return format!("{}: {}", outcome.workload, failures.unwrap_or_default());
    }
    let head = ["", "Stentor", if outcome.etcd.is_some() { "etcd" } else { "" }, "ratio", "goal"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for figure in &outcome.stentor.0 {
        let theirs = outcome.theirs(&figure.name).map(with_spread).unwrap_or_default();
        let goal = outcome.goals.iter().find(|goal| goal.figure == figure.name);
        let goal = goal.map(|goal| format!("{}: {}", goal.limit, goal.verdict)).unwrap_or_default();
        rows.push(vec![figure.name.clone(), with_spread(figure), theirs, outcome.ratio(&figure.name), goal]);
    }
    let remarks = failures.iter().chain(&outcome.remarks).map(|remark| format!("\n  {remark}")).collect::<String>();
    format!("{}\n{}{remarks}", outcome.workload, columns(&rows))
}

/// Renders a line per goal with the comparison to etcd, and totals. The limits apply to the full sizes only.
pub fn summary(outcomes: &[Outcome], full: bool) -> String {
    let head = ["row", "figure", "Stentor", "etcd", "ratio", "than etcd", "goal"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let [mut better, mut worse, mut unknown] = [0; 3];
    for outcome in outcomes {
        for goal in &outcome.goals {
            let ours = outcome.stentor.0.iter().find(|figure| figure.name == goal.figure);
            let (word, count) = match goal.beats_etcd {
                Some(true) => ("better", &mut better),
                Some(false) => ("WORSE", &mut worse),
                None => ("-", &mut unknown),
            };
            *count += 1;
            let missed = !full && goal.verdict == Verdict::Missed.to_string();
            let verdict = if missed { "not at this size" } else { &goal.verdict };
            rows.push(vec![
                outcome.workload.clone(),
                goal.figure.clone(),
                ours.map(ToString::to_string).unwrap_or_default(),
                outcome.theirs(&goal.figure).map(ToString::to_string).unwrap_or_default(),
                outcome.ratio(&goal.figure),
                word.to_owned(),
                format!("{}: {verdict}", goal.limit),
            ]);
        }
    }
    let failures = outcomes.iter().filter_map(|outcome| Some((&outcome.workload, outcome.failures()?)));
    let failures = failures.map(|(workload, why)| format!("\n{workload}: {why}")).collect::<String>();
    format!("{}{failures}\nbetter than etcd: {better}; worse: {worse}; not compared: {unknown}", columns(&rows))
}
