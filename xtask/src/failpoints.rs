//! Kills the server at each of its failpoints.

use std::process::Command;

use anyhow::{Context, Result};

use crate::{cargo, machine, rocksdb, simulate};

/// Crash the server at each of its failpoints, and check that it keeps acknowledged writes.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Seed of the load
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    rocksdb::ensure(!args.no_install)?;
    let mut build = cargo::cargo();
    build.args(["build", "--locked", "--package=stentor-server", "--package=stentor-e2e", "--bins"]);
    // Use the profile and flags of `cargo xtask test`, so that both share the built dependencies.
    build.args(["--features=stentor-server/failpoints", "--profile=test-fast"]).env("RUSTFLAGS", simulate::RUSTFLAGS);
    let programs = cargo::programs_of(&mut build)?;
    let program = |name: &str| programs.get(name).with_context(|| format!("cargo has not built the program {name}"));
    let mut command = Command::new(program("stentor-e2e")?);
    command.arg("failpoints").arg("--server").arg(program("stentor")?).args(["--seed", &args.seed.to_string()]);
    machine::run(&mut command)
}
