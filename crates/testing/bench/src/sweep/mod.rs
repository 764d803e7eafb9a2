//! Searches for loads under which Stentor fails, or is slower than etcd.
//!
//! Each of the [`cells`] is an ordinary operation with one dimension raised far above its usual size.

mod cells;
mod scattered;
mod scene;
mod steps;
mod tally;

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;

pub(crate) use self::cells::ROUND_TRIP;
use self::cells::{Cell, Shape};
use self::tally::Tally;
use crate::figures::{Figures, Unit};
use crate::load::TIMEOUT;
use crate::rows::Size;
use crate::target::Target;

/// A cell that takes more than this many times as long as on the peer is measured once more.
const SUSPECT_RATIO: f64 = 1.2;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Cells to run, by their names or parts of them: get/calls/30, lock, distance/1000, burst [default: all]
    cells: Vec<String>,
    /// Stentor's binary
    #[arg(long, value_name = "PATH")]
    server: PathBuf,
    /// Binary to compare with: etcd, or another build of Stentor
    #[arg(long, value_name = "PATH")]
    peer: Option<PathBuf>,
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    let cells = select(&options.cells)?;
    let head = line(["cell", "server", "peer", "ratio", "CPU", "errors", "peer's"].map(String::from));
    println!("Times are those of one operation, for the slowest client. CPU is the ratio for one operation.\n\n{head}");
    let mut outcomes = Vec::new();
    for cell in &cells {
        let mut outcome = Outcome::measure(cell, options).await;
        // A second run must not hide the errors of the first.
        if outcome.server.failed == 0 && outcome.ratio() > Some(SUSPECT_RATIO) {
            println!("{outcome}  (will be repeated)");
            outcome = Outcome::measure(cell, options).await;
        }
        println!("{outcome}");
        outcomes.push(outcome);
    }
    sort_worst_first(&mut outcomes);
    println!("\nWorst first:\n\n{head}");
    outcomes.iter().for_each(|outcome| println!("{outcome}"));
    let failed: Vec<_> = outcomes.iter().filter(|outcome| outcome.fails_alone()).map(|outcome| outcome.name).collect();
    ensure!(failed.is_empty(), "only the server has errors in these cells: {}", failed.join(" "));
    Ok(())
}

/// Prints all cells.
pub(crate) fn list() {
    println!("\nCells of the sweep. A name such as get/calls/30 raises one dimension of an operation by a factor.\n");
    for Cell { name, shape, .. } in Cell::all() {
        let Shape { connections, calls, keys, value_bytes, versions, distance, read_rate, .. } = shape;
        print!("{name:<24}connections: {connections}, calls on each: {calls}, ");
        print!("keys: {keys} of {value_bytes} B, versions: {versions}");
        distance.inspect(|distance| print!(", round trip between three members: {distance:?}"));
        read_rate.inspect(|rate| print!(", clients read {rate} B/s"));
        println!();
    }
}

/// Measures cells as one row. They share the server and its keys.
pub(crate) async fn row(target: &Target, size: Size, names: &[&str]) -> Result<Figures> {
    let mut figures = Figures::default();
    for name in names {
        let cell = Cell::all().into_iter().find(|cell| cell.name == *name).context("there is no such cell")?;
        let shape = if size == Size::Tiny { cell.shape.tiny() } else { cell.shape };
        let rate = format!("operations per second, {name}");
        let tally = scene::measure_on(target, cell.operation, Shape { rate: target.offered(&rate), ..shape }).await?;
        figures.push(rate, Unit::PerSecond, f64::from(tally.succeeded) / tally.elapsed.as_secs_f64());
        tally.first_error.map_or(Ok(()), Err)?;
        for (figure, time) in [("server CPU", tally.cpu), ("mean latency", tally.time)] {
            let time = time.context("no operation has finished")?;
            figures.push(format!("{figure}, {name}"), Unit::Micros, time.as_secs_f64() * 1e6);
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
        ensure!(is_known, "no cell matches {pattern}: the command `list` shows them");
    }
    cells.retain(|cell| patterns.is_empty() || patterns.iter().any(|pattern| cell.matches(pattern)));
    Ok(cells)
}

fn sort_worst_first(outcomes: &mut [Outcome<'_>]) {
    let errors = |outcome: &Outcome<'_>| (outcome.fails_alone(), outcome.server.failed > 0);
    let ratio = |outcome: &Outcome<'_>| outcome.ratio().unwrap_or(0.0);
    outcomes.sort_by(|a, b| errors(b).cmp(&errors(a)).then(ratio(b).total_cmp(&ratio(a))));
}

/// Results of a cell on both servers.
struct Outcome<'a> {
    name: &'a str,
    server: Tally,
    /// Empty if there is no peer.
    peer: Tally,
}

impl<'a> Outcome<'a> {
    async fn measure(cell: &'a Cell, options: &Options) -> Outcome<'a> {
        let on = async |binary: &Path| {
            let measured = timeout(TIMEOUT * 2, scene::measure(binary, cell.operation, cell.shape)).await;
            let measured = measured.map_err(anyhow::Error::from).flatten().context("cannot prepare the cell");
            measured.unwrap_or_else(|error| Tally { failed: 1, first_error: Some(error), ..Tally::default() })
        };
        let server = on(&options.server).await;
        let peer = if let Some(peer) = &options.peer { on(peer).await } else { Tally::default() };
        Outcome { name: &cell.name, server, peer }
    }

    fn ratio(&self) -> Option<f64> {
        Some(self.server.time?.div_duration_f64(self.peer.time?))
    }

    fn fails_alone(&self) -> bool {
        self.server.failed > 0 && self.peer.failed == 0
    }
}

impl fmt::Display for Outcome<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome { name, server, peer } = self;
        let time = |tally: &Tally| tally.time.map_or("-".into(), |time| format!("{time:.1?}"));
        let errors = |tally: &Tally| format!("{}/{}", tally.failed, tally.failed + tally.succeeded);
        let ratio = self.ratio().map_or("-".into(), |ratio| format!("{ratio:.2}"));
        let cpu =
            server.cpu.zip(peer.cpu).map_or("-".into(), |(own, peer)| format!("{:.2}", own.div_duration_f64(peer)));
        f.write_str(&line([(*name).to_owned(), time(server), time(peer), ratio, cpu, errors(server), errors(peer)]))?;
        for (side, tally) in [("server", server), ("peer", peer)] {
            if let Some(error) = &tally.first_error {
                write!(f, "\n    {side}: {error:#}")?;
            }
        }
        Ok(())
    }
}

/// Formats a line with fixed widths, since it is printed before the later ones are known.
fn line([name, server, peer, ratio, cpu, errors, peer_errors]: [String; 7]) -> String {
    format!("{name:<24}{server:>10}{peer:>10}{ratio:>8}{cpu:>8}{errors:>12}{peer_errors:>12}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stentor_harness::programs;

    use super::cells::{Access, Operation};
    use super::*;
    use crate::load::block_on;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn every_operation_runs() {
        let mut cells = Cell::all();
        cells.dedup_by_key(|cell| cell.operation);
        for Cell { name, operation, shape } in cells {
            let tally = block_on(scene::measure(programs::stentor(), operation, shape.tiny())).expect(&name);
            let clients = match operation {
                Operation::Renew { .. } => 2,
                Operation::Scattered(Access::Swaps) => 1,
                _ => 4,
            };
            assert_eq!((tally.succeeded, tally.failed), (clients, 0), "{name}: {tally:?}");
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn refused_calls_are_counted() {
        let client = |is_refused: bool| async move |_| if is_refused { anyhow::bail!("refused") } else { Ok(()) };
        let tally =
            block_on(async { Ok(tally::repeat(Duration::ZERO, None, [true, false, true].map(client)).await) }).unwrap();
        assert_eq!((tally.succeeded, tally.failed), (1, 2));
    }

    #[test]
    fn cells_are_selected_by_parts_of_their_names() {
        let cells = select(&["lock/30".into(), "herd".into()]).unwrap();
        let names: Vec<_> = cells.iter().map(|cell| &cell.name).collect();
        assert_eq!(names, ["burst/herd", "lock/calls/30", "lock/connections/30", "lock/distance/30"]);
        assert!(select(&["lock/values".into()]).is_err());
    }

    #[test]
    fn errors_are_worse_than_slowness() {
        let tally = |seconds, failed| Tally {
            succeeded: 1,
            failed,
            time: Some(Duration::from_secs(seconds)),
            ..Tally::default()
        };
        let mut outcomes = [
            Outcome { name: "fast", server: tally(1, 0), peer: tally(2, 1) },
            Outcome { name: "slow", server: tally(9, 0), peer: tally(2, 0) },
            Outcome { name: "both fail", server: tally(2, 1), peer: tally(2, 1) },
            Outcome { name: "fails", server: tally(1, 1), peer: tally(2, 0) },
        ];
        sort_worst_first(&mut outcomes);
        assert_eq!(outcomes.map(|outcome| outcome.name), ["fails", "both fail", "slow", "fast"]);
    }
}
