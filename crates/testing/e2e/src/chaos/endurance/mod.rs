//! Keeps three members with a large store under load for hours, and checks that their use of resources and their
//! latency level off.
//!
//! The load is that of chaos, with authentication. In addition, large values are overwritten at a constant rate, and
//! visitors connect, log in, watch and leave. The members compact and take backups by the clock. Their disks and links
//! are slow, deleted keys pass the bound on tombstones, and programs that follow some keys crash and sleep.
//!
//! A run has twelve rounds with one fault each. After a round, the checkers judge all its responses and events, which
//! are then dropped. A round that fails doesn't end the run, as long as the cluster works.

mod data;
mod delays;
mod followers;
mod growth;
mod samples;
mod tombstones;
mod users;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Error, Result, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_checks::log::Log;
use stentor_checks::random::Random;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::{HashKvRequest, MoveLeaderRequest};
use tokio::sync::Mutex;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::faults::{self, ClusterFault, FaultTarget, SLOW_LINK, Targets};
use super::load::{self, ChaosLoad, Compaction, LoadSettings, Shared, in_time};
use super::testbed::{MEMBERS, Metrics, POLL_INTERVAL, TIMEOUT, Testbed, TestbedSetup};
use super::{ending, unless_interrupted};
use crate::report::Report;
use data::{Data, ValueContent};
use delays::{ROUND_TRIP, SYNC, SlowHardware};
use followers::{FollowingProgram, Sleep};
use samples::{OLDEST_EVENT, Phase, Samples};

/// A restart hides leaks, so only this member is ever restarted.
const RESTARTED: usize = 2;
/// Leads between the faults. Those that hit it are brief, so that it keeps its files instead of receiving a snapshot.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;

/// Long enough for an election.
const BRIEF_FAULT: Duration = Duration::from_secs(4);

/// A member may have to receive the whole store. With all cores busy, that has run at only 6 MB per second.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Duration of a fault.
#[derive(Clone, Copy)]
enum Length {
    Brief,
    /// A tenth of a round.
    Long,
    /// So long that the others compact beyond the revision of this member, which then needs a snapshot.
    Absence(usize),
}

/// The fault of a round.
type RoundPlan = (ClusterFault, Targets, Length);

const AS_USUAL: Targets = Targets {
    leader: LEADER,
    other: FOLLOWER,
};
const RESTARTED_FOLLOWS: Targets = Targets {
    leader: LEADER,
    other: RESTARTED,
};
const RESTARTED_LEADS: Targets = Targets {
    leader: RESTARTED,
    other: FOLLOWER,
};

/// The quarters that are compared have the same faults.
const COMPARED: [RoundPlan; 3] = [
    (
        ClusterFault::Kill(FaultTarget::Leader),
        RESTARTED_LEADS,
        Length::Absence(RESTARTED),
    ),
    (
        ClusterFault::Isolate(FaultTarget::Leader),
        AS_USUAL,
        Length::Brief,
    ),
    (
        ClusterFault::Pause(FaultTarget::Other),
        AS_USUAL,
        Length::Absence(FOLLOWER),
    ),
];

const QUARTERS: [[RoundPlan; 3]; 4] = [
    [
        (
            ClusterFault::Kill(FaultTarget::Other),
            RESTARTED_FOLLOWS,
            Length::Brief,
        ),
        (ClusterFault::OneWay(SLOW_LINK), AS_USUAL, Length::Long),
        (ClusterFault::DisconnectAll, AS_USUAL, Length::Brief),
    ],
    COMPARED,
    [
        (ClusterFault::Stop, RESTARTED_LEADS, Length::Brief),
        (ClusterFault::OneWay(Mode::Held), AS_USUAL, Length::Long),
        (
            ClusterFault::Pause(FaultTarget::Leader),
            AS_USUAL,
            Length::Brief,
        ),
    ],
    COMPARED,
];

const ROUNDS: u32 = QUARTERS.as_flattened().len() as u32;
/// The numbers of the rounds that are compared, counted from 1.
const SECOND_QUARTER: Range<u32> = 4..7;
const LAST_QUARTER: Range<u32> = 10..13;

const SETUP: TestbedSetup = TestbedSetup {
    flags: &[
        "--snapshot-retention=1",
        "--watch-progress-notify-interval=1s",
        // At the default cost, the visitors' logins alone would take half a core.
        "--bcrypt-cost=4",
    ],
    has_tls: false,
    open_files: None,
    // The members use the real disk.
    disk_size: "",
};

const SNAPSHOT_MESSAGE: &str = "switched to the received store";

/// Situations in which a member has missed a compaction of its revision, and has received a snapshot.
const OVERTAKEN_WHILE_DOWN: &str = "snapshots after a crash and compactions";
const OVERTAKEN_WHILE_PAUSED: &str = "snapshots after a pause and compactions";

/// Situations that the members log. A run must reach each of them.
const LOGGED: [(&str, &str); 3] = [
    ("compactions", "automatic compaction started"),
    ("backups", "saved a scheduled snapshot"),
    ("snapshots received", SNAPSHOT_MESSAGE),
];

/// Options of a run.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// Path of the server under test
    #[arg(long)]
    server: PathBuf,
    /// Directory for the samples, their plot and the logs
    #[arg(long)]
    output: PathBuf,
    /// Duration in minutes. Faults, compactions and backups keep their share of it, and deleted keys their total size
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(6..))]
    minutes: u32,
    /// Size of the current values
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=4000))]
    megabytes: u64,
    /// Content of the values
    #[arg(long, value_enum, default_value_t = ValueContent::Incompressible)]
    values: ValueContent,
    /// Seed of the load
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl Options {
    fn round(&self) -> Duration {
        Duration::from_secs(60) * self.minutes / ROUNDS
    }

    /// Returns the retention of history. It must outlast a brief fault, which may delay all watchers.
    fn retention(&self) -> Duration {
        (self.round() / 10).max(3 * BRIEF_FAULT)
    }

    fn fault_duration(&self, length: Length) -> Duration {
        match length {
            Length::Brief => BRIEF_FAULT,
            Length::Long => self.round() / 10,
            // A revision is compacted after little more than twice the retention, at the latest.
            Length::Absence(_) => self.retention() * 5 / 2,
        }
    }

    fn load(&self) -> LoadSettings {
        // Waiting for the last lease must not take up most of a short round.
        let renewed_ttl = LoadSettings::default()
            .renewed_ttl
            .min(self.round().as_secs() as i64 / 6);
        // Shorter pauses would overload two cores.
        LoadSettings {
            compaction: Compaction::ByClock(self.retention()),
            renewed_ttl,
            max_pause_ms: 150,
        }
    }

    fn token_ttl(&self) -> Duration {
        Duration::from_secs(self.round().as_secs() / 2)
    }

    fn backup_interval(&self) -> Duration {
        self.round() * ROUNDS / QUARTERS.len() as u32
    }

    /// Returns the flags that depend on the duration. In two hours, those for tokens and flushes have their defaults.
    fn flags(&self) -> [String; 5] {
        [
            format!(
                "--auto-compaction-retention={}s",
                self.retention().as_secs()
            ),
            format!("--snapshot-interval={}s", self.backup_interval().as_secs()),
            format!("--auth-token-ttl={}", self.token_ttl().as_secs()),
            format!(
                "--snapshot-count={}",
                10_000 * u64::from(self.minutes) / 120
            ),
            // The log keeps up to twice this number. An absence outlasts that even at 20 writes per second.
            format!(
                "--snapshot-catchup-entries={}",
                20 * self.retention().as_secs()
            ),
        ]
    }
}

/// Runs the test, and prints its results. The output directory gets the samples and the logs even if it fails.
/// This process must be [isolated](stentor_harness::process::delay::isolated).
///
/// # Errors
/// A checker has found a violation, the cluster hasn't recovered from a fault, a situation was never reached, or
/// something has grown.
pub async fn run(options: &Options) -> Result<()> {
    let directory = tempfile::tempdir().context("cannot create a directory")?;
    let hardware = SlowHardware::new()?;
    let mut testbed = hardware.install(new_testbed(options, directory.path())?)?;
    let samples = Arc::new(Samples::create(&options.output, &testbed)?);

    let data = Data::new(options.megabytes, options.values, options.round() * ROUNDS);
    let programs = [Sleep::Brief, Sleep::BeyondEvents, Sleep::BeyondTombstones]
        .map(|sleep| FollowingProgram::new(testbed.endpoints(), data.followed_keys(), sleep))
        .map(|program| Arc::new(Mutex::new(program)));

    let mut run = EnduranceRun {
        options,
        testbed: &mut testbed,
        data: Arc::new(data),
        programs,
        samples: samples.clone(),
        rng: StdRng::seed_from_u64(options.seed),
        report: Report::default(),
        failures: Vec::new(),
    };
    let ended = unless_interrupted(run.run()).await;
    let EnduranceRun {
        report,
        mut failures,
        ..
    } = run;
    failures.extend(ended.err());

    print!("{report}");
    if !failures.is_empty() {
        testbed.keep(directory.path());
        println!("data: {}", directory.keep().display());
    }
    for (member, server) in testbed.members.iter().zip(&testbed.processes.servers) {
        let copy = options.output.join(format!("{}.log", member.name));
        let copied = fs::copy(server.log_file(), copy);
        failures.extend(copied.context("cannot copy a log").err());
    }
    failures.extend(samples.judge().err());
    failures.extend(samples.plot().err());
    println!("samples, plot and logs: {}", options.output.display());

    let failures: Vec<_> = failures
        .iter()
        .map(|failure| format!("{failure:#}"))
        .collect();
    ensure!(
        failures.is_empty(),
        "seed {}:\n{}",
        options.seed,
        failures.join("\n")
    );
    Ok(())
}

fn new_testbed(options: &Options, directory: &Path) -> Result<Testbed> {
    let server = options.server.clone();
    let cluster = super::Options {
        server,
        seconds: 0,
        seed: options.seed,
        own_mounts: false,
        postgres: None,
    };
    let mut testbed = Testbed::new(&cluster, &SETUP, directory)?;

    for server in &mut testbed.processes.servers {
        server.flags.extend(options.flags());
        server.flags.push(format!(
            "--snapshot-dir={}",
            directory.join("backups").display()
        ));
    }
    Ok(testbed)
}

struct EnduranceRun<'a> {
    options: &'a Options,
    testbed: &'a mut Testbed,
    data: Arc<Data>,
    programs: [Arc<Mutex<FollowingProgram>>; 3],
    samples: Arc<Samples>,
    rng: StdRng,
    report: Report,
    failures: Vec<Error>,
}

impl EnduranceRun<'_> {
    async fn run(&mut self) -> Result<()> {
        self.testbed.start().await?;
        let clients = self.testbed.clients();
        self.data
            .fill(&clients[LEADER])
            .await
            .context("cannot fill the store")?;
        // A run without its delays should end now, and not after hours.
        self.check_delays().await?;
        // The final check counts the same times again.
        self.report = Report::default();

        users::set_up(&clients[LEADER]).await?;
        let mut logins = JoinSet::new();
        for client in clients {
            logins.spawn(users::stay_logged_in(client));
        }

        let log = self.all_rounds().await?;
        timeout(10 * TIMEOUT, self.check_end(&log))
            .await
            .context("the final checks hang")
    }

    /// Runs all rounds while samples are taken. Returns a log that begins with the final content of the store.
    async fn all_rounds(&mut self) -> Result<Log> {
        let mut log = self.read_store().await?;
        let round = self.options.round();
        let mut expiry = JoinSet::new();
        let mut sampler = JoinSet::new();
        sampler.spawn(self.samples.clone().take_every(round / 60));

        let begun = Instant::now();
        for (number, plan) in (1..).zip(QUARTERS.into_iter().flatten()) {
            let name = format!("round {number} of {ROUNDS} ({})", plan.0.name());
            println!("{:5.1} min: {name}", begun.elapsed().as_secs_f64() / 60.0);

            // This member never restarts, which would make it forget tokens too.
            let endpoint = self.testbed.members[LEADER].endpoint.clone();
            expiry.spawn(users::check_token_expires(
                endpoint,
                self.options.token_ttl(),
            ));

            let end = begun + round * number;
            let limit = round + RECOVERY_TIMEOUT + 5 * TIMEOUT;
            let ended = timeout(limit, self.round(number, log, plan, end)).await;
            log = match ended.context("it hangs").flatten() {
                Ok(log) => log,
                Err(failure) => self.continue_after(failure.context(name)).await?,
            };
        }
        sampler.shutdown().await;

        for expired in expiry.join_all().await {
            match expired {
                Ok(()) => self.report.add("expired tokens", 1),
                // The final checks must run all the same, since repeating them takes hours.
                Err(failure) => self.failures.push(failure),
            }
        }
        Ok(log)
    }

    /// Records the failure of a round, and heals the network. Returns the log with which the next round begins.
    async fn continue_after(&mut self, failure: Error) -> Result<Log> {
        println!("FAILED: {failure:#}");
        self.failures.push(failure);

        self.testbed.processes.network().heal();
        self.read_store().await
    }

    /// Returns a log that begins with the current content of the store.
    async fn read_store(&mut self) -> Result<Log> {
        self.testbed.wait_until_healthy().await?;
        let client = &self.testbed.members[LEADER].client;
        let revision = client.revision().await?;
        let pairs = data::read_all(client, revision)
            .await
            .context("cannot read the store")?;
        // Until all members have that revision, a watch could start before it.
        self.testbed.wait_until_healthy().await?;
        Ok(Log::with_pairs(revision, pairs))
    }

    /// Runs the load with one fault until `end`, and checks it. Returns the log with which the next round begins.
    async fn round(&mut self, number: u32, log: Log, plan: RoundPlan, end: Instant) -> Result<Log> {
        self.samples.set_processes(self.testbed);
        self.samples.enter(number, Phase::Fault);
        let (mut load, mut writer) = self.start_load(log);
        let programs = self.start_following(&load);
        self.inject(&load, plan).await?;

        // A round that is late still needs samples, and time for a lease to expire.
        self.samples.enter(number, Phase::Calm);
        sleep_until(end.max(Instant::now() + self.options.round() / 4)).await;

        self.samples.enter(number, Phase::Checks);
        load.stop_programs().await?;
        for ended in programs.join_all().await {
            ended?;
        }
        writer.shutdown().await;
        // A write without a response must not take effect in the next round.
        for member in 0..MEMBERS {
            load.shared.put_until_acknowledged(member, "/c").await?;
        }
        let shared = load.stop_watchers().await?;

        self.check_round(shared).await
    }

    /// Starts the load with its visitors, and the task that overwrites the large values.
    fn start_load(&mut self, log: Log) -> (ChaosLoad, JoinSet<()>) {
        let clients = self.testbed.clients();
        let mut load = load::start_with(&[], &clients, log, self.options.load(), self.rng.random());

        let mut random = Random::new(self.rng.random());
        let endpoints = self.testbed.endpoints();
        for _ in 0..users::VISITORS {
            load.watchers.spawn(users::visit(
                load.shared.clone(),
                endpoints.clone(),
                self.data.clone(),
                random.fork(),
            ));
        }

        let mut writer = JoinSet::new();
        writer.spawn(self.data.clone().overwrite(
            load.shared.clone(),
            self.samples.clone(),
            random.fork(),
        ));
        (load, writer)
    }

    /// Starts the following programs, which end with the load.
    fn start_following(&mut self, load: &ChaosLoad) -> JoinSet<Result<()>> {
        let mut tasks = JoinSet::new();
        for program in &self.programs {
            let random = Random::new(self.rng.random());
            tasks.spawn(followers::run(
                program.clone(),
                load.shared.clone(),
                self.samples.clone(),
                random,
            ));
        }
        tasks
    }

    /// Injects the fault of a round, and waits until the cluster has recovered and has its usual leader.
    async fn inject(
        &mut self,
        load: &ChaosLoad,
        (fault, targets, length): RoundPlan,
    ) -> Result<()> {
        self.make_leader(targets.leader).await?;
        sleep(self.options.round() / 20).await;

        let revision_before = load.shared.lock().log.revision;
        let lasts = self.options.fault_duration(length);
        faults::inject_at(self.testbed, load, fault, targets, lasts, &mut self.rng).await?;
        self.samples.set_processes(self.testbed);

        match length {
            Length::Absence(member) => self.recover_absent(member, revision_before).await?,
            Length::Brief | Length::Long => self.recover().await?,
        }
        self.make_leader(LEADER).await
    }

    async fn recover(&mut self) -> Result<()> {
        let repaired = Instant::now();
        self.testbed
            .wait_until_healthy_within(RECOVERY_TIMEOUT)
            .await?;
        println!(
            "{:11}all members respond {:.1?} after the fault",
            "",
            repaired.elapsed()
        );
        Ok(())
    }

    /// Waits for a member that left at `revision` and has just returned. Reports whether the others had overtaken it.
    async fn recover_absent(&mut self, member: usize, revision: i64) -> Result<()> {
        let snapshots_before = self.testbed.processes[member].logged(SNAPSHOT_MESSAGE);
        let metrics = self.metrics(LEADER).await?;
        let compacted = metrics
            .get(OLDEST_EVENT)
            .context("no metric of compaction")? as i64;

        self.recover().await?;
        let snapshots = self.testbed.processes[member].logged(SNAPSHOT_MESSAGE) - snapshots_before;
        println!(
            "{:11}m{member} left at revision {revision}; compacted: {compacted}, snapshots: {snapshots}",
            ""
        );

        let situation = match member {
            RESTARTED => OVERTAKEN_WHILE_DOWN,
            _ => OVERTAKEN_WHILE_PAUSED,
        };
        if compacted > revision {
            self.report.add(situation, snapshots);
        }
        Ok(())
    }

    async fn metrics(&self, member: usize) -> Result<Metrics> {
        Metrics::fetch(&self.testbed.processes[member].address()).await
    }

    /// Checks all responses and events of a round. Returns the log with which the next round begins.
    async fn check_round(&mut self, shared: Arc<Shared>) -> Result<Log> {
        let mut report = std::mem::take(&mut self.report);

        // The checkers run on another thread, so that sampling continues.
        let check = spawn_blocking(move || {
            ending::report_load_effects(&shared, &mut report);
            let checked = ending::check_observations(&shared, &mut report);
            let log = &shared.lock().log;
            tombstones::report_deletes(log, &mut report);
            let next_log = checked.map(|()| Log::with_pairs(log.revision, log.pairs().clone()));
            (report, next_log)
        });

        let (report, log) = check.await?;
        self.report = report;
        log
    }

    async fn make_leader(&mut self, member: usize) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.testbed.leader().await?;
            if leader == member {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "m{member} hasn't taken over from m{leader} within {TIMEOUT:?}"
            );

            if let Ok(status) = self.testbed.processes.status(member).await
                && let Some(header) = status.header
            {
                let mut maintenance = self.testbed.members[leader].client.maintenance.clone();
                let request = MoveLeaderRequest {
                    target_id: header.member_id,
                };
                // The next iteration shows whether the transfer has worked.
                let _ = in_time(maintenance.move_leader(request)).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the final checks. One that fails doesn't keep the others from running.
    async fn check_end(&mut self, log: &Log) {
        let results = [
            self.check_following(log).await,
            self.check_members(log).await,
            self.check_hashes().await,
            self.check_tombstones().await,
            self.check_delays().await,
            self.check_reached(),
        ];
        self.failures
            .extend(results.into_iter().filter_map(Result::err));
    }

    async fn check_following(&mut self, log: &Log) -> Result<()> {
        for program in &self.programs {
            let mut program = program.lock().await;
            program.converge(log).await.context(program.name())?;
            for name in followers::SITUATIONS {
                self.report.add(name, program.report.count(name) as usize);
            }
        }
        Ok(())
    }

    async fn check_tombstones(&self) -> Result<()> {
        for member in 0..MEMBERS {
            let metrics = self.metrics(member).await?;
            tombstones::check(&metrics, &self.report).context(format!("m{member}"))?;
        }
        Ok(())
    }

    async fn check_delays(&mut self) -> Result<()> {
        for member in 0..MEMBERS {
            let metrics = self.metrics(member).await?;
            for delay in [SYNC, ROUND_TRIP] {
                delay
                    .check(&metrics, &mut self.report)
                    .context(format!("m{member}"))?;
            }
        }
        Ok(())
    }

    fn check_reached(&self) -> Result<()> {
        let mut missing = vec![
            SYNC.name,
            ROUND_TRIP.name,
            OVERTAKEN_WHILE_DOWN,
            OVERTAKEN_WHILE_PAUSED,
        ];
        missing.extend(LOGGED.map(|(name, _)| name));
        missing.extend(followers::SITUATIONS);
        missing.retain(|name| self.report.count(name) == 0);

        ensure!(missing.is_empty(), "never reached: {}", missing.join(", "));
        Ok(())
    }

    /// Checks what the members contain and have logged in the end.
    async fn check_members(&mut self, log: &Log) -> Result<()> {
        let levels = [
            ("warnings in the logs", r#""level":"warn""#),
            ("errors in the logs", r#""level":"error""#),
        ];
        for (name, message) in LOGGED.into_iter().chain(levels) {
            let lines = self.testbed.logged(message)?;
            self.report.add(name, lines as usize);
        }

        for member in 0..MEMBERS {
            self.check_backup(member).await?;
            self.check_content(member, log).await?;
        }

        ensure!(
            self.testbed.logged("internal error")? == 0,
            "a member has violated an invariant: see the logs"
        );
        Ok(())
    }

    /// Checks that a member has saved a backup within the last two intervals.
    async fn check_backup(&self, member: usize) -> Result<()> {
        let metrics = self.metrics(member).await?;
        let saved_at = metrics.get("stentor_snapshot_last_success_timestamp_seconds");
        let age = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64() - saved_at.unwrap_or_default();

        let name = &self.testbed.members[member].name;
        ensure!(
            age < 2.0 * self.options.backup_interval().as_secs_f64(),
            "{name} has no backup for {age:.0} s"
        );
        Ok(())
    }

    /// Compares all pairs of a member with the log.
    async fn check_content(&self, member: usize, log: &Log) -> Result<()> {
        let member = &self.testbed.members[member];
        let pairs = data::read_all(&member.client, log.revision)
            .await
            .context(member.name.clone())?;
        log.check_pairs(log.revision, &pairs)
            .map_err(Error::msg)
            .context(member.name.clone())
    }

    /// Compares the members' hashes of their stores.
    async fn check_hashes(&self) -> Result<()> {
        loop {
            let calls = self.testbed.clients().into_iter().map(async |mut client| {
                let response = client.maintenance.hash_kv(HashKvRequest::default()).await;
                response.map(tonic::Response::into_inner)
            });
            let hashes = try_join_all(calls).await?;

            // The members still compact for a while after the last write, which changes their hashes.
            if hashes
                .iter()
                .all(|hash| hash.compact_revision == hashes[0].compact_revision)
            {
                ensure!(
                    hashes.iter().all(|hash| hash.hash == hashes[0].hash),
                    "HashKV differs: {hashes:?}"
                );
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
