//! Attacks a cluster of three processes and its relay while a well-behaved client writes, reads and watches. The
//! attacks run one after the other. A run checks that
//!
//! - no acknowledged write is lost, and every watch receives every event once and in order;
//! - the client's p99 latency stays below a multiple of its baseline, at the members and through the relay;
//! - no server uses more than `MAX_MEMORY` bytes of memory, or logs more than `MAX_LOG_RATE` bytes per second;
//! - all servers work normally within `MAX_RECOVERY` of the attack's end, without a restart. A full disk may take twice
//!   as long.
//!
//! If a cluster doesn't recover, a new one replaces it for the remaining attacks. A single run therefore reports every
//! attack that succeeds.

mod full_disk;
mod steady;
mod thread;

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt, SeedableRng};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use stentor_checks::log::Log;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::Server;
use stentor_proto::peerpb::Sender;
use tokio::time::{Instant, sleep, timeout};

use super::load::{self, ChaosLoad};
use super::testbed::{self, MEMBERS, Testbed, TestbedSetup};
use super::{Options, ending, unless_interrupted};
use crate::attacks::cluster::{self, ForgedPeer, OPEN_FILES};
use crate::attacks::{ATTACKS, Attack, Port, Scope, Victim, port_of};
use crate::client::Client;
use crate::report::Report;
use steady::SteadyClient;
use thread::{AttackThread, Targets};

/// Lower limit for the baseline p99. The test uses disks in memory, which respond faster than any real disk.
const MIN_BASELINE_P99: Duration = Duration::from_millis(10);
/// Maximum memory per member in bytes: caches (350 MiB), responses in flight (512 MiB), and the rest.
const MAX_MEMORY: u64 = 1536 << 20;
/// Maximum number of bytes per second that an attack may add to a member's log.
const MAX_LOG_RATE: u64 = 20_000;
/// Maximum time from the end of an attack until all members work normally.
const MAX_RECOVERY: Duration = Duration::from_secs(5);

/// Durations of the periods of a run.
#[derive(Clone, Copy)]
struct Periods {
    /// The baseline measurement before the first attack.
    baseline: Duration,
    /// The baseline measurement before each attack, since other programs may have started on the machine.
    rest: Duration,
    attack: Duration,
}

const LONG: Periods = Periods {
    baseline: Duration::from_secs(8),
    rest: Duration::from_secs(2),
    attack: Duration::from_secs(5),
};
const BRIEF: Periods = Periods {
    baseline: Duration::from_secs(2),
    rest: Duration::from_millis(500),
    attack: Duration::from_secs(2),
};

/// Time for the last operations of a period to complete.
const RESPONSE_TIME: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes a server log the steps of each call that may violate the limit, which is by default at least ten times
/// [`MIN_BASELINE_P99`].
const LOG_SLOW_CALLS: &str = "--warning-unary-request-duration=100ms";

const SETUP: TestbedSetup = TestbedSetup {
    flags: &[
        // Write the store to disk often, so that a full disk has an effect within a second.
        "--snapshot-count=200",
        "--snapshot-catchup-entries=100",
        "--watch-progress-notify-interval=300ms",
        // The default depends on the machine.
        "--memory-bytes=768MiB",
        LOG_SLOW_CALLS,
    ],
    has_tls: true,
    open_files: Some(OPEN_FILES),
    // Twice the space that the store and its log need.
    disk_size: "384m",
};

/// Runs all attacks at least once, and then repeats them for the given time. Prints the result of each.
/// The client's p99 latency may grow by the factor `max_slowdown` during an attack.
///
/// # Errors
/// An attack has violated a guarantee, or `only` is not the name of a possible attack. The error lists the violations,
/// and the run prints where the members' logs are.
pub async fn run(options: &Options, only: Option<&str>, max_slowdown: u32) -> Result<()> {
    let attacks = selected_attacks(options, only)?;
    allow_open_files()?;
    unless_interrupted(run_attacks(options, &attacks, max_slowdown)).await
}

/// Returns the selected attacks that are possible in this environment.
fn selected_attacks(options: &Options, only: Option<&str>) -> Result<Vec<&'static Attack>> {
    let mut selected: Vec<_> = ATTACKS
        .iter()
        .filter(|attack| attack.scope != Scope::Endpoints)
        .collect();
    let names: Vec<_> = selected.iter().map(|attack| attack.name).collect();

    if let Some(only) = only {
        selected.retain(|attack| attack.name == only);
    }
    ensure!(
        !selected.is_empty(),
        "unknown attack; available attacks: {}",
        names.join(", ")
    );

    selected.retain(|attack| options.own_mounts || attack.scope != Scope::Disks);
    ensure!(
        !selected.is_empty(),
        "this attack needs a mount namespace for the disks that it fills"
    );
    Ok(selected)
}

/// Raises the file limit of this process, which holds the client side of all connections.
fn allow_open_files() -> Result<()> {
    let needed = (MEMBERS as u64 + 1) * 2 * OPEN_FILES;
    let maximum = getrlimit(Resource::Nofile).maximum;
    ensure!(
        maximum.is_none_or(|maximum| maximum >= needed),
        "raise the hard limit of open files to {needed}"
    );

    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(needed),
            maximum,
        },
    )?;
    Ok(())
}

async fn run_attacks(
    options: &Options,
    attacks: &[&'static Attack],
    max_slowdown: u32,
) -> Result<()> {
    let mut run = SoakRun {
        options,
        attacks,
        max_slowdown,
        rng: StdRng::seed_from_u64(options.seed),
        until: Instant::now() + Duration::from_secs(options.seconds),
        queue: Vec::new(),
        attacks_made: 0,
        violations: Vec::new(),
    };
    while !run.is_over() {
        run.attack_new_cluster().await?;
    }

    ensure!(
        run.violations.is_empty(),
        "seed {}, violated guarantees:\n{}",
        options.seed,
        run.violations.join("\n")
    );
    Ok(())
}

/// The progress of a run, which may use several clusters.
struct SoakRun<'a> {
    options: &'a Options,
    attacks: &'a [&'static Attack],
    max_slowdown: u32,
    rng: StdRng,
    until: Instant,
    /// The attacks that must be made before any is repeated.
    queue: Vec<&'static Attack>,
    attacks_made: usize,
    violations: Vec<String>,
}

impl SoakRun<'_> {
    /// Returns whether every attack was made, and either a guarantee was violated or the time is up.
    fn is_over(&self) -> bool {
        self.attacks_made >= self.attacks.len()
            && (!self.violations.is_empty() || Instant::now() >= self.until)
    }

    /// Takes the next attack from the queue, unless the run is over.
    fn next_attack(&mut self) -> Option<&'static Attack> {
        if self.is_over() {
            return None;
        }

        if self.queue.is_empty() {
            self.queue = self.attacks.to_vec();
            self.queue.shuffle(&mut self.rng);
        }
        self.queue.pop()
    }

    /// Starts a cluster, and attacks it until the run is over or the cluster doesn't recover.
    async fn attack_new_cluster(&mut self) -> Result<()> {
        let options = self.options;
        let periods = if options.is_short() { BRIEF } else { LONG };
        let directory = tempfile::tempdir().context("cannot create a directory")?;
        let mut testbed = Testbed::new(options, &SETUP, directory.path())?;
        let mut attacked =
            AttackedCluster::start(options, &mut testbed, periods, self.rng.random()).await?;

        let violations_before = self.violations.len();
        let mut names = Vec::new();
        let mut has_recovered = true;
        while has_recovered && let Some(attack) = self.next_attack() {
            let outcome = attacked.run_attack(attack, self.max_slowdown).await?;
            self.record(&outcome);
            names.push(attack.name);
            has_recovered = outcome.recovery.is_some();
        }

        let relay_log = attacked.relay.log();
        if has_recovered {
            match attacked.finish().await {
                Ok(report) => print!("{report}"),
                Err(error) => self
                    .violations
                    .push(format!("after {}: {error:#}", names.join(", "))),
            }
        } else {
            attacked.abandon();
        }

        if self.violations.len() > violations_before {
            testbed.keep(directory.path());
            std::fs::write(directory.path().join("relay.log"), relay_log)?;
            println!("data and logs: {}", directory.keep().display());
        }
        Ok(())
    }

    fn record(&mut self, outcome: &AttackOutcome) {
        println!("{outcome}");
        self.attacks_made += 1;
        for violation in &outcome.violations {
            self.violations
                .push(format!("{}: {violation}", outcome.attack));
        }
    }
}

/// How long an attack lasts, and how much it may disturb the well-behaved clients.
struct AttackLimits {
    duration: Duration,
    /// Maximum p99 latency at the members, and through the relay.
    max_p99: [Duration; 2],
    /// Length of a single pause that doesn't count towards the latency.
    pause: Duration,
    max_recovery: Duration,
}

/// A cluster under attack, with its well-behaved client.
struct AttackedCluster<'a> {
    testbed: &'a mut Testbed,
    relay: Server,
    /// The client URL of the relay with TLS.
    relay_tls: Option<String>,
    load: ChaosLoad,
    /// A client of the members, and a client of the relay.
    steady: [SteadyClient; 2],
    periods: Periods,
    /// p99 latency of each client before the first attack.
    baseline: [Duration; 2],
}

/// Result of an attack.
struct AttackOutcome {
    attack: &'static str,
    /// Bytes that the attacker has sent and received.
    bytes: usize,
    /// At the members, and through the relay.
    p99: [Option<Duration>; 2],
    /// Highest memory usage of any server, in bytes.
    memory: u64,
    /// `None` if the cluster did not recover in time.
    recovery: Option<Duration>,
    violations: Vec<String>,
}

impl AttackedCluster<'_> {
    async fn start<'a>(
        options: &Options,
        testbed: &'a mut Testbed,
        periods: Periods,
        seed: u64,
    ) -> Result<AttackedCluster<'a>> {
        testbed.start().await?;
        let clients = testbed.clients();
        let base = cluster::fill(&clients[0])
            .await
            .context("cannot fill the store")?;
        // Wait until every member has applied these writes, so that no watch starts before them.
        testbed.wait_until_healthy().await?;

        let endpoints = testbed.endpoints();
        let mut relay = Server::new(&options.server, &[LOG_SLOW_CALLS])?;
        relay.source = Some(endpoints.join(","));
        let relay_tls = SETUP.apply(&mut relay);
        relay.restart()?;

        let load = load::start(&clients, Log::after(base), seed);
        let steady = [
            SteadyClient::start(&load.shared, &endpoints)?,
            SteadyClient::start(&load.shared, &[relay.endpoint()])?,
        ];

        let begun = Instant::now();
        sleep(periods.baseline + RESPONSE_TIME).await;
        let p99 = steady.each_ref().map(|steady| {
            steady
                .latencies(begun, periods.baseline)
                .p99(Duration::ZERO)
        });
        let [Some(direct), Some(relayed)] = p99 else {
            bail!("a client gets no responses: {p99:?}")
        };
        println!("baseline p99 {direct:.1?}, through the relay {relayed:.1?}");

        Ok(AttackedCluster {
            testbed,
            relay,
            relay_tls,
            load,
            steady,
            periods,
            baseline: [direct, relayed],
        })
    }

    /// Runs an attack, and checks all guarantees.
    async fn run_attack(
        &mut self,
        attack: &'static Attack,
        max_slowdown: u32,
    ) -> Result<AttackOutcome> {
        let limits = self.limits(attack.scope, max_slowdown).await;
        let targets = self.targets(attack.scope).await?;
        let mut violations = Vec::new();

        // 1. The attack.
        let begun = Instant::now();
        let logs_before = self.log_sizes()?;
        let attacker = AttackThread::start(attack, targets)?;
        let memory = self.peak_memory_until(begun + limits.duration).await;
        let lasted = begun.elapsed();
        let bytes = record_error(attacker.end().await, &mut violations).unwrap_or(0);

        // 2. The recovery.
        let recovery = self.recover(limits.max_recovery).await;
        let logs_after = self.log_sizes()?;
        record_error(self.load.check().await, &mut violations);
        if recovery.is_ok() {
            sleep(RESPONSE_TIME).await;
        }

        // 3. The limits.
        let p99 = self
            .steady
            .each_ref()
            .map(|steady| steady.latencies(begun, lasted).p99(limits.pause));
        for checked in [
            check_latency("at the members", p99[0], limits.max_p99[0]),
            check_latency("through the relay", p99[1], limits.max_p99[1]),
            check_memory(memory),
            check_log_rate(&logs_before, &logs_after, lasted),
        ] {
            record_error(checked, &mut violations);
        }
        let recovery = record_error(recovery, &mut violations);

        Ok(AttackOutcome {
            attack: attack.name,
            bytes,
            p99,
            memory,
            recovery,
            violations,
        })
    }

    /// Measures the baseline, and returns the limits for an attack that starts now.
    async fn limits(&self, scope: Scope, max_slowdown: u32) -> AttackLimits {
        let [direct, relayed] = self.current_baseline().await.map(|p99| p99 * max_slowdown);

        match scope {
            Scope::Disks => AttackLimits {
                duration: full_disk::DURATION,
                max_p99: [direct, relayed + full_disk::MAX_RELAY_LATENCY],
                pause: full_disk::PAUSE,
                max_recovery: full_disk::MAX_RECOVERY,
            },
            _ => AttackLimits {
                duration: self.periods.attack,
                max_p99: [direct, relayed],
                pause: Duration::ZERO,
                max_recovery: MAX_RECOVERY,
            },
        }
    }

    /// Returns the highest memory usage of any server until `end`. Returns early if a server is gone or uses too much.
    async fn peak_memory_until(&self, end: Instant) -> u64 {
        let mut peak = 0;
        while Instant::now() < end {
            sleep(POLL_INTERVAL).await;
            let Ok(memory) = self.memory() else { break };
            peak = peak.max(memory);
            if peak > MAX_MEMORY {
                // Stop here, before the machine runs out of memory.
                break;
            }
        }
        peak
    }

    /// Returns the p99 latencies with which those of an attack are compared, if it starts now.
    async fn current_baseline(&self) -> [Duration; 2] {
        let begun = Instant::now();
        sleep(self.periods.rest + RESPONSE_TIME).await;
        std::array::from_fn(|n| {
            let now = self.steady[n]
                .latencies(begun, self.periods.rest)
                .p99(Duration::ZERO)
                .unwrap_or_default();
            self.baseline[n].max(now).max(MIN_BASELINE_P99)
        })
    }

    async fn targets(&mut self, scope: Scope) -> Result<Targets> {
        let leader = self.testbed.leader().await?;
        let follower = (leader + 1) % MEMBERS;
        let members = match scope {
            Scope::Disks => {
                let disks = [leader, follower]
                    .into_iter()
                    .map(|member| self.testbed.members[member].disk().cloned());
                return Ok(Targets::Disks(disks.collect::<Result<_>>()?));
            }
            Scope::Endpoints | Scope::Cluster => 0..MEMBERS,
            Scope::LeaderAndRelay => leader..leader + 1,
            Scope::Relay => 0..0,
        };

        let mut victims = vec![victim(&self.relay, self.relay_tls.as_deref())?];
        for number in members {
            let member = &self.testbed.members[number];
            let server = &self.testbed.processes[number];
            let mut victim = victim(server, member.tls_endpoint.as_deref())?;

            let peer_port = port_of(&member.peer_endpoint)?;
            let impersonated = if number == leader { follower } else { leader };
            victim.ports.insert(Port::Peer, peer_port);
            victim.peer = Some(self.peer(impersonated, number).await?);
            victims.push(victim);
        }
        Ok(Targets::Servers(victims))
    }

    /// Returns the identity with which one member sends Raft messages to another.
    async fn peer(&self, from: usize, to: usize) -> Result<ForgedPeer> {
        let processes = &self.testbed.processes;
        let from = processes.status(from).await?.header.context("no header")?;
        let to = processes.status(to).await?.header.context("no header")?;

        let sender = Sender {
            cluster_id: to.cluster_id,
            member_id: from.member_id,
            to: to.member_id,
            lineage: None,
        };
        Ok(ForgedPeer {
            sender,
            term: to.raft_term,
        })
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.testbed.processes.servers.iter().chain([&self.relay])
    }

    /// Returns the highest memory usage of any server, in bytes.
    fn memory(&self) -> Result<u64> {
        let each = self
            .servers()
            .map(testbed::memory)
            .collect::<Result<Vec<_>>>()?;
        Ok(each.into_iter().max().unwrap_or_default())
    }

    fn log_sizes(&self) -> Result<Vec<u64>> {
        self.servers()
            .map(|server| Ok(server.log_file().metadata()?.len()))
            .collect()
    }

    /// Waits until every server accepts writes on new connections and all watchers have received them. Returns the time
    /// that this took, or an error if it exceeds `limit`.
    async fn recover(&mut self, limit: Duration) -> Result<Duration> {
        let begun = Instant::now();
        let mut missing = String::new();
        match timeout(
            limit,
            recover(self.testbed, &mut self.relay, &self.load, &mut missing),
        )
        .await
        {
            Ok(recovered) => recovered.map(|()| begun.elapsed()),
            Err(_) => bail!("{missing} {limit:?} after the end of the attack"),
        }
    }

    /// Stops the clients of a cluster that didn't recover.
    fn abandon(self) {
        self.load.abandon();
    }

    /// Compares everything that clients observed with the data of the members.
    async fn finish(self) -> Result<Report> {
        for steady in self.steady {
            steady.stop().await?;
        }
        ensure!(
            self.relay.logged("internal error") == 0,
            "the relay has violated an invariant: see its log"
        );
        ending::check(self.testbed, self.load, Report::default()).await
    }
}

/// Returns the value of a result, or adds its error to the violations.
fn record_error<T>(result: Result<T>, violations: &mut Vec<String>) -> Option<T> {
    if let Err(error) = &result {
        violations.push(format!("{error:#}"));
    }
    result.ok()
}

fn check_latency(place: &str, p99: Option<Duration>, limit: Duration) -> Result<()> {
    ensure!(
        p99.is_some_and(|p99| p99 <= limit),
        "the p99 {place} is {}, but at most {limit:.0?} is allowed",
        DisplayLatency(p99)
    );
    Ok(())
}

fn check_memory(bytes: u64) -> Result<()> {
    ensure!(
        bytes <= MAX_MEMORY,
        "a server uses {} MiB, but at most {} are allowed",
        bytes >> 20,
        MAX_MEMORY >> 20
    );
    Ok(())
}

/// Checks the growth of the servers' logs, given their sizes before and after an attack.
fn check_log_rate(before: &[u64], after: &[u64], lasted: Duration) -> Result<()> {
    let grown = after
        .iter()
        .zip(before)
        .map(|(after, before)| after - before);
    let rate = grown.max().unwrap_or_default() * 1000 / lasted.as_millis().max(1000) as u64;

    ensure!(
        rate <= MAX_LOG_RATE,
        "a server logs {rate} bytes per second, but at most {MAX_LOG_RATE} are allowed"
    );
    Ok(())
}

/// Describes a server's ports for clients.
fn victim(server: &Server, tls_url: Option<&str>) -> Result<Victim> {
    let tls = port_of(tls_url.context("no port for TLS")?)?;
    Ok(Victim {
        ports: [(Port::Client, server.port), (Port::Tls, tls)].into(),
        ..Victim::default()
    })
}

/// Waits until all servers work normally. Meanwhile `missing` describes the remaining problem.
async fn recover(
    testbed: &mut Testbed,
    relay: &mut Server,
    load: &ChaosLoad,
    missing: &mut String,
) -> Result<()> {
    let names = testbed
        .members
        .iter()
        .map(|member| member.name.as_str())
        .chain(["the relay"]);
    for (name, server) in names.zip(testbed.processes.servers.iter_mut().chain([relay])) {
        *missing = format!("{name} accepts no writes");
        loop {
            let ended = server.exit_status()?;
            ensure!(ended.is_none(), "{name} has ended unexpectedly: {ended:?}");

            let client = Client::lazy(&server.endpoint())?;
            match load.shared.put(&client, "/c").await {
                Ok(()) => break,
                Err(error) => *missing = format!("{name} accepts no writes ({})", error.message()),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    let newest = load.shared.lock().history.known;
    *missing = "watchers lag".to_owned();
    while load
        .shared
        .next
        .iter()
        .any(|next| next.load(Ordering::SeqCst) <= newest)
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Formats a latency, which is `None` if there were too few responses.
struct DisplayLatency(Option<Duration>);

impl fmt::Display for DisplayLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(latency) => write!(f, "{latency:.1?}"),
            None => f.write_str("endless"),
        }
    }
}

impl fmt::Display for AttackOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AttackOutcome {
            attack,
            bytes,
            p99,
            memory,
            recovery,
            violations,
        } = self;

        let [direct, relayed] = p99.map(|p99| DisplayLatency(p99).to_string());
        write!(f, "{attack:<24} moved {:>8} KiB, ", bytes >> 10)?;
        write!(
            f,
            "p99 {direct:>9} (relay {relayed:>9}), {:>5} MiB, ",
            memory >> 20
        )?;

        match recovery {
            Some(recovery) => write!(f, "recovered after {recovery:.1?}")?,
            None => f.write_str("NOT RECOVERED")?,
        }
        for violation in violations {
            write!(f, "\n    VIOLATED: {violation}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(own_mounts: bool) -> Options {
        Options {
            server: "/none".into(),
            seconds: 1,
            seed: 1,
            own_mounts,
            postgres: None,
        }
    }

    fn names(only: Option<&str>, own_mounts: bool) -> Result<Vec<&'static str>> {
        let attacks = selected_attacks(&options(own_mounts), only)?;
        Ok(attacks.iter().map(|attack| attack.name).collect())
    }

    #[test]
    fn attacks_can_be_selected() {
        let all = names(None, true).unwrap().len();
        assert_eq!(
            all,
            ATTACKS
                .iter()
                .filter(|attack| attack.scope != Scope::Endpoints)
                .count()
        );

        assert_eq!(names(Some("full-disk"), true).unwrap(), ["full-disk"]);
        assert_eq!(
            names(None, false).unwrap().len(),
            all - 1,
            "a disk can't be filled without mounts"
        );

        let impossible = names(Some("full-disk"), false).unwrap_err().to_string();
        assert!(impossible.contains("mount namespace"), "{impossible}");

        let unknown = names(Some("full"), true).unwrap_err().to_string();
        assert!(unknown.contains("full-disk"), "{unknown}");
    }
}
