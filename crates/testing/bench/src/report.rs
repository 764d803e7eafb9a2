//! Tables of results, for terminals and for the documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::compare::Outcome;
use crate::figures::Figures;
use crate::origin::Origin;
use crate::rows::{HEADLINES, RELAY_HEADLINES, ROWS, Row, Size};
use crate::target::Setup;

/// Files in the directory of the reference: the overview, all results beside etcd, those beside kine, and the data of all.
const OVERVIEW: &str = "benchmarks.md";
const RESULTS: &str = "benchmarks/results.md";
const POSTGRESQL: &str = "benchmarks/postgresql.md";
const SAVED: &str = "benchmarks/figures.json";
/// Beginnings of the lines around the generated part of a page.
const BEGIN: &str = "<!-- measured: written by";
const END: &str = "<!-- measured: end -->";

/// Lines of cells. The first line is the head.
pub(crate) struct Table(pub(crate) Vec<Vec<String>>);

impl Table {
    pub(crate) fn new(head: &[&str]) -> Table {
        Table(vec![head.iter().map(ToString::to_string).collect()])
    }

    pub(crate) fn markdown(&self) -> String {
        let mut lines: Vec<String> = self.0.iter().map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
        lines.insert(1, format!("|{}\n", "---|".repeat(self.0[0].len())));
        lines.concat()
    }

    pub(crate) fn aligned(&self) -> String {
        let width = |column: usize| self.0.iter().map(|cells| cells[column].len()).max().unwrap_or(0);
        let line = |cells: &Vec<String>| {
            let padded = cells.iter().enumerate().map(|(column, cell)| format!("  {cell:<0$}", width(column)));
            padded.collect::<String>().trim_end().to_owned() + "\n"
        };
        self.0.iter().map(line).collect()
    }
}

/// Returns the cells for a figure: its name, the values of both servers, and their ratio.
fn cells(outcome: &Outcome, name: &str, decimals: usize) -> [String; 4] {
    let show = |figures: &Figures| figures.find(name).map(ToString::to_string).unwrap_or_default();
    let both = outcome.server.get(name).zip(outcome.peer.get(name).filter(|theirs| *theirs > 0.0));
    let ratio = both.map(|(ours, theirs)| format!("{:.decimals$}", ours / theirs)).unwrap_or_default();
    [name.to_owned(), show(&outcome.server), show(&outcome.peer), ratio]
}

/// Lists all figures of a row. `names` are those of the server and the peer.
pub(crate) fn figures(outcome: &Outcome, [server, peer]: [&str; 2]) -> Table {
    let mut table = Table::new(&["figure", server, peer, "ratio"]);
    table.0.extend(outcome.server.0.iter().map(|figure| cells(outcome, &figure.name, 3).to_vec()));
    table
}

/// Lists the goals of some rows, and whether they are reached.
pub(crate) fn goals(outcomes: &[Outcome], [server, peer]: [&str; 2], size: Size) -> Result<Table> {
    let mut table = Table::new(&["row", "figure", server, peer, "ratio", "goal", ""]);
    for outcome in outcomes {
        let row = Row::named(&outcome.row)?;
        for goal in row.goals {
            let verdict = match goal.is_reached(&outcome.server, &outcome.peer) {
                Some(true) => "reached",
                Some(false) if size == Size::Full => "missed",
                Some(false) => "not at this size",
                None => "not measured",
            };
            let goal_cells = [goal.1.describe(row.peer_name()), verdict.to_owned()];
            table.0.push([&[format!("`{}`", outcome.row)][..], &cells(outcome, goal.0, 3), &goal_cells].concat());
        }
    }
    Ok(table)
}

/// Saves outcomes as JSON, with one line each.
pub(crate) fn save(outcomes: &[Outcome], path: &Path) -> Result<()> {
    let lines = outcomes.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
    write(path, &format!("[\n{}\n]\n", lines.join(",\n")))
}

/// Replaces the saved outcome of a row in the directory of the reference, and rewrites the documents there.
pub(crate) fn update_documents(directory: &Path, outcome: &Outcome) -> Result<()> {
    let mut outcomes = load(directory)?;
    outcomes.retain(|earlier| earlier.row != outcome.row);
    outcomes.push(outcome.clone());
    outcomes.sort_by_key(|outcome| ROWS.iter().position(|row| row.name == outcome.row));
    save(&outcomes, &directory.join(SAVED))?;
    documents(directory, &outcomes)?.iter().try_for_each(|(name, text)| write(&directory.join(name), text))
}

fn load(directory: &Path) -> Result<Vec<Outcome>> {
    serde_json::from_str(&read(&directory.join(SAVED))?).with_context(|| format!("{SAVED} is invalid"))
}

/// Returns the name and the new text of each document.
fn documents(directory: &Path, outcomes: &[Outcome]) -> Result<[(&'static str, String); 3]> {
    let is_beside_kine = |outcome: &Outcome| Row::named(&outcome.row).is_ok_and(|row| row.setup == Setup::Postgres);
    let (kine, etcd): (Vec<_>, Vec<_>) = outcomes.iter().cloned().partition(is_beside_kine);
    let beside_etcd = format!(
        "# Benchmark results\n\nWritten by `cargo xtask bench full`, which also takes the names of single rows. \
         [rows.md](rows.md) describes the rows, and\n[method.md](method.md) how they are measured.\n\n{}",
        results(&etcd, "etcd")?
    );
    let beside_kine = if kine.is_empty() { "Not measured yet.\n".to_owned() } else { results(&kine, "kine")? };
    Ok([
        (OVERVIEW, with_generated_part(&directory.join(OVERVIEW), &overview(&etcd))?),
        (RESULTS, beside_etcd),
        (POSTGRESQL, with_generated_part(&directory.join(POSTGRESQL), &beside_kine)?),
    ])
}

/// Returns the generated part of a page, or nothing if it has none.
pub(crate) fn generated_part(page: &Path) -> Result<String> {
    let text = read(page)?;
    let lines = text.lines().skip_while(|line| !line.starts_with(BEGIN)).skip(1).take_while(|line| *line != END);
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

/// Returns the text of a page in which `part` has replaced the generated part.
pub(crate) fn with_generated_part(page: &Path, part: &str) -> Result<String> {
    let old = read(page)?;
    let begin = old.lines().find(|line| line.starts_with(BEGIN)).unwrap_or(BEGIN);
    let ((before, _), (_, after)) = (old.split_once(begin).zip(old.split_once(END)))
        .with_context(|| format!("{} doesn't contain the lines\n{BEGIN} ...\n{END}", page.display()))?;
    Ok(format!("{before}{begin}\n\n{part}\n{END}{after}"))
}

fn overview(outcomes: &[Outcome]) -> String {
    let mut table = Table::new(&["server CPU time", "Stentor", "etcd", "ratio", "row"]);
    let mut shown = Vec::new();
    for (row, figure, description) in HEADLINES {
        let Some(outcome) = outcomes.iter().find(|outcome| outcome.row == row) else { continue };
        let [_, ours, theirs, ratio] = cells(outcome, figure, 2);
        table.0.push(vec![description.to_owned(), ours, theirs, ratio, format!("`{row}`")]);
        shown.push(outcome);
    }
    let mut relay = Table::new(&["a relay", "in front of Stentor", "in front of etcd", "row"]);
    for (row, figure, description) in RELAY_HEADLINES {
        let Some(outcome) = outcomes.iter().find(|outcome| outcome.row == row) else { continue };
        let [_, ours, theirs, _] = cells(outcome, figure, 2);
        relay.0.push(vec![description.to_owned(), ours, theirs, format!("`{row}`")]);
        shown.push(outcome);
    }
    let relay = if relay.0.len() > 1 { relay.markdown() + "\n" } else { String::new() };
    format!("{}\n{relay}Measured on:\n\n{}", table.markdown(), origins(shown))
}

fn results(outcomes: &[Outcome], peer: &str) -> Result<String> {
    let names = ["Stentor", peer];
    let mut text = format!(
        "{}\nFigures are the medians of a row's rounds, followed by the lowest and the highest if there are several.\n\n\
         ## Goals\n\n{}\n## All figures\n",
        origins(outcomes),
        goals(outcomes, names, Size::Full)?.markdown()
    );
    for outcome in outcomes {
        let row = &outcome.row;
        let origin = outcome.origin.brief();
        text += &format!("\n### `{row}`\n\nMeasured {origin}.\n\n{}", figures(outcome, names).markdown());
        // Further lines may be the log of a failed server.
        let notes = outcome.failures.iter().chain(&outcome.remarks).filter_map(|note| note.lines().next());
        text.extend(notes.map(|note| format!("\n{note}\n")));
    }
    Ok(text)
}

/// Lists the origins of some outcomes. Those that differ only in the time of a sync are listed once.
fn origins<'a>(outcomes: impl IntoIterator<Item = &'a Outcome>) -> String {
    let mut origins: Vec<&Origin> = Vec::new();
    for Outcome { origin, .. } in outcomes {
        if !origins.iter().any(|known| **known == Origin { sync_micros: known.sync_micros, ..origin.clone() }) {
            origins.push(origin);
        }
    }
    origins.iter().map(|origin| format!("- {origin}\n")).collect()
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference"))
    }

    #[test]
    fn the_documents_show_the_saved_figures() {
        for (name, text) in documents(reference(), &load(reference()).unwrap()).unwrap() {
            stentor_harness::assert_current(&reference().join(name), &text);
        }
    }

    #[test]
    fn every_row_is_described() {
        let text = read(&reference().join("benchmarks/rows.md")).unwrap();
        for row in ROWS {
            assert!(text.contains(&format!("`{}`", row.name)), "rows.md doesn't mention {}", row.name);
        }
    }

    #[test]
    fn an_update_replaces_one_row_and_keeps_the_rest() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::create_dir(directory.join("benchmarks")).unwrap();
        for name in [SAVED, POSTGRESQL] {
            fs::copy(reference().join(name), directory.join(name)).unwrap();
        }
        write(&directory.join(OVERVIEW), &format!("before\n{BEGIN}\nstale\n{END}\nafter\n")).unwrap();
        let saved = load(directory).unwrap();
        let failures = vec!["it broke\nits log".to_owned()];
        update_documents(directory, &Outcome { server: Figures::default(), failures, ..saved[0].clone() }).unwrap();

        assert_eq!(load(directory).unwrap().len(), saved.len());
        let [overview, results] = [OVERVIEW, RESULTS].map(|name| read(&directory.join(name)).unwrap());
        assert!(overview.starts_with("before\n") && overview.ends_with("\nafter\n") && !overview.contains("stale"));
        assert!(results.contains("\nit broke\n") && !results.contains("its log"));
    }
}
