//! Counts the situations that a random test has reached.

use std::collections::BTreeMap;
use std::fmt;

/// Situations reached by a run.
#[derive(Debug, Default)]
pub struct Report(BTreeMap<&'static str, u64>);

impl Report {
    /// Returns how often a situation was reached.
    pub fn count(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, what: &'static str, count: usize) {
        *self.0.entry(what).or_default() += count as u64;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, count) in &self.0 {
            writeln!(f, "{count:>8}  {what}")?;
        }
        Ok(())
    }
}
