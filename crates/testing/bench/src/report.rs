//! Tables of results, for terminals and for the documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::driver::Outcome;
use crate::figures::Figures;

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
        let mut lines: Vec<String> = self
            .0
            .iter()
            .map(|cells| format!("| {} |\n", cells.join(" | ")))
            .collect();
        lines.insert(1, format!("|{}\n", "---|".repeat(self.0[0].len())));
        lines.concat()
    }

    pub(crate) fn aligned(&self) -> String {
        let width = |column: usize| {
            self.0
                .iter()
                .map(|cells| cells[column].len())
                .max()
                .unwrap_or(0)
        };
        let line = |cells: &Vec<String>| {
            let padded = cells
                .iter()
                .enumerate()
                .map(|(column, cell)| format!("  {cell:<0$}", width(column)));
            padded.collect::<String>().trim_end().to_owned() + "\n"
        };
        self.0.iter().map(line).collect()
    }
}

/// Returns the cells for a figure: its name, the values of both servers, and their ratio.
pub(crate) fn cells(outcome: &Outcome, name: &str) -> [String; 4] {
    let show = |figures: &Figures| {
        figures
            .find(name)
            .map(ToString::to_string)
            .unwrap_or_default()
    };
    let ratio = outcome
        .server
        .compared_with(&outcome.peer, name)
        .map(|ratio| format!("{ratio:.3}"))
        .unwrap_or_default();
    [
        name.to_owned(),
        show(&outcome.server),
        show(&outcome.peer),
        ratio,
    ]
}

/// Lists all figures of a row.
pub(crate) fn figures(outcome: &Outcome) -> Table {
    let mut table = Table::new(&["figure", "server", "peer", "ratio"]);
    table.0.extend(
        outcome
            .server
            .0
            .iter()
            .map(|figure| cells(outcome, &figure.name).to_vec()),
    );
    table
}

/// Returns the text of a page in which `part` has replaced the generated part.
pub(crate) fn with_generated_part(page: &Path, part: &str) -> Result<String> {
    let old = read(page)?;
    let begin = old
        .lines()
        .find(|line| line.starts_with(BEGIN))
        .unwrap_or(BEGIN);
    let ((before, _), (_, after)) =
        (old.split_once(begin).zip(old.split_once(END))).with_context(|| {
            format!(
                "{} doesn't contain the lines\n{BEGIN} ...\n{END}",
                page.display()
            )
        })?;
    Ok(format!("{before}{begin}\n\n{part}\n{END}{after}"))
}

pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
