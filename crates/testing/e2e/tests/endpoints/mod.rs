//! Attacks every endpoint of a member and of a relay, while a well-behaved client uses both.
//!
//! The two are attacked in turn. To its source a relay is one client, so it would share the errors of its own attackers if
//! the source were out of memory too.
//!
//! The endpoints come from the table of methods, so a new method is attacked too. `STENTOR_TEST_ATTACK=stalled` runs
//! only one [`Attack`].
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod steady;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use stentor_e2e::attacks::{self, ATTACKS, Attack, Attacker, CROWD, Port, Scope, Victim, port_of};
use stentor_e2e::client::Client;
use stentor_harness::process::{Server, free_port};
use stentor_harness::settings::{quick_or_ci, quick_or_full};
use stentor_harness::{auth, programs, skip};

use self::steady::Steady;

/// Bound for the peak resident memory of each process.
const MEMORY_BYTES: usize = 640 << 20;
/// Limit for the open files of each process, which allows 730 connections of clients.
const FILES: usize = 1280;
/// Bound for the descriptors in use, which leaves some to the store.
const DESCRIPTORS: usize = FILES - 256;
/// Bounds for the server's log: in total, and for a line.
const LOG_BYTES: (usize, usize) = (1 << 20, 8 << 10);
/// Bounds for the audit log. The total leaves out the [successes of `root`](is_success_of_root).
const AUDIT_BYTES: (usize, usize) = (16 << 20, 8 << 10);

/// The limits are lower than by default, so that the attacks reach them with less work.
const FLAGS: &[&str] = &[
    "--bcrypt-cost=4",
    "--audit-log-reads",
    "--max-request-bytes=700000",
    "--memory-bytes=256MiB",
];

/// Minimum time of a round of the well-behaved client.
const ROUND_TIME: Duration = Duration::from_millis(100);
/// An attack has reached its full effect when it has moved no bytes for this many rounds.
const QUIET_ROUNDS: usize = 4;
/// Maximum time until all calls of an attack have arrived.
const ARRIVAL_TIME: Duration = Duration::from_secs(90);

/// A process under attack.
struct AttackedProcess {
    name: &'static str,
    server: Server,
    victim: Victim,
}

impl AttackedProcess {
    fn start(name: &'static str, source: Option<&Server>) -> AttackedProcess {
        let mut server = Server::new(programs::stentor(), FLAGS).unwrap();
        let metrics_port = free_port();
        server.flags.push(format!(
            "--listen-metrics-urls=http://127.0.0.1:{metrics_port}"
        ));
        server
            .flags
            .push(format!("--audit-log={}", server.path("audit").display()));

        if let Some(source) = source {
            let password = server.path("password");
            fs::write(&password, "root's").unwrap();
            server.source = Some(source.endpoint());
            server.flags.push("--source-user=root".to_owned());
            server
                .flags
                .push(format!("--source-password-file={}", password.display()));
        }

        server.wrapper = vec!["prlimit".to_owned(), format!("--nofile={FILES}")];
        server.restart().unwrap();

        let mut victim = Victim::default();
        victim.ports.insert(Port::Client, server.port);
        victim.ports.insert(Port::Metrics, metrics_port);
        if source.is_none()
            && let Some(peer) = &server.peer
        {
            let port = port_of(&peer.listen_url).unwrap();
            victim.ports.insert(Port::Peer, port);
        }

        AttackedProcess {
            name,
            server,
            victim,
        }
    }

    fn proc(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.server.pid().unwrap()).into()
    }

    /// Returns the peak of resident memory in bytes.
    fn memory(&self) -> Result<usize> {
        let status = fs::read_to_string(self.proc("status"))?;
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        let peak = peak
            .with_context(|| format!("the {} has ended:\n{}", self.name, self.server.log_tail()))?;
        Ok(peak.trim().parse::<usize>()? << 10)
    }

    /// Returns the ports that have never reached their limit of connections.
    fn ports_with_room(&self) -> Vec<String> {
        let log = self.server.log();
        let ports = [
            (Port::Client, r#""clients""#),
            (Port::Metrics, r#""metrics""#),
            (Port::Peer, r#""members""#),
        ];

        let mut with_room = Vec::new();
        for (port, name) in ports {
            let was_full = log
                .lines()
                .any(|line| line.contains("connection limit reached") && line.contains(name));
            if self.victim.ports.contains_key(&port) && !was_full {
                with_room.push(format!("{}: the port for {name} has room", self.name));
            }
        }
        with_room
    }

    /// Checks the descriptors and the logs, and describes what the process has used.
    fn check(&self) -> Result<String> {
        let descriptors = fs::read_dir(self.proc("fd"))?.count();
        ensure!(
            descriptors <= DESCRIPTORS,
            "the {} has {descriptors} descriptors",
            self.name
        );

        let mut used = format!(
            "{}: {} MiB, {descriptors} descriptors",
            self.name,
            self.memory()? >> 20
        );

        let logs = [
            ("log", self.server.log_file(), LOG_BYTES),
            ("audit log", self.server.path("audit"), AUDIT_BYTES),
        ];
        for (log, path, (most, most_in_line)) in logs {
            let text = fs::read_to_string(path)?;
            let line = text
                .lines()
                .max_by_key(|line| line.len())
                .unwrap_or_default();

            let bytes: usize = text
                .split_inclusive('\n')
                .filter(|line| !is_success_of_root(line))
                .map(str::len)
                .sum();

            let size = format!("{log} of {bytes} bytes, up to {} in a line", line.len());
            ensure!(
                bytes <= most && line.len() <= most_in_line,
                "the {} has a {size}: {line:.400}",
                self.name
            );
            used += &format!(", {size}");
        }
        Ok(used)
    }
}

/// Returns whether an audit line is about a request of `root` that has succeeded. The log must have every such line,
/// including one for each watcher, so only the attacker limits their number.
fn is_success_of_root(line: &str) -> bool {
    line.contains(r#""user":"root""#) && line.contains(r#""result":"OK""#)
}

/// Returns an error as soon as a process has used too much memory, so that the test doesn't exhaust the machine.
async fn watch_memory(targets: &[AttackedProcess]) -> Result<()> {
    loop {
        for target in targets {
            let peak = target.memory()?;
            ensure!(
                peak <= MEMORY_BYTES,
                "the {} has used {} MiB",
                target.name,
                peak >> 20
            );
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs the well-behaved clients until all calls have arrived, and have had their effect.
async fn endure(
    (attack, attacked): (&Attack, &AttackedProcess),
    targets: &[AttackedProcess],
    clients: &mut [Steady],
    attacker: &Attacker,
) -> Result<()> {
    let started = Instant::now();
    let mut moved = 0;
    let mut quiet_rounds = 0;
    let mut rounds_since_arrival = 0;
    let mut round = 0;

    // A server may also let an attack trickle for a long time.
    while rounds_since_arrival < quick_or_full(15, 150)
        && quiet_rounds.min(rounds_since_arrival) < QUIET_ROUNDS
    {
        round += 1;
        let rounds = clients
            .iter_mut()
            .zip(targets)
            .map(async |(client, target)| {
                let who = format!("the well-behaved client of the {}", target.name);
                // By the third round, the attack holds what it can get, and has lost little of it.
                if round == 3 && target.name == attacked.name {
                    client.burst().await.with_context(|| who.clone())?;
                }
                client.round().await.context(who)
            });
        tokio::join!(try_join_all(rounds), tokio::time::sleep(ROUND_TIME)).0?;

        let now = attacker.bytes();
        quiet_rounds = if now == moved { quiet_rounds + 1 } else { 0 };
        moved = now;

        let mut missing = attacker.missing();
        if attack.name == "crowd" {
            missing.extend(attacked.ports_with_room());
        }
        if missing.is_empty() {
            rounds_since_arrival += 1;
        } else if started.elapsed() > ARRIVAL_TIME {
            bail!("these calls haven't arrived:\n{}", missing.join("\n"));
        }
    }
    Ok(())
}

async fn run(
    (attack, attacked): (&Attack, &AttackedProcess),
    targets: &[AttackedProcess],
    clients: &mut [Steady],
    root: &str,
) -> Result<()> {
    let started = Instant::now();
    let victim = Victim {
        token: root.to_owned(),
        ..attacked.victim.clone()
    };
    let attacker = Attacker::start(attack, &victim);

    let result = tokio::select! {
        biased;
        result = watch_memory(targets) => result,
        result = endure((attack, attacked), targets, clients, &attacker) => result,
    };
    println!(
        "{}, {}, {:.1?}: {attacker}",
        attack.name,
        attacked.name,
        started.elapsed()
    );

    result?;
    for target in targets {
        println!("  {}", target.check()?);
        ensure!(
            target.memory()? <= MEMORY_BYTES,
            "the {} has used too much memory",
            target.name
        );
    }
    attacker.stop().await;
    Ok(())
}

/// Returns the attack that `STENTOR_TEST_ATTACK` names. Otherwise returns all of them, or two in a quick run.
fn selected_attacks() -> Vec<&'static Attack> {
    let mut attacks: Vec<_> = ATTACKS
        .iter()
        .filter(|attack| attack.scope == Scope::Endpoints)
        .collect();
    let names: Vec<_> = attacks.iter().map(|attack| attack.name).collect();

    if let Ok(only) = std::env::var("STENTOR_TEST_ATTACK") {
        attacks.retain(|attack| attack.name == only);
    }
    attacks.truncate(quick_or_ci(2, usize::MAX));

    assert!(!attacks.is_empty(), "the attacks are {names:?}");
    attacks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_endpoint_lets_a_client_exceed_the_bounds_or_disturb_another() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Some(most) = maximum
        && most < 4 * CROWD as u64
    {
        return skip(&format!("this process may open only {most} files"));
    }
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, limit).unwrap();

    let member = AttackedProcess::start("member", None);
    let client = Client::connect(&member.server.endpoint()).await.unwrap();
    attacks::fill(client.channel.clone()).await;
    auth::set_up(client.channel.clone()).await;
    let root = auth::log_in(client.channel.clone(), "root").await;
    let alice = auth::log_in(client.channel, "alice").await;

    let relay = AttackedProcess::start("relay", Some(&member.server));
    let mut clients = [
        Steady::connect(&member, &alice).await,
        Steady::connect(&relay, &alice).await,
    ];
    let targets = [member, relay];

    for attack in selected_attacks() {
        for attacked in &targets {
            if let Err(error) = run((attack, attacked), &targets, &mut clients, &root.0).await {
                panic!("{}, {}: {error:#}", attack.name, attacked.name);
            }
        }
    }
}
