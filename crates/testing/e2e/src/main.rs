//! Runs the interop tests. `cargo xtask` finds the binaries and calls this program.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use stentor_e2e::chaos::endurance;
use stentor_e2e::differential::{
    Coverage, MIN_REQUESTS, MIN_REQUESTS_WITH_AUTH, Options, document, run,
};
use stentor_e2e::{chaos, crash, failpoints};
use stentor_harness::process::{Postgres, delay};

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Send the same random requests to two servers and compare the responses
    Differential(Differential),
    /// Kill the server with SIGKILL under load, and check that it keeps acknowledged writes
    Crash(Crash),
    /// Inject faults into a cluster of three servers under load
    Chaos {
        #[command(flatten)]
        cluster: Chaos,
        /// Run the servers on PostgreSQL, whose programs are in this directory
        #[arg(long, value_name = "DIRECTORY")]
        postgres: Option<PathBuf>,
    },
    /// Attack a cluster of three servers while a well-behaved client uses it
    Soak(Soak),
    /// Keep a cluster with a large store under load for hours, and check that nothing keeps growing
    Endurance(endurance::Options),
    /// Crash the server at each of its failpoints
    Failpoints(Failpoints),
    /// Run a command with the URL of a new PostgreSQL in STENTOR_TEST_JOURNAL
    WithPostgres {
        /// Directory of PostgreSQL's programs
        programs: PathBuf,
        program: OsString,
        #[arg(allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Print the generated part of docs/reference/differences.md
    Document,
}

impl Command {
    fn needs_linux(&self) -> bool {
        matches!(
            self,
            Command::Chaos { .. } | Command::Soak(_) | Command::Endurance(_)
        )
    }

    /// Returns whether the command fills disks, but has no mount namespace for them yet.
    fn needs_mount_namespace(&self) -> bool {
        match self {
            Command::Chaos {
                cluster,
                postgres: None,
            }
            | Command::Soak(Soak { cluster, .. }) => !cluster.own_mounts,
            _ => false,
        }
    }
}

#[derive(clap::Args)]
struct Differential {
    /// Path of the reference server (etcd)
    #[arg(long)]
    peer: PathBuf,
    /// Path of the server under test
    #[arg(long)]
    server: PathBuf,
    /// Run the server under test on PostgreSQL, whose programs are in this directory
    #[arg(long, value_name = "DIRECTORY")]
    postgres: Option<PathBuf>,
    /// Number of requests per seed; by default, enough to reach every required situation
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Number of seeds
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Enable authentication, and send the requests of random users
    #[arg(long)]
    auth: bool,
    /// Continue after a difference
    #[arg(long)]
    keep_going: bool,
    /// Print each request and its response
    #[arg(long)]
    trace: bool,
}

#[derive(clap::Args)]
struct Crash {
    /// Path of the server under test
    #[arg(long)]
    server: PathBuf,
    /// Number of rounds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Seed of the load, and of the time of each kill
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(clap::Args)]
#[group(skip)]
struct Chaos {
    /// Path of the server under test
    #[arg(long)]
    server: PathBuf,
    /// Minimum duration in minutes; longer runs are split into parts of up to an hour
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Minimum duration in seconds instead. Below a minute, faults and attacks are brief
    #[arg(long, conflicts_with = "minutes", value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Seed of the load and the faults in the first part
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Set if the process has a private mount namespace
    #[arg(long, hide = true)]
    own_mounts: bool,
}

#[derive(clap::Args)]
struct Soak {
    #[command(flatten)]
    cluster: Chaos,
    /// Run only the attack with this name
    #[arg(long)]
    only: Option<String>,
    /// Factor by which the client's p99 latency may grow during an attack
    #[arg(long, default_value_t = 10)]
    max_slowdown: u32,
}

#[derive(clap::Args)]
struct Failpoints {
    /// Path of the server under test, built with failpoints
    #[arg(long)]
    server: PathBuf,
    /// Seed of the load
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> ExitCode {
    match begin(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a command on a single thread, because servers end with the thread that started them.
fn begin(command: Command) -> Result<()> {
    if command.needs_linux() && !cfg!(target_os = "linux") {
        let command_line = std::env::args().collect::<Vec<_>>().join(" ");
        stentor_harness::skip(&format!("{command_line} needs Linux"));
        return Ok(());
    }

    if command.needs_mount_namespace() {
        let again = std::env::args_os().skip(1).chain(["--own-mounts".into()]);
        chaos::enter_mount_namespace(again)?;
    }
    if matches!(command, Command::Endurance(_)) && !delay::is_isolated() {
        let error = delay::isolated()?.args(std::env::args_os().skip(1)).exec();
        return Err(error).context("cannot enter a network namespace");
    }

    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(run_command(command))
}

async fn run_command(command: Command) -> Result<()> {
    match command {
        Command::Differential(args) => differential(args).await,
        Command::Crash(args) => {
            let options = crash::Options {
                server: args.server,
                rounds: args.rounds,
                seed: args.seed,
            };
            crash::run(&options).await.map(|report| print!("{report}"))
        }
        Command::Chaos { cluster, postgres } => {
            let options = chaos::Options {
                postgres,
                ..cluster.options()
            };
            chaos::run(&options).await
        }
        Command::Soak(args) => {
            let options = args.cluster.options();
            chaos::soak::run(&options, args.only.as_deref(), args.max_slowdown).await
        }
        Command::Endurance(options) => endurance::run(&options).await,
        Command::Failpoints(args) => {
            let options = failpoints::Options {
                server: args.server,
                seed: args.seed,
            };
            failpoints::run(&options)
                .await
                .map(|report| print!("{report}"))
        }
        Command::WithPostgres {
            programs,
            program,
            arguments,
        } => with_postgres(&programs, program, arguments),
        Command::Document => {
            print!("{}", document());
            Ok(())
        }
    }
}

/// Runs a program with the URL of a new PostgreSQL in its environment.
fn with_postgres(programs: &Path, program: OsString, arguments: Vec<OsString>) -> Result<()> {
    let postgres = Postgres::start(programs, &["max_connections = 400"])?;

    let status = std::process::Command::new(&program)
        .args(arguments)
        .env("STENTOR_TEST_JOURNAL", postgres.url())
        .status()
        .with_context(|| format!("cannot start {}", program.display()))?;
    ensure!(
        status.success(),
        "{} has ended with {status}",
        program.display()
    );
    Ok(())
}

impl Chaos {
    fn options(self) -> chaos::Options {
        chaos::Options {
            server: self.server,
            seconds: self.seconds.unwrap_or(self.minutes.saturating_mul(60)),
            seed: self.seed,
            own_mounts: self.own_mounts,
            postgres: None,
        }
    }
}

impl Differential {
    fn options(&self, seed: u64) -> Options {
        let enough_requests = if self.auth {
            MIN_REQUESTS_WITH_AUTH
        } else {
            MIN_REQUESTS
        };

        Options {
            reference: self.peer.clone(),
            subject: self.server.clone(),
            postgres: self.postgres.clone(),
            seed,
            requests: self.requests.unwrap_or(enough_requests),
            auth: self.auth,
            keep_going: self.keep_going,
            trace: self.trace,
        }
    }
}

async fn differential(args: Differential) -> Result<()> {
    let mut coverage = Coverage::default();
    let mut found = 0;
    for seed in args.first_seed..args.first_seed.saturating_add(args.seeds) {
        let report = run(&args.options(seed)).await?;
        coverage.merge(&report.coverage);
        found += report.differences.len();

        for difference in &report.differences {
            println!("{difference}\n");
        }
        println!(
            "seed {seed}: {} requests, {} differences",
            report.coverage.requests(),
            report.differences.len()
        );
        if report.stalled && !report.differences.is_empty() {
            println!(
                "seed {seed}: the machine was too busy, so leases may have expired: repeat the run"
            );
        }

        if found > 0 && !args.keep_going {
            break;
        }
    }

    println!("{coverage}");
    ensure!(found == 0, "{found} differences");
    coverage.check()
}
