//! Operations on a whole store of millions of keys, and sustained writes to it. One store grows through all sizes.
//!
//! There is no peer: etcd isn't meant for such sizes.

mod operations;
mod report;
mod sustained;

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{ValueEnum, value_parser};

use self::report::LargeReport;
use super::kubernetes::objects::Objects;
use super::large_store::LargeStore;
use crate::account::{STOLEN, Steal};
use crate::driver::{BenchDriver, Benchmark, PeerArgs, ServerArgs};
use crate::figures::{Figures, Unit};
use crate::report::{with_generated_part, write};
use crate::size::Size;
use crate::target::{Setup, Target};

/// Keys have eight digits, and the end of the last range needs a number too.
const MAX_KEYS: u64 = 99_000_000;
/// Bytes of values in each transaction that loads keys. Larger ones would make the log a large part of the directory.
const LOAD_BYTES: u32 = 16 << 10;

#[derive(clap::Args)]
pub(crate) struct LargeOptions {
    /// Steps to run instead of all
    steps: Vec<LargeStep>,
    /// Sizes of the store in ascending order, such as 500k,2M
    #[arg(long, value_delimiter = ',', default_value = "1M,4M,10M", value_parser = parse_keys)]
    keys: Vec<u64>,
    /// Size of each value. Values don't compress
    #[arg(long, default_value_t = 1_024, value_parser = value_parser!(u32).range(8..=1 << 20))]
    value_bytes: u32,
    /// Compare-and-swaps per second in the step `swaps`
    #[arg(long, default_value_t = 13_000, value_parser = value_parser!(u32).range(1..))]
    swap_rate: u32,
    /// Let this many clients swap as fast as they can instead
    #[arg(long, conflicts_with = "swap_rate", value_parser = value_parser!(u16).range(1..))]
    swap_clients: Option<u16>,
    /// Watchers of all keys with previous values in the step `swaps`, each on its own connection
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    watchers: u16,
    /// Let one of them stop reading for this time, halfway through the step
    #[arg(long, default_value_t = 0)]
    pause_seconds: u32,
    /// Run only the step `swaps`, on three members: write to the leader, and watch on a follower
    #[arg(long, conflicts_with_all = ["endpoint", "docs"])]
    on_follower: bool,
    /// Duration of the step `swaps`. Every 15 s it compacts and reports, or four times if it is shorter than a minute
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u32).range(1..))]
    swap_seconds: u32,
    #[command(flatten)]
    subject: ServerArgs,
    /// Binary of stentorctl [default: beside the server]
    #[arg(long, value_name = "PATH")]
    ctl: Option<PathBuf>,
    /// Write the results to this page, docs/guides/sizing.md. It needs all steps except `swaps`
    #[arg(long, value_name = "FILE")]
    docs: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum LargeStep {
    /// Add a member
    Member,
    /// Save a snapshot, and restore it
    Backup,
    /// Kill the server during writes, and read a page after the restart
    Restart,
    /// Delete half of the keys, compact, and defragment
    Delete,
    /// Compare-and-swaps at a fixed rate on the largest store, with watchers and compactions
    Swaps,
}

/// The steps whose figures the guide to sizing shows.
const STEPS_OF_THE_GUIDE: [LargeStep; 4] = [
    LargeStep::Member,
    LargeStep::Backup,
    LargeStep::Restart,
    LargeStep::Delete,
];

/// Parses a number of keys, such as `1500`, `500k` or `2.5M`.
fn parse_keys(text: &str) -> Result<u64> {
    let (number, factor) = if let Some(thousands) = text.strip_suffix('k') {
        (thousands, 1e3)
    } else if let Some(millions) = text.strip_suffix('M') {
        (millions, 1e6)
    } else {
        (text, 1.0)
    };
    let number: f64 = number
        .parse()
        .context("expected a number such as 500k or 4M")?;

    let keys = (number * factor).round() as u64;
    ensure!(
        (1_000..=MAX_KEYS).contains(&keys),
        "expected 1k to 99M keys"
    );
    Ok(keys)
}

impl LargeOptions {
    fn includes(&self, step: LargeStep) -> bool {
        self.steps.is_empty() || self.steps.contains(&step)
    }

    fn largest(&self) -> u64 {
        self.keys.last().copied().unwrap_or(0)
    }

    /// Returns the binary of stentorctl.
    fn ctl(&self) -> PathBuf {
        let server = self.subject.server.clone().unwrap_or_default();
        self.ctl
            .clone()
            .unwrap_or_else(|| server.with_file_name("stentorctl"))
    }

    /// Returns the store of a run, which is still empty.
    fn store(&self, target: Target, size: Size) -> LargeStore {
        let bytes = self.value_bytes as usize;
        // The extra key is never written. It serves as the end of the last range.
        let objects = Objects::new(
            "/registry/objects/large/",
            self.largest() + 1,
            bytes..=bytes,
        );
        let puts_per_load = (LOAD_BYTES / self.value_bytes).clamp(1, 100) as usize;
        LargeStore::new(target, objects.incompressible(), puts_per_load, size)
    }

    /// Time between two compactions in the step `swaps`.
    fn period(&self) -> Duration {
        Duration::from_secs(self.swap_seconds.min(60).into()) / 4
    }

    /// Returns the bytes of disk space that the run needs at its peak.
    fn disk_needed(&self) -> f64 {
        let record = f64::from(self.value_bytes + 64);
        // The history of two periods, and as much again that RocksDB hasn't reclaimed yet.
        let swaps = 4.0 * self.period().as_secs_f64() * f64::from(self.swap_rate);
        let keys = self.largest() as f64;
        let beside = if self.includes(LargeStep::Swaps) {
            keys.max(swaps)
        } else {
            keys
        };
        (keys + beside) * record + 500e6
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.keys.is_sorted_by(|a, b| a < b),
            "--keys must ascend, since one store grows through all sizes"
        );
        ensure!(
            !self.on_follower || self.steps == [LargeStep::Swaps],
            "only the step `swaps` works with --on-follower"
        );
        ensure!(
            self.docs.is_none() || STEPS_OF_THE_GUIDE.iter().all(|&step| self.includes(step)),
            "--docs needs the steps member, backup, restart and delete"
        );

        if self.subject.endpoint.is_some() {
            ensure!(
                self.subject.pid.is_some(),
                "--endpoint needs --pid, to measure the server's memory"
            );
            ensure!(
                self.steps == [LargeStep::Swaps],
                "only the step `swaps` works on a running server"
            );
            return Ok(());
        }

        self.check_disk_space()
    }

    fn check_disk_space(&self) -> Result<()> {
        let directory = std::env::temp_dir();
        let space = rustix::fs::statvfs(&directory)?;
        let free = space.f_bavail as f64 * space.f_frsize as f64 / 1e9;
        let needed = self.disk_needed() / 1e9;
        ensure!(
            free >= needed,
            "this needs {needed:.1} GB in {}, where {free:.1} GB are free: choose fewer --keys, or another TMPDIR",
            directory.display()
        );
        Ok(())
    }
}

/// Measures and prints the results. After an error, it prints what it has measured so far.
pub(crate) async fn run(options: &LargeOptions, size: Size) -> Result<()> {
    options.check()?;

    let driver = BenchDriver::new(options.subject.clone(), PeerArgs::default(), size)?;
    let large = Large {
        options,
        report: RefCell::default(),
    };
    let outcome = driver.measure(&large).await;

    let report = large.report.into_inner();
    for table in report.tables(options) {
        println!("\n{}", table.aligned());
    }
    ensure!(
        outcome.failures.is_empty(),
        "{}",
        outcome.failures.join("; ")
    );

    if let Some(page) = &options.docs {
        let summary = report.summary(options, &driver.run.origin)?;
        write(page, &with_generated_part(page, &summary)?)?;
    }
    Ok(())
}

struct Large<'a> {
    options: &'a LargeOptions,
    /// The figures of each size and period, even if the run has failed.
    report: RefCell<LargeReport>,
}

impl Benchmark for Large<'_> {
    fn name(&self) -> &'static str {
        "large"
    }

    fn setup(&self) -> Setup {
        if self.options.on_follower {
            Setup::LargeCluster
        } else {
            Setup::Large
        }
    }

    async fn run(&self, target: &mut Target, size: Size) -> Result<Figures> {
        let ctl = self.options.ctl();
        ensure!(
            self.options.steps == [LargeStep::Swaps] || ctl.is_file(),
            "there is no {}: pass --ctl",
            ctl.display()
        );

        let mut store = self.options.store(std::mem::take(target), size);
        let mut report = LargeReport::default();
        let result = measure(&mut store, self.options, &mut report).await;
        *target = store.target;
        let swaps = report.swaps.clone();
        self.report.replace(report);
        result.map(|()| swaps)
    }
}

async fn measure(
    store: &mut LargeStore,
    options: &LargeOptions,
    report: &mut LargeReport,
) -> Result<()> {
    if options.steps != [LargeStep::Swaps] {
        for &keys in &options.keys {
            let mut costs = Costs {
                figures: Figures::default(),
                keys,
            };
            let steal = Steal::start()?;
            let result = Box::pin(operations::measure(store, options, &mut costs)).await;

            // The figures up to a failure are reported too.
            costs.push(STOLEN, Unit::Ratio, steal.share()?);
            report.sizes.push(costs);
            result.with_context(|| format!("with {} keys", report::short(keys)))?;
        }
    }

    if options.includes(LargeStep::Swaps) {
        store.grow(options.largest()).await?;
        let steal = Steal::start()?;
        Box::pin(sustained::measure(store, options, report)).await?;
        report.swaps.push(STOLEN, Unit::Ratio, steal.share()?);
    }
    Ok(())
}

/// Ends the name of a figure that is divided by the size of the store.
const PER_MILLION: &str = ", per million keys";

/// Figures of one size of the store.
struct Costs {
    figures: Figures,
    keys: u64,
}

impl Costs {
    /// Adds a figure, and shows it at once, since a run is long.
    fn push(&mut self, name: &str, unit: Unit, value: f64) {
        eprintln!(
            "{} keys: {name}: {}",
            report::short(self.keys),
            unit.show(value)
        );
        self.figures.push(name, unit, value);
    }

    /// Adds a figure that grows with the store, and its share for a million keys.
    fn growing(&mut self, name: &str, unit: Unit, value: f64) {
        self.push(name, unit, value);
        self.figures.push(
            format!("{name}{PER_MILLION}"),
            unit,
            value * 1e6 / self.keys as f64,
        );
    }

    fn time(&mut self, name: &str, time: Duration) {
        self.growing(name, Unit::Seconds, time.as_secs_f64());
    }
}

#[cfg(test)]
mod tests;
