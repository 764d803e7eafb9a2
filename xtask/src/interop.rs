//! Sends the same random requests to Stentor and to real etcd servers, and compares the responses.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{cargo, machine, peers, protoc, rocksdb, simulate};

/// Cargo profile of the tests, defined in the root Cargo.toml.
const PROFILE: &str = "--profile=test-fast";

/// Names of the tests that `apps` runs.
const APPS: [&str; 2] = ["etcd_client", "patroni"];

/// Send the same random requests to Stentor and etcd, and compare the responses.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run existing programs with the server instead
    what: Option<What>,
    /// Number of requests per seed
    #[arg(long, default_value_t = 3000)]
    requests: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// etcd binary to compare with; by default all available versions from 3.5 on
    #[arg(long)]
    peer: Option<PathBuf>,
    /// Server to test, instead of the one built from this clone; may be an etcd to verify the test itself
    #[arg(long)]
    server: Option<PathBuf>,
    /// Enable authentication, and send the requests of random users (etcd 3.7 only)
    #[arg(long)]
    auth: bool,
    /// Continue after a difference
    #[arg(long)]
    keep_going: bool,
    /// Print each request and its response
    #[arg(long)]
    trace: bool,
    /// Only print the generated part of docs/reference/differences.md
    #[arg(long)]
    document: bool,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
}

/// Tests to run instead of the comparison.
#[derive(Clone, Copy, clap::ValueEnum)]
enum What {
    /// The crate etcd-client, and Patroni with PostgreSQL
    Apps,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if args.document {
        return machine::run(Command::new(program()?).arg("document"));
    }
    let server = match &args.server {
        Some(server) => std::path::absolute(server)?,
        None => server(!args.no_install)?,
    };
    if let Some(What::Apps) = args.what {
        return apps(&server, !args.no_install);
    }
    let program = program()?;
    for peer in args.peers()? {
        println!("against {}", peer.display());
        let mut command = Command::new(&program);
        command.arg("differential").arg("--server").arg(&server).arg("--peer").arg(peer);
        for (name, number) in
            [("--requests", args.requests), ("--seeds", args.seeds), ("--first-seed", args.first_seed)]
        {
            command.arg(name).arg(number.to_string());
        }
        command.args(args.auth.then_some("--auth"));
        command.args(args.keep_going.then_some("--keep-going"));
        command.args(args.trace.then_some("--trace"));
        machine::run(&mut command)?;
    }
    Ok(())
}

impl Args {
    fn peers(&self) -> Result<Vec<PathBuf>> {
        if let Some(peer) = &self.peer {
            return Ok(vec![peer.clone()]);
        }
        let found = peers::find(!self.no_install)?;
        found.report(false)?;
        let is_compared = |release: &str| if self.auth { release == "3.7" } else { release != "3.4" };
        let newer = found.peers.into_iter().filter(|peer| is_compared(peer.release));
        let etcds: Vec<PathBuf> = newer.map(|peer| peer.etcd).collect();
        if etcds.is_empty() {
            bail!("no etcd to compare with is available: pass one with --peer");
        }
        Ok(etcds)
    }
}

/// Builds the program with the interop tests.
pub(crate) fn program() -> Result<PathBuf> {
    built("stentor-e2e", &["build", "--locked", "--package=stentor-e2e", "--bins", PROFILE])
}

/// Builds the server.
pub(crate) fn server(install: bool) -> Result<PathBuf> {
    rocksdb::ensure(install)?;
    built("stentor", &["build", "--locked", "--package=stentor-server", "--bins", PROFILE])
}

/// Runs the tests that use the server with existing programs.
fn apps(server: &Path, install: bool) -> Result<()> {
    let found = peers::find(install)?;
    found.report(false)?;
    let mut command = cargo::cargo();
    command.args(["test", "--locked", "--package=stentor-e2e", "--features=etcd-client", "--test=interop"]);
    command.args([PROFILE, "--"]).args(APPS);
    command.env("STENTOR_TEST_SERVER", server).envs(found.clients).env("RUSTFLAGS", simulate::RUSTFLAGS);
    machine::run(protoc::provide(&mut command)?)
}

fn built(name: &str, arguments: &[&str]) -> Result<PathBuf> {
    cargo::programs_of(cargo::cargo().args(arguments))?
        .remove(name)
        .with_context(|| format!("cargo has not built the program {name}"))
}
