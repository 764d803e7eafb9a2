//! Runs benchmarks that compare Stentor with etcd. Slow, and sensitive to other load on the machine, so not part of CI.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{cargo, machine, peers, rocksdb};

/// The profile of released servers. A single put takes a quarter less CPU than with `release`.
const RELEASE_PROFILE: &str = "dist";

/// The etcd release to compare with.
const PEER: &str = "3.7";

/// Compare the performance and resource usage of Stentor and etcd.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// `quick` has small sizes. `headline` and `full` take long, and update docs/reference/benchmarks.md
    #[arg(value_parser = ["quick", "headline", "full"])]
    suite: String,
    /// Server to measure, instead of the one built from this clone
    #[arg(long)]
    server: Option<PathBuf>,
    /// Binary to compare with, instead of etcd 3.7: another etcd, or another build of Stentor
    #[arg(long, conflicts_with = "alone")]
    peer: Option<PathBuf>,
    /// Measure only Stentor
    #[arg(long)]
    alone: bool,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
    /// Rows and options of `stentor-bench`, such as `put-100`, `--rounds N` or `--json FILE`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // Check this first, since building takes minutes.
    let peer = args.peer()?;
    let mut command = Command::new(built("stentor-bench", "--package=stentor-bench", "release")?);
    command.arg(&args.suite).arg("--server");
    if let Some(server) = &args.server {
        command.arg(server);
    } else {
        rocksdb::ensure(!args.no_install)?;
        command.arg(built("stentor", "--package=stentor-server", RELEASE_PROFILE)?);
        command.args(commit().iter().flat_map(|commit| ["--commit", commit]));
        // The documents compare this clone with the usual etcd.
        if args.suite != "quick" && args.peer.is_none() && !args.alone {
            command.arg("--docs").arg(machine::workspace_root().join("docs/reference"));
        }
    }
    if let Some(peer) = peer {
        command.arg("--peer").arg(peer);
    }
    machine::run(command.args(&args.rest))
}

/// Returns the commit of this clone. Adds a mark if files other than documents were changed since, because measuring
/// updates the documents.
fn commit() -> Option<String> {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        machine::capture(git.current_dir(machine::workspace_root()).args(arguments)).ok()
    };
    let commit = git(&["rev-parse", "--short", "HEAD"])?.trim().to_owned();
    let changed = git(&["status", "--porcelain", "--untracked-files=no", "--", ".", ":(exclude)docs"])?;
    Some(if changed.trim().is_empty() { commit } else { format!("{commit}-dirty") })
}

impl Args {
    fn peer(&self) -> Result<Option<PathBuf>> {
        if self.alone || self.peer.is_some() {
            return Ok(self.peer.clone());
        }
        let peer = peers::find(!self.no_install)?.take(PEER);
        let peer = peer.with_context(|| {
            format!(
                "etcd {PEER} is not available: install it with `cargo xtask peers`, or pass --alone to measure only Stentor"
            )
        })?;
        Ok(Some(peer.etcd))
    }
}

fn built(name: &str, package: &str, profile: &str) -> Result<PathBuf> {
    cargo::programs_of(cargo::cargo().args(["build", "--locked", "--profile", profile, "--bins", package]))?
        .remove(name)
        .with_context(|| format!("cargo has not built the program {name}"))
}
