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
    #[command(subcommand)]
    kind: Kind,
}

#[derive(clap::Subcommand)]
enum Kind {
    /// Compare all performance goals at small sizes, within three minutes
    Quick(Servers),
    /// Measure the ten rows of the overview and update docs/reference/benchmarks.md: takes 18 minutes after the build
    Headline(Servers),
    /// Run all benchmarks at full size and update docs/reference/benchmarks.md: takes some hours
    Full(Servers),
    /// Run the given workloads, at small sizes unless `--full` is set
    Compare(Servers),
    /// Run the watch workloads, at small sizes unless `--full` is set
    Watch(Servers),
    /// Run the workloads for three members, at small sizes unless `--full` is set
    Cluster(Servers),
}

#[derive(clap::Args)]
struct Servers {
    /// Server to measure, instead of the one built from this clone
    #[arg(long)]
    server: Option<PathBuf>,
    /// etcd binary to compare with, instead of version 3.7
    #[arg(long, conflicts_with = "alone")]
    peer: Option<PathBuf>,
    /// Measure only Stentor
    #[arg(long)]
    alone: bool,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
    /// Workloads and options of `stentor-bench`, such as `--full`, `--rounds N`, `--json FILE` or `put-100`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (name, args) = match &args.kind {
        Kind::Quick(args) => ("quick", args),
        Kind::Headline(args) => ("headline", args),
        Kind::Full(args) => ("full", args),
        Kind::Compare(args) => ("compare", args),
        Kind::Watch(args) => ("watch", args),
        Kind::Cluster(args) => ("cluster", args),
    };
    // Check this first, since building takes minutes.
    let peer = args.peer()?;
    let server = match &args.server {
        Some(server) => server.clone(),
        None => {
            rocksdb::ensure(!args.no_install)?;
            built("stentor", "--package=stentor-server", RELEASE_PROFILE)?
        }
    };
    let mut command = Command::new(built("stentor-bench", "--package=stentor-bench", "release")?);
    command.arg(name).arg("--stentor").arg(server);
    if let Some(peer) = peer {
        command.arg("--etcd").arg(peer);
    }
    if args.server.is_none() {
        command.args(commit().iter().flat_map(|commit| ["--commit", commit]));
    }
    if matches!(name, "headline" | "full") {
        let docs = machine::workspace_root().join("docs");
        command.arg("--docs").arg(docs.join("benchmarks.md")).arg("--charts").arg(docs.join("benchmarks"));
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

impl Servers {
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
