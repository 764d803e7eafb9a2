//! Runs a cluster of three processes on loopback under load, while members are killed, paused, stopped, disconnected
//! and left without disk space, as determined by a seed. The checkers compare all responses and events
//! with the history published by the members.
//!
//! A cluster on PostgreSQL also loses its disks, and its database fails.

mod database;
mod digest;
mod disk;
mod ending;
pub mod endurance;
mod faults;
mod leases;
mod load;
mod members;
mod parts;
pub mod relays;
pub mod soak;
mod testbed;
mod watches;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt, SeedableRng};
use stentor_checks::log::Log;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::report::Report;
use faults::{ClusterFault, FAULTS, JOURNAL_FAULTS};
use load::ChaosLoad;
use parts::{RunPart, parts};
use testbed::{Testbed, TestbedSetup};

pub use disk::enter_mount_namespace;

/// A run that misses some effects continues for at most this many rounds of all faults.
const MAX_ROUNDS: usize = 20;

/// Short times and a short log, so that faults have their effects soon.
const SETUP: TestbedSetup = TestbedSetup {
    flags: &[
        "--heartbeat-interval=29",
        "--election-timeout=271",
        "--snapshot-count=200",
        "--watch-progress-notify-interval=300ms",
    ],
    has_tls: false,
    open_files: None,
    // Ten times the space that a member needs.
    disk_size: "64m",
};

/// Options of a run.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Options {
    pub server: PathBuf,
    /// Minimum duration, at least 1 s. The run continues until every fault and effect has occurred.
    pub seconds: u64,
    pub seed: u64,
    /// Set if disks may be mounted: see [`enter_mount_namespace`]. Otherwise none is filled.
    pub own_mounts: bool,
    /// The directory of PostgreSQL's programs, to run the cluster on it instead of with Raft.
    pub postgres: Option<PathBuf>,
}

impl Options {
    /// Returns whether faults and attacks must be brief, for all of them to fit into about this time.
    fn is_short(&self) -> bool {
        self.seconds < 60
    }
}

/// Runs a cluster for the given time, split into parts if it is long. Prints the seed and the reached situations of
/// each part.
///
/// # Errors
/// Acknowledged data is lost, members disagree or don't recover, or a situation was never reached. The error contains
/// the seed and the path of the saved data and logs.
pub async fn run(options: &Options) -> Result<()> {
    for RunPart { seconds, seed } in parts(options.seconds, options.seed) {
        println!("seed {seed}, {seconds} seconds:");
        let part = Options {
            seconds,
            seed,
            ..options.clone()
        };
        let report = unless_interrupted(run_part(&part)).await?;
        print!("{report}");
    }
    Ok(())
}

/// Runs a future until it completes or this process receives a termination signal. All processes started by the run
/// then end as well.
async fn unless_interrupted<T>(run: impl Future<Output = Result<T>>) -> Result<T> {
    let mut end = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        done = run => done,
        _ = end.recv() => bail!("ended by SIGTERM"),
        _ = interrupt.recv() => bail!("ended by SIGINT"),
    }
}

async fn run_part(options: &Options) -> Result<Report> {
    let directory = tempfile::tempdir().context("cannot create a directory")?;
    let mut testbed = Testbed::new(options, &SETUP, directory.path())?;

    // In a short run, a member must need a snapshot after a brief fault.
    let kept_entries = if options.is_short() { 10 } else { 100 };
    for server in &mut testbed.processes.servers {
        server
            .flags
            .push(format!("--snapshot-count={}", 2 * kept_entries));
        // Only Raft has this flag.
        if testbed.database.is_none() {
            server
                .flags
                .push(format!("--snapshot-catchup-entries={kept_entries}"));
        }
    }

    run_on(&mut testbed, options).await.map_err(|error| {
        testbed.keep(directory.path());
        let place = directory.keep();
        error.context(format!(
            "seed {}; data and logs are in {}",
            options.seed,
            place.display()
        ))
    })
}

async fn run_on(testbed: &mut Testbed, options: &Options) -> Result<Report> {
    let mut rng = StdRng::seed_from_u64(options.seed);
    let mut report = Report::default();
    testbed.start().await?;
    let mut load = load::start(&testbed.clients(), Log::new(), rng.random());
    let faults = possible_faults(testbed, options);

    let until = Instant::now() + Duration::from_secs(options.seconds);
    for round in 0.. {
        // Milliseconds. If brief faults miss an effect, the next round has long ones.
        let (lasts, rest) = if round == 0 && options.is_short() {
            (300..900, 50..200)
        } else {
            (500..5000, 200..1500)
        };
        let mut shuffled = faults.clone();
        shuffled.shuffle(&mut rng);

        for fault in shuffled {
            if round > 0
                && Instant::now() >= until
                && ending::missing(&load.shared, testbed)?.is_empty()
            {
                return ending::check(testbed, load, report).await;
            }

            let lasts = Duration::from_millis(rng.random_range(lasts.clone()));
            inject_and_recover(testbed, &load, fault, lasts, &mut rng).await?;
            report.add(fault.name(), 1);
            load.check().await?;
            sleep(Duration::from_millis(rng.random_range(rest.clone()))).await;
        }

        let missing = ending::missing(&load.shared, testbed)?;
        ensure!(
            missing.is_empty() || round < MAX_ROUNDS,
            "never reached: {}:\n{report}",
            missing.join(", ")
        );
    }
    bail!("no rounds")
}

/// Returns the faults that can be injected into this cluster.
fn possible_faults(testbed: &Testbed, options: &Options) -> Vec<ClusterFault> {
    let mut faults = match testbed.database {
        Some(_) => JOURNAL_FAULTS.to_vec(),
        None => FAULTS.to_vec(),
    };
    if !options.own_mounts {
        faults.retain(|fault| !matches!(fault, ClusterFault::FullDisk(_)));
    }
    faults
}

/// Injects a fault for some time, and waits until the cluster is healthy again.
async fn inject_and_recover(
    testbed: &mut Testbed,
    load: &ChaosLoad,
    fault: ClusterFault,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    faults::inject(testbed, load, fault, lasts, rng)
        .await
        .with_context(|| format!("{fault:?}"))?;

    testbed
        .wait_until_healthy()
        .await
        .with_context(|| format!("after {fault:?}"))?;
    if let Some(database) = &testbed.database {
        database
            .check_sessions()
            .await
            .with_context(|| format!("after {fault:?}"))?;
    }
    Ok(())
}
