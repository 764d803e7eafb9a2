//! Tables of results, for terminals and for the documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::driver::RowOutcome;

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
        let mut text = String::new();
        for cells in &self.0 {
            let mut line = String::new();
            for (column, cell) in cells.iter().enumerate() {
                let width = self.width(column);
                line += &format!("  {cell:<width$}");
            }
            text += line.trim_end();
            text.push('\n');
        }
        text
    }

    fn width(&self, column: usize) -> usize {
        let widths = self.0.iter().map(|cells| cells[column].len());
        widths.max().unwrap_or(0)
    }
}

/// Returns the cells for a figure: its name, the values of both servers, and their ratio.
pub(crate) fn cells(outcome: &RowOutcome, name: &str) -> [String; 4] {
    let ours = outcome.server.find(name);
    let theirs = outcome.peer.find(name);
    let ratio = outcome.server.compared_with(&outcome.peer, name);

    [
        name.to_owned(),
        ours.map(ToString::to_string).unwrap_or_default(),
        theirs.map(ToString::to_string).unwrap_or_default(),
        ratio.map(|ratio| format!("{ratio:.3}")).unwrap_or_default(),
    ]
}

/// Lists all figures of a row.
pub(crate) fn figures(outcome: &RowOutcome) -> Table {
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

pub(crate) fn read(path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
