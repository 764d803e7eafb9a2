//! Simulates clusters and their clients in a network with random faults, and checks everything that clients observe.
//! Started by `cargo xtask simulate`; see docs/development/testing.md.

mod agents;
mod calls;
mod check;
mod clock;
mod database;
mod ending;
mod faults;
mod harm;
mod incidents;
mod jobs;
mod leases;
mod listener;
mod liveness;
mod member;
mod operator;
mod programs;
mod reached;
mod received;
mod relay;
mod replica;
mod restore;
mod rivals;
mod rollbacks;
mod run;
mod watchdog;
mod watcher;
mod world;

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::{Context as _, Result};
use clap::{Parser, ValueEnum};
use stentor_harness::database::Lie;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

use crate::jobs::Summary;
use crate::run::{Mode, SimulationOutcome, run};
use crate::watchdog::Watchdog;

/// Simulate clients, members and faults.
#[derive(Parser)]
struct Args {
    /// Number of runs
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Seed of the first run
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of runs that are repeated and must behave identically
    #[arg(long, default_value_t = 5)]
    twice: u64,
    /// Put two levels of relays between the cluster and its clients
    #[arg(long)]
    relays: bool,
    /// Run the members on a journal in a simulated database, instead of Raft
    #[arg(long, conflicts_with = "relays")]
    journal: bool,
    /// Put back older copies of directories in every run
    #[arg(long, conflicts_with_all = ["relays", "journal"])]
    rollbacks: bool,
    /// Let the database hide a hazard from the members, to see that the checks notice
    #[arg(long, requires = "journal")]
    hide: Option<Hazard>,
    /// Print the events of each run. RUST_LOG=debug also prints the logs of all hosts
    #[arg(long)]
    trace: bool,
    /// Number of processes; one per CPU by default
    #[arg(long)]
    jobs: Option<u64>,
    /// Number of this process, set by its parent
    #[arg(long, hide = true, requires = "of")]
    part: Option<u64>,
    /// Number of processes, set by their parent
    #[arg(long, hide = true, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    of: u64,
}

/// The hazards of a replicated database.
#[derive(Clone, Copy, ValueEnum)]
enum Hazard {
    /// A commit whose wait for the standby was cancelled
    CancelledWaits,
    /// Rows that can be read, although a failover may replace them
    UnreplicatedRows,
    /// A deposed primary that serves reads
    DeposedPrimary,
}

impl Args {
    fn mode(&self) -> Mode {
        let lie = self.hide.map(|hazard| match hazard {
            Hazard::CancelledWaits => Lie::CancelledWaits,
            Hazard::UnreplicatedRows => Lie::UnreplicatedRows,
            Hazard::DeposedPrimary => Lie::DeposedPrimary,
        });
        match (self.journal, self.relays) {
            (true, _) => Mode::Journal(lie),
            (false, true) => Mode::Relays,
            (false, false) if self.rollbacks => Mode::Rollbacks,
            (false, false) => Mode::Cluster,
        }
    }

    /// Returns the flags that select the mode, each after a space.
    fn mode_flags(&self) -> String {
        let hide = self.hide.and_then(|hazard| hazard.to_possible_value());
        let hide = hide
            .map(|hazard| format!(" --hide {}", hazard.get_name()))
            .unwrap_or_default();
        match self.mode() {
            Mode::Cluster => String::new(),
            Mode::Rollbacks => " --rollbacks".to_owned(),
            Mode::Relays => " --relays".to_owned(),
            Mode::Journal(_) => format!(" --journal{hide}"),
        }
    }
}

/// Minimum number of runs that must reach every situation.
const MIN_SEEDS: u64 = 300;

/// Maximum number of violations that are shown for a run. The later ones mostly follow from the first.
const MAX_SHOWN: usize = 10;

/// Real time after which a run counts as hung. Even without optimisation, one takes only seconds.
const MAX_RUN_TIME: Duration = Duration::from_secs(600);

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    if let Ok(filter) = std::env::var("RUST_LOG") {
        start_logging(&filter)?;
    }

    name_seed_in_panics();

    if args.part.is_some() {
        run_part(&args)?.report();
        return Ok(ExitCode::SUCCESS);
    }

    let begun = Instant::now();
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let jobs = args.jobs.unwrap_or(processors).clamp(1, args.seeds.max(1));
    let Summary { failed, reached } = if jobs == 1 {
        run_part(&args)?
    } else {
        jobs::share(jobs, args.seeds)?
    };

    let millis = begun.elapsed().as_millis() as u64 / args.seeds.max(1);
    println!("{} runs, {failed} failed, {millis} ms each", args.seeds);
    if args.seeds >= MIN_SEEDS || args.trace {
        println!("reached:");
        for (name, count) in reached.rows_of(args.mode()) {
            println!("  {count:>9} {name}");
        }
    }

    let missed = if args.seeds < MIN_SEEDS {
        Vec::new()
    } else {
        reached.missed(args.mode())
    };
    if !missed.is_empty() {
        println!("never reached: {}", missed.join(", "));
    }
    Ok(if failed == 0 && missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The seed that this process is running.
static RUNNING_SEED: AtomicU64 = AtomicU64::new(0);

/// Prints the seed with each panic. A panic of a member's task can make tokio abort the process, so that the run never
/// reports its failure.
fn name_seed_in_panics() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("seed {} has panicked", RUNNING_SEED.load(Ordering::Relaxed));
        print_panic(panic);
    }));
}

/// Logs to standard error, with the simulated time.
fn start_logging(filter: &str) -> Result<()> {
    let filter: Targets = filter.parse().context("invalid RUST_LOG")?;
    let time: fn(&mut Writer<'_>) -> fmt::Result =
        |out| write!(out, "{:?}", turmoil::sim_elapsed());
    let lines = tracing_subscriber::fmt::layer()
        .with_timer(time)
        .with_ansi(false)
        .with_writer(io::stderr);

    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .init();
    Ok(())
}

/// Runs every n-th seed.
fn run_part(args: &Args) -> Result<Summary> {
    let mut found = Summary::default();
    for offset in (args.part.unwrap_or(0)..args.seeds).step_by(usize::try_from(args.of)?) {
        let seed = args.from.saturating_add(offset);
        let outcome = run_isolated(seed, args.mode())?;
        if args.trace {
            println!("{}", outcome.trace.join("\n"));
        }
        found.reached.add(&outcome.reached);

        let mut wrong = outcome.wrong;
        if offset < args.twice {
            let repeated = run_isolated(seed, args.mode())?;
            wrong.extend(difference(&outcome.trace, &repeated.trace));
        }

        if !wrong.is_empty() {
            found.failed += 1;
            let mode = args.mode_flags();
            println!(
                "seed {seed} failed; repeat it with `cargo xtask simulate{mode} --seeds 1 --from {seed} --trace`"
            );
            for problem in wrong.iter().take(MAX_SHOWN) {
                println!("  {problem:.1000}");
            }
        }
        if args.part.is_some() {
            jobs::report_run();
        }
    }
    Ok(found)
}

/// Isolates a run from earlier ones: tokio numbers tasks across the process, and a runtime drops its tasks in an order
/// that depends on these numbers.
fn run_isolated(seed: u64, mode: Mode) -> Result<SimulationOutcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let number = || async { tokio::task::id().to_string().parse::<u64>() };
    while runtime
        .block_on(async { tokio::spawn(number()).await })?
        .context("tokio's task ids are not numbers")?
        % 256
        != 255
    {}

    let _watchdog = Watchdog::start(MAX_RUN_TIME, move || exit_as_hung(seed));
    RUNNING_SEED.store(seed, Ordering::Relaxed);
    Ok(run(seed, mode))
}

/// Ends the process, since the thread of a run can't be stopped.
fn exit_as_hung(seed: u64) {
    println!(
        "seed {seed} has run for {MAX_RUN_TIME:?}; repeat it with RUST_LOG=debug to see where it hangs"
    );
    std::process::exit(1);
}

/// Describes where two runs of a seed diverge.
fn difference(first: &[String], second: &[String]) -> Option<String> {
    let first_difference = first.iter().zip(second).find(|(a, b)| a != b);
    match first_difference {
        Some((a, b)) => Some(format!("two runs with this seed differ:\n    {a}\n    {b}")),
        None if first.len() != second.len() => {
            Some("two runs with this seed differ in length".to_owned())
        }
        None => None,
    }
}
