//! Simulates clusters and their clients.

use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};

use crate::{cargo, machine};

/// Simulate clusters and clients with random faults, and check every response and every watch.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of seeds
    #[arg(long, default_value_t = 200)]
    seeds: u32,
    /// First seed; random by default
    #[arg(long)]
    from: Option<u64>,
    /// Put two levels of relays between the cluster and its clients
    #[arg(long)]
    relays: bool,
    /// Print the events of each run
    #[arg(long)]
    trace: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let fresh = || SystemTime::now().duration_since(UNIX_EPOCH).map(|d| d.as_secs());
    let from = args.from.map_or_else(fresh, Ok).context("the system clock is set to a time before 1970")?;
    let mut command = simulation(args.seeds, from)?;
    command.args(args.trace.then_some("--trace")).args(args.relays.then_some("--relays"));
    machine::run(&mut command)
}

/// Enables turmoil to seed tokio's random numbers, which reproducible runs need.
pub(crate) const RUSTFLAGS: &str = "--cfg tokio_unstable";

/// Builds the optimized simulation in a separate directory, since the flag changes every package.
fn simulation(seeds: u32, from: u64) -> Result<Command> {
    let metadata = cargo::metadata()?;
    let target = metadata["target_directory"].as_str().context("cargo metadata has no target directory")?;
    let mut command = cargo::cargo();
    command.args(["run", "--locked", "--quiet", "--package=stentor-simulation", "--profile=simulate"]);
    command.arg("--target-dir").arg(PathBuf::from(target).join("simulation"));
    command.arg("--").args(seeds_from(seeds, from)).env("RUSTFLAGS", RUSTFLAGS);
    Ok(command)
}

/// Returns the program's arguments for a range of seeds.
pub(crate) fn seeds_from(seeds: u32, from: u64) -> [String; 4] {
    ["--seeds".to_owned(), seeds.to_string(), "--from".to_owned(), from.to_string()]
}
