//! Runs a cluster of three servers with random faults.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::{interop, machine};

/// Run a cluster of three servers with random faults, and check everything that clients observe.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Minimum duration in minutes; longer runs are split into parts of up to an hour
    #[arg(long, default_value_t = 3)]
    minutes: u64,
    /// Seed of the load and the faults in the first part; each further part uses the next number
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Server to test, instead of the one built from this clone
    #[arg(long)]
    server: Option<PathBuf>,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    machine::run(&mut args.command("chaos")?)
}

impl Args {
    /// Returns the command that runs a cluster of three servers. `what` is the subcommand of `stentor-e2e`.
    pub(crate) fn command(&self, what: &str) -> Result<Command> {
        let program = interop::program()?;
        let server = match &self.server {
            Some(server) => server.clone(),
            None => interop::server(!self.no_install)?,
        };
        let (minutes, seed) = (self.minutes.to_string(), self.seed.to_string());
        let mut command = Command::new(program);
        command.arg(what).arg("--server").arg(server).args(["--minutes", &minutes, "--seed", &seed]);
        Ok(command)
    }
}
