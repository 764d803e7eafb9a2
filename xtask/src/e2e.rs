//! Builds and starts the long tests that are programs: those of `crates/testing/e2e`, and the simulation. Flags that
//! aren't known here are passed on to them.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::args::Args;
use crate::{cargo, dist, machine, native, packages, peers, postgresql};

pub(crate) const SIMULATE: &str =
    "[--seeds N] [--from SEED] [--rollbacks | --relays | --journal [--hide HAZARD]] [--trace]

  --seeds      Number of runs
  --from       Seed of the first run; a new one by default
  --rollbacks  Put back older copies of directories in every run
  --relays     Put two levels of relays between the cluster and its clients
  --journal    Run the members on a journal in a simulated database, instead of Raft
  --hide       Let that database hide cancelled-waits, unreplicated-rows or deposed-primary: runs should then fail
  --trace      Print the events of each run";

pub(crate) const INTEROP: &str = "[--server PATH] [--peer PATH] [--requests N] [--seeds N] [--first-seed N] [--auth]
                           [--postgres] [--keep-going] [--trace] [--document]

  --server      Server to test, instead of the one built from this clone; may be an etcd, to verify the test itself
  --peer        etcd to compare with, instead of 3.7
  --auth        Enable authentication, and send the requests of random users
  --postgres    Run the server on PostgreSQL
  --keep-going  Continue after a difference
  --trace       Print each request and its response
  --document    Only print the generated part of docs/reference/differences.md";

pub(crate) const CRASH: &str = "[--server PATH] [--rounds N] [--seed N]";
pub(crate) const CHAOS: &str = "[--server PATH] [--minutes N] [--seed N] [--postgres]

  --postgres  Run the servers on PostgreSQL with a synchronous standby, and make that fail too";
pub(crate) const SOAK: &str = "[--server PATH] [--minutes N] [--seed N] [--only ATTACK]";
pub(crate) const ENDURANCE: &str =
    "[--server PATH] [--minutes N] [--megabytes N] [--values KIND] [--seed N] [--output DIR]

  --server     Server to test, instead of the one that `cargo xtask dist` builds
  --minutes    120 by default. Faults, compactions and backups keep their share of the time
  --megabytes  Size of the current values, 1000 by default. TMPDIR must be on a disk with 25 times that
  --values     incompressible, which is the default, or compressible
  --output     Directory for the samples, their plot and the logs, instead of target/endurance

Syncs take 5 ms longer, and round trips between members 2 ms. That needs Linux 5.19, a C compiler, `unshare`, `ip`,
/dev/net/tun, and root or user namespaces.

Leave the machine idle meanwhile. A short run needs a small store to level off, and deletes longer keys.";

/// The profile of these programs and their servers: optimised, with all assertions.
const PROFILE: &str = "checked";

pub(crate) fn simulate(mut args: Args) -> Result<()> {
    let from = args.value("--from")?.unwrap_or_else(machine::fresh_seed);
    let program = cargo::build(PROFILE, &["stentor-simulation"])?.get("stentor-simulation")?;
    machine::run(
        Command::new(program)
            .args(["--from", &from.to_string()])
            .args(args.rest()),
    )
}

pub(crate) fn interop(mut args: Args) -> Result<()> {
    if args.flag("--document") {
        args.finish()?;
        return machine::run(program()?.arg("document"));
    }
    let peer = match args.path("--peer")? {
        Some(peer) => peer,
        None => peers::install("etcd-3.7")?.join("etcd"),
    };
    machine::run(
        against_server("differential", args)?
            .arg("--peer")
            .arg(peer),
    )
}

pub(crate) fn crash(args: Args) -> Result<()> {
    machine::run(&mut against_server("crash", args)?)
}

pub(crate) fn chaos(args: Args) -> Result<()> {
    machine::run(&mut against_server("chaos", args)?)
}

pub(crate) fn soak(args: Args) -> Result<()> {
    machine::run(&mut against_server("soak", args)?)
}

pub(crate) fn endurance(mut args: Args) -> Result<()> {
    if machine::on_path("gnuplot").is_none() {
        packages::install(&["gnuplot-nox"])?;
    }

    let output = args
        .path("--output")?
        .unwrap_or(cargo::target_dir()?.join("endurance"));
    let server = args
        .path("--server")?
        .map_or_else(|| dist::build(None)?.get("stentor"), Ok)?;

    machine::run(
        program()?
            .arg("endurance")
            .arg("--server")
            .arg(server)
            .arg("--output")
            .arg(output)
            .args(args.rest()),
    )
}

pub(crate) fn failpoints(args: Args) -> Result<()> {
    native::ensure()?;
    let mut build = cargo::cargo();
    build.args([
        "build",
        "--locked",
        "--package=stentor-gofail",
        "--bins",
        "--features=server",
    ]);
    let server = cargo::programs_of(build.args(["--profile", PROFILE]))?.get("stentor-gofail")?;

    machine::run(
        program()?
            .arg("failpoints")
            .arg("--server")
            .arg(server)
            .args(args.rest()),
    )
}

/// Builds the server.
pub(crate) fn server() -> Result<PathBuf> {
    native::ensure()?;
    cargo::build(PROFILE, &["stentor-server"])?.get("stentor")
}

fn against_server(test: &str, mut args: Args) -> Result<Command> {
    let postgresql = args
        .flag("--postgres")
        .then(postgresql::install)
        .transpose()?;
    let server = args.path("--server")?.map_or_else(server, Ok)?;

    let mut command = program()?;
    command
        .arg(test)
        .arg("--server")
        .arg(server)
        .args(args.rest());
    if let Some(programs) = postgresql {
        command.arg("--postgres").arg(programs);
    }
    Ok(command)
}

pub(crate) fn program() -> Result<Command> {
    Ok(Command::new(
        cargo::build(PROFILE, &["stentor-e2e"])?.get("stentor-e2e")?,
    ))
}
