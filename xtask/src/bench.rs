//! Runs benchmarks that compare Stentor with etcd or kine. Slow, and sensitive to other load on the machine, so not part of CI.

use std::process::Command;

use anyhow::{Context, Result};

use crate::args::Args;
use crate::{cargo, dist, machine, peers, postgresql};

pub(crate) const USAGE: &str = "quick|headline|postgres|full [--server PATH] [--peer PATH | --alone] [ROW...]
       cargo xtask bench sweep [--server PATH] [--peer PATH | --alone] [CELL...]
       cargo xtask bench large [--server PATH] [--keys 1M,4M,10M] [--value-bytes N] [STEP...]

  quick     Measure the rows at small sizes, within three minutes
  headline  Measure the rows of the overview, and update docs/reference/benchmarks.md: takes about 12 minutes
  postgres  Measure the rows on PostgreSQL beside kine, and update docs/reference/benchmarks/postgresql.md: 4 minutes
  full      Measure all other rows at full size, and update the documents: takes hours
  sweep     Raise one dimension of each ordinary operation at a time, and print the cells worst first
  large     Measure backup, restore, a new member, restart and deletion as a store grows, and then ten minutes of
            compare-and-swaps. Needs twice the store's size in TMPDIR. Updates docs/guides/sizing.md
  --server  Server to measure, instead of the one that `cargo xtask dist` builds
  --peer    Server to compare with, instead of etcd 3.7: another etcd, or another build of Stentor
  --alone   Measure only Stentor

Other flags, such as --rounds N or --json FILE, go to stentor-bench: see docs/reference/benchmarks.md.";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let suite =
        args.word()?.filter(|suite| ["quick", "headline", "postgres", "full", "sweep", "large"].contains(&&**suite));
    let suite = suite.context("choose quick, headline, postgres, full, sweep or large: see --help")?;
    if suite == "large" {
        return large(args);
    }
    let server = args.path("--server")?;
    let peer = args.path("--peer")?;
    let alone = args.flag("--alone");
    let is_documented = !["quick", "sweep"].contains(&&*suite) && server.is_none() && peer.is_none() && !alone;
    // The peer comes first, since building takes minutes.
    let postgresql = (suite == "postgres").then(postgresql::install).transpose()?;
    let (flag, name, program) =
        if postgresql.is_some() { ("--kine", "kine", "kine") } else { ("--peer", "etcd-3.7", "etcd") };
    let peer = match peer {
        None if !alone => {
            Some((flag, peers::install(name).context("pass --alone to measure only Stentor")?.join(program)))
        }
        peer => peer.map(|peer| ("--peer", peer)),
    };
    let mut command = Command::new(cargo::build("release", &["stentor-bench"])?.get("stentor-bench")?);
    command.envs(postgresql.map(|programs| ("STENTOR_TEST_POSTGRESQL", programs)));
    command.arg(&suite).arg("--server");
    match server {
        Some(server) => command.arg(server),
        None => {
            command.arg(dist::build(&["stentor-server"], None)?.get("stentor")?);
            command.args(commit().iter().filter(|_| suite != "sweep").flat_map(|commit| ["--commit", commit]))
        }
    };
    if let Some((flag, peer)) = peer {
        command.arg(flag).arg(peer);
    }
    if is_documented {
        command.arg("--docs").arg(machine::workspace_root().join("docs/reference"));
    }
    machine::run(command.args(args.rest()))
}

fn large(mut args: Args) -> Result<()> {
    let mut command = Command::new(cargo::build("release", &["stentor-bench"])?.get("stentor-bench")?);
    command.arg("large").arg("--server");
    if let Some(server) = args.path("--server")? {
        command.arg(server);
    } else {
        // stentor-bench finds stentorctl beside the server.
        command.arg(dist::build(&["stentor-server", "stentor-cli"], None)?.get("stentor")?);
        command.args(commit().iter().flat_map(|commit| ["--commit", commit]));
        command.arg("--docs").arg(machine::workspace_root().join("docs/guides/sizing.md"));
    }
    machine::run(command.args(args.rest()))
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
