//! Searches for loads under which Stentor fails, or is slower than etcd.
//!
//! Each of the [`cells`] is an ordinary operation with one dimension raised far above its usual size.

mod cells;
pub(super) mod scattered;
mod scene;
mod steps;
mod tally;

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;

pub(super) use self::cells::ROUND_TRIP;
use self::cells::{Cell, LoadShape};
use self::tally::CellTally;
use crate::driver::{BenchDriver, Benchmark, RowOutcome};
use crate::figures::{Figures, Unit};
use crate::load::TIMEOUT;
use crate::report::{self, Table};
use crate::size::Size;
use crate::target::{Setup, Target};

/// A cell that takes more than this many times as long as on the peer is measured once more.
const SUSPECT_RATIO: f64 = 1.2;

const TIME: &str = "time per operation, slowest client";
const CPU: &str = "server CPU per operation";
const SUCCEEDED: &str = "operations";
const FAILED: &str = "failed operations";

impl Benchmark for Cell {
    fn name(&self) -> &str {
        &self.name
    }

    fn setup(&self) -> Setup {
        self.shape.distance.map_or(Setup::Single, Setup::Apart)
    }

    async fn run(&self, target: &mut Target, size: Size) -> Result<Figures> {
        let measurement = scene::measure(target, self.operation, self.shape.at(size));
        let result = match timeout(TIMEOUT * 2, measurement).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        let tally = result
            .context("cannot prepare the cell")
            .unwrap_or_else(CellTally::of_failure);

        let mut figures = Figures::default();
        for (name, time) in [(TIME, tally.time), (CPU, tally.cpu)] {
            if let Some(time) = time {
                figures.push(name, Unit::Micros, time.as_secs_f64() * 1e6);
            }
        }
        figures.push(SUCCEEDED, Unit::Count, tally.succeeded.into());
        figures.errors(FAILED, tally.failed, tally.first_error);
        Ok(figures)
    }
}

/// Measures the cells that match the patterns, and lists them worst first. Fails if only the server has errors in one.
pub(crate) async fn run(driver: &mut BenchDriver, patterns: &[String]) -> Result<()> {
    for cell in select(patterns)? {
        let outcome = measure_cell(driver, &cell).await;
        driver.record(outcome)?;
    }

    let outcomes = &mut driver.run.outcomes;
    sort_worst_first(outcomes);
    println!("\nWorst first:\n\n{}", summary(outcomes).aligned());
    for outcome in outcomes.iter() {
        for note in outcome.failures.iter().chain(&outcome.remarks) {
            println!("  {}, {note}", outcome.row);
        }
    }

    let failed: Vec<_> = outcomes
        .iter()
        .filter(|outcome| fails_alone(outcome))
        .map(|outcome| &*outcome.row)
        .collect();
    ensure!(
        failed.is_empty(),
        "only the server has errors in these cells: {}",
        failed.join(" ")
    );
    Ok(())
}

/// Measures a cell, and again if the server seems slow. The first error of each side becomes a remark.
async fn measure_cell(driver: &BenchDriver, cell: &Cell) -> RowOutcome {
    let mut outcome = driver.measure(cell).await;

    // A second run must not hide the errors of the first.
    if !server_has_errors(&outcome) && slowdown(&outcome) > SUSPECT_RATIO {
        println!(
            "\n{} took {:.2} times as long as on the peer, and is repeated",
            cell.name,
            slowdown(&outcome)
        );
        outcome = driver.measure(cell).await;
    }

    for (side, figures) in [("server", &outcome.server), ("peer", &outcome.peer)] {
        if let Some(failed) = figures.find(FAILED)
            && let Some(error) = &failed.first_error
        {
            outcome.remarks.push(format!("{side}: {error}"));
        }
    }
    outcome
}

/// Prints all cells.
pub(crate) fn list() {
    println!(
        "\nCells of the sweep. A name such as get/calls/30 raises one dimension of an operation by a factor.\n"
    );

    for Cell { name, shape, .. } in Cell::all() {
        let LoadShape {
            connections,
            calls,
            keys,
            value_bytes,
            versions,
            distance,
            read_rate,
            ..
        } = shape;
        print!("{name:<24}connections: {connections}, calls on each: {calls}, ");
        print!("keys: {keys} of {value_bytes} B, versions: {versions}");

        if let Some(distance) = distance {
            print!(", round trip between three members: {distance:?}");
        }
        if let Some(rate) = read_rate {
            print!(", clients read {rate} B/s");
        }
        println!();
    }
}

/// Measures cells as one row. They share the server and its keys.
pub(super) async fn row(target: &Target, size: Size, names: &[&str]) -> Result<Figures> {
    let mut figures = Figures::default();
    for name in names {
        let cell = Cell::all()
            .into_iter()
            .find(|cell| cell.name == *name)
            .context("there is no such cell")?;
        let rate_name = format!("operations per second, {name}");
        let shape = LoadShape {
            rate: target.offered(&rate_name),
            ..cell.shape.at(size)
        };

        let tally = scene::measure(target, cell.operation, shape).await?;
        if let Some(error) = tally.first_error {
            return Err(error);
        }

        let rate = f64::from(tally.succeeded) / tally.elapsed.as_secs_f64();
        figures.push(rate_name, Unit::PerSecond, rate);
        for (figure, time) in [("server CPU", tally.cpu), ("mean latency", tally.time)] {
            let time = time.context("no operation has finished")?;
            figures.push(
                format!("{figure}, {name}"),
                Unit::Micros,
                time.as_secs_f64() * 1e6,
            );
        }
    }

    figures.push("server RSS", Unit::Bytes, target.resident()?);
    Ok(figures)
}

/// Returns the cells that match any pattern, or all if there is none.
fn select(patterns: &[String]) -> Result<Vec<Cell>> {
    let mut cells = Cell::all();
    for pattern in patterns {
        let is_known = cells.iter().any(|cell| cell.matches(pattern));
        ensure!(
            is_known,
            "no cell matches {pattern}: the command `list` shows them"
        );
    }
    cells
        .retain(|cell| patterns.is_empty() || patterns.iter().any(|pattern| cell.matches(pattern)));
    Ok(cells)
}

/// Returns how many times as long an operation takes as on the peer, or 0 if that is unknown.
fn slowdown(outcome: &RowOutcome) -> f64 {
    outcome
        .server
        .compared_with(&outcome.peer, TIME)
        .unwrap_or(0.0)
}

/// Returns whether an operation has failed in any round.
fn has_errors(figures: &Figures) -> bool {
    figures
        .find(FAILED)
        .is_some_and(|failed| failed.spread.map_or(failed.value, |[_, highest]| highest) > 0.0)
}

fn server_has_errors(outcome: &RowOutcome) -> bool {
    // A server that doesn't start has no figures.
    outcome.server.0.is_empty() || has_errors(&outcome.server)
}

fn fails_alone(outcome: &RowOutcome) -> bool {
    server_has_errors(outcome) && !has_errors(&outcome.peer)
}

fn sort_worst_first(outcomes: &mut [RowOutcome]) {
    outcomes.sort_by(|a, b| {
        fails_alone(b)
            .cmp(&fails_alone(a))
            .then(server_has_errors(b).cmp(&server_has_errors(a)))
            .then(slowdown(b).total_cmp(&slowdown(a)))
    });
}

fn summary(outcomes: &[RowOutcome]) -> Table {
    let mut table = Table::new(&[
        "cell",
        "server",
        "peer",
        "ratio",
        "CPU ratio",
        "errors",
        "peer's errors",
    ]);

    for outcome in outcomes {
        let [_, server, peer, ratio] = report::cells(outcome, TIME);
        let [.., cpu_ratio] = report::cells(outcome, CPU);
        let [_, errors, peer_errors, _] = report::cells(outcome, FAILED);
        table.0.push(vec![
            outcome.row.clone(),
            server,
            peer,
            ratio,
            cpu_ratio,
            errors,
            peer_errors,
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stentor_harness::programs;

    use super::cells::{CellOperation, ScatteredAccess};
    use super::*;
    use crate::load::block_on;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn every_operation_runs() {
        let mut cells = Cell::all();
        cells.dedup_by_key(|cell| cell.operation);

        for cell in cells {
            let stentor = programs::stentor();
            let run = async {
                let mut target = Target::start(stentor, cell.setup(), stentor).await?;
                cell.run(&mut target, Size::Tiny).await
            };
            let figures = block_on(run).expect(&cell.name);

            let clients = match cell.operation {
                CellOperation::Renew { .. } => 2.0,
                CellOperation::Scattered(ScatteredAccess::Swaps) => 1.0,
                _ => 4.0,
            };
            let counts = [SUCCEEDED, FAILED].map(|name| figures.get(name));
            assert_eq!(
                counts,
                [Some(clients), Some(0.0)],
                "{}: {figures:?}",
                cell.name
            );
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn refused_calls_are_counted() {
        let clients = [true, false, true].map(|is_refused| {
            async move |_| {
                ensure!(!is_refused, "refused");
                Ok(())
            }
        });

        let tally =
            block_on(async { Ok(tally::repeat(Duration::ZERO, None, clients).await) }).unwrap();
        assert_eq!((tally.succeeded, tally.failed), (1, 2));
    }

    #[test]
    fn cells_are_selected_by_parts_of_their_names() {
        let cells = select(&["lock/30".into(), "herd".into()]).unwrap();
        let names: Vec<_> = cells.iter().map(|cell| &cell.name).collect();
        assert_eq!(
            names,
            [
                "burst/herd",
                "lock/calls/30",
                "lock/connections/30",
                "lock/distance/30"
            ]
        );
        assert!(select(&["lock/values".into()]).is_err());
    }

    fn figures((time, failed): (f64, u32)) -> Figures {
        let mut figures = Figures::default();
        figures.push(TIME, Unit::Micros, time);
        figures.errors(FAILED, failed, None);
        figures
    }

    #[test]
    fn errors_are_worse_than_slowness() {
        let cells = [
            ("fast", (1.0, 0), (2.0, 1)),
            ("slow", (9.0, 0), (2.0, 0)),
            ("both fail", (2.0, 1), (2.0, 1)),
            ("fails", (1.0, 1), (2.0, 0)),
        ];
        let mut outcomes = cells.map(|(name, server, peer)| RowOutcome {
            row: name.to_owned(),
            server: figures(server),
            peer: figures(peer),
            ..RowOutcome::default()
        });

        sort_worst_first(&mut outcomes);
        assert_eq!(
            outcomes.map(|outcome| outcome.row),
            ["fails", "both fail", "slow", "fast"]
        );
    }
}
