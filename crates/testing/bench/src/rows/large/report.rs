//! The goals of a large store, and tables of its results.

use anyhow::{Context, Result};

use super::{Costs, LargeOptions, PER_MILLION};
use crate::figures::Figures;
use crate::goals::Goal;
use crate::goals::Limit::{AtLeast, AtMost};
use crate::origin::Origin;
use crate::report::Table;

/// Goals by the name of their figure. "Copy" is the time to copy and sync the data directory on the same disk.
pub(super) const GOALS: &[Goal] = &[
    Goal("backup: first 64 KiB", AtMost(1.0)),
    Goal("backup / copy", AtMost(2.0)),
    Goal("backup: put p99 / alone", AtMost(3.0)),
    Goal("new member / copy", AtMost(3.0)),
    Goal(
        "new member: peak above that, per million keys",
        AtMost(75e6),
    ),
    Goal("new member: put p99 / alone", AtMost(3.0)),
    Goal("restore: CPU per GB", AtMost(4.0)),
    Goal("restart after kill -9, per million keys", AtMost(0.625)),
    Goal("first page, cold page cache", AtMost(0.4)),
    Goal(
        "deleting half: slowest put, per million keys",
        AtMost(0.375),
    ),
    Goal("deleting half: failed requests", AtMost(0.0)),
    Goal(
        "deleting half: more memory, per million keys",
        AtMost(100e6),
    ),
    Goal("compaction: put p99 / alone", AtMost(3.0)),
    Goal("swaps in the worst period / wanted", AtLeast(0.99)),
    Goal("slowest swap", AtMost(1.0)),
    Goal("largest lag of a watcher", AtMost(1.0)),
    Goal("progress p99", AtMost(0.5)),
    Goal("cancelled watchers", AtMost(0.0)),
    Goal("peak memory, last third / before", AtMost(1.05)),
    Goal("slowest reclaiming / period", AtMost(0.9)),
    Goal("refused", AtMost(0.0)),
];

/// The figures for the guide to sizing, with their labels there.
const SUMMARY: &[(&str, &str)] = &[
    ("data directory", "Data directory"),
    ("memory", "Memory"),
    ("restart after kill -9", "Restart after `kill -9`"),
    ("restart, cold page cache", "Restart, cold page cache"),
    ("new member", "Adding a member"),
    ("backup", "Backup"),
    ("restore", "Restore"),
    ("hash of all keys", "Hashing all keys"),
    (
        "deleting half: slowest put",
        "Slowest put while half the keys are deleted",
    ),
    ("compaction", "Compacting them"),
    ("put p99, alone", "Put p99, undisturbed"),
    ("new member: put p99", "Put p99, adding a member"),
    ("backup: put p99", "Put p99, during backup"),
    ("compaction: put p99", "Put p99, during compaction"),
];

#[derive(Default)]
pub(super) struct LargeReport {
    pub(super) sizes: Vec<Costs>,
    /// Figures of each period of the step `swaps`.
    pub(super) periods: Vec<Figures>,
    /// Figures of that step as a whole.
    pub(super) swaps: Figures,
}

impl LargeReport {
    /// Returns the tables that have figures.
    pub(super) fn tables(&self, options: &LargeOptions) -> Vec<Table> {
        let sizes: Vec<_> = self
            .sizes
            .iter()
            .map(|costs| (costs.keys, &costs.figures))
            .collect();

        let tables = [
            side_by_side("whole store", &sizes, |name| {
                (!name.ends_with(PER_MILLION)).then_some(name)
            }),
            side_by_side("per million keys", &sizes, |name| {
                name.strip_suffix(PER_MILLION)
            }),
            side_by_side(
                "sustained swaps",
                &[(options.largest(), &self.swaps)],
                |name| Some(name),
            ),
            self.periods_table(),
        ];

        tables
            .into_iter()
            .filter(|table| table.0.len() > 1)
            .collect()
    }

    /// Returns a table with one line for each period of the step `swaps`.
    fn periods_table(&self) -> Table {
        let Some(Figures(first)) = self.periods.first() else {
            return Table::new(&[]);
        };
        let names: Vec<_> = first.iter().map(|figure| figure.name.as_str()).collect();

        let mut table = Table::new(&names);
        for Figures(period) in &self.periods {
            let cells = period.iter().map(ToString::to_string).collect();
            table.0.push(cells);
        }
        table
    }

    /// Returns the generated part of the guide to sizing.
    pub(super) fn summary(&self, options: &LargeOptions, origin: &Origin) -> Result<String> {
        let keys: Vec<_> = self.sizes.iter().map(|costs| short(costs.keys)).collect();
        let mut table = Table::new(&["Keys"]);
        table.0[0].extend(keys.clone());

        for (name, label) in SUMMARY {
            let mut cells = vec![label.to_string()];
            for costs in &self.sizes {
                let figure = costs
                    .figures
                    .find(name)
                    .with_context(|| format!("{name} was not measured"))?;
                cells.push(figure.unit.round(figure.value, None));
            }
            table.0.push(cells);
        }

        let command = format!(
            "cargo xtask bench large --keys {} --value-bytes {}",
            keys.join(","),
            options.value_bytes
        );
        Ok(format!(
            "{}\nMeasured with `{command}` on {origin}.\n",
            table.markdown()
        ))
    }
}

/// Lists the figures for which `label` returns something, with a column for each size and one for the goal.
fn side_by_side(title: &str, sizes: &[(u64, &Figures)], label: fn(&str) -> Option<&str>) -> Table {
    let mut head = vec![title.to_owned()];
    for (keys, _) in sizes {
        head.push(format!("{} keys", short(*keys)));
    }
    head.push("goal".to_owned());
    let mut table = Table(vec![head]);

    let Some((_, Figures(first))) = sizes.first() else {
        return table;
    };
    for figure in first {
        let Some(label) = label(&figure.name) else {
            continue;
        };
        let goal = GOALS.iter().find(|goal| goal.0 == figure.name);

        let mut cells = vec![label.to_owned()];
        for (_, figures) in sizes {
            cells.push(value_cell(figures, &figure.name, goal));
        }
        cells.push(match goal {
            Some(Goal(_, AtMost(limit))) => format!("at most {}", figure.unit.show(*limit)),
            Some(Goal(_, limit)) => limit.describe(""),
            None => String::new(),
        });
        table.0.push(cells);
    }
    table
}

/// Shows a figure, and marks it if it misses its goal.
fn value_cell(figures: &Figures, name: &str, goal: Option<&Goal>) -> String {
    let Some(figure) = figures.find(name) else {
        return String::new();
    };

    if let Some(goal) = goal
        && goal.is_reached(figures, &Figures::default()) == Some(false)
    {
        format!("{figure} (missed)")
    } else {
        figure.to_string()
    }
}

/// Writes a number of keys as `--keys` takes it.
pub(super) fn short(keys: u64) -> String {
    if keys >= 1_000_000 {
        format!("{}M", keys as f64 / 1e6)
    } else {
        format!("{}k", keys as f64 / 1e3)
    }
}
