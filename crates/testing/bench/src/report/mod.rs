//! Reports for terminals, as JSON, and as Markdown with charts.

mod headline;
mod markdown;
mod terminal;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::compare::Outcome;
use crate::figures::Figure;
use crate::workload::Workload;

pub use headline::headlines;
pub use markdown::{BEGIN, END, write_documents};
pub use terminal::{summary, table};

/// Saved results, one per workload, each with its origin.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// Results in the order of [`Workload`].
    pub outcomes: Vec<Outcome>,
}

impl Record {
    /// Saves the record atomically.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn save(&self, path: &Path) -> Result<()> {
        let json = serde_json::to_string_pretty(self)? + "\n";
        let new = path.with_extension("json.new");
        let written = std::fs::write(&new, json).and_then(|()| std::fs::rename(&new, path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Loads records. If several contain a workload, the last file wins.
    ///
    /// # Errors
    /// There are no files, or a file is not a record.
    pub fn load(paths: &[impl AsRef<Path>]) -> Result<Record> {
        ensure!(!paths.is_empty(), "no file was given");
        let mut merged = Record::default();
        for path in paths.iter().map(AsRef::as_ref) {
            let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
            let record: Record =
                serde_json::from_str(&text).with_context(|| format!("{} doesn't contain results", path.display()))?;
            record.outcomes.into_iter().for_each(|outcome| merged.put(outcome));
        }
        Ok(merged)
    }

    /// Adds the result of a workload, replacing an earlier one.
    pub fn put(&mut self, outcome: Outcome) {
        self.outcomes.retain(|earlier| earlier.workload != outcome.workload);
        self.outcomes.push(outcome);
        self.outcomes.sort_by_key(|outcome| Workload::from_str(&outcome.workload, false).ok());
    }
}

/// Formats a figure with its spread.
fn with_spread(figure: &Figure) -> String {
    match figure.spread {
        Some([low, high]) if high > low => format!("{figure} ({} to {})", figure.show(low), figure.show(high)),
        _ => figure.to_string(),
    }
}

#[cfg(test)]
mod tests;
