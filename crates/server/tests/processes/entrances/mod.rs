//! Attacks every entrance of a member and of a relay, while a well-behaved client uses both.
//!
//! The two are attacked in turn. To its source a relay is one client, so it would share the fate of its own attackers if
//! the source were out of memory too.
//!
//! The entrances come from the table of methods, so a new method is attacked too. `STENTOR_TEST_ATTACK=Stalled` runs
//! only one [`Attack`].

mod attacker;
mod attacks;
mod list;
mod requests;
mod steady;
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use stentor_harness::process::{Server, free_port};
use stentor_harness::programs;
use stentor_harness::settings::quick_or_ci;
use tokio::task::JoinSet;

use self::attacker::{Attacker, Call};
use self::attacks::Attack;
use self::list::Port;
use self::steady::Steady;
use super::channel;
use super::resources::{allow_connections_or_skip, prepare_with_shell};
use crate::auth::{self, Token};
use crate::harness::quick_or_full;

/// Bound for the peak resident memory of each process.
const MEMORY_BYTES: usize = 640 << 20;
/// Limit for the open files of each process, which allows 730 connections of clients.
const FILES: usize = 1280;
/// Bound for the descriptors in use, which leaves some to the store.
const DESCRIPTORS: usize = FILES - 256;
/// Bounds for the server's log: in total, and for a line.
const LOG_BYTES: (usize, usize) = (1 << 20, 8 << 10);
/// Bounds for the audit log.
const AUDIT_BYTES: (usize, usize) = (16 << 20, 8 << 10);

/// The limits are lower than by default, so that the attacks reach them with less work.
const FLAGS: &[&str] = &["--bcrypt-cost=4", "--audit-log-reads", "--max-request-bytes=700000", "--memory-bytes=256MiB"];

/// Minimum time of a round of the well-behaved client.
const ROUND_TIME: Duration = Duration::from_millis(100);
/// An attack has reached its full effect when it has moved no bytes for this many rounds.
const QUIET_ROUNDS: usize = 4;
/// Maximum time until all calls of an attack have arrived.
const ARRIVAL_TIME: Duration = Duration::from_secs(90);

/// A process under attack.
struct Target {
    name: &'static str,
    server: Server,
    metrics_port: u16,
}

impl Target {
    fn start(name: &'static str, source: Option<&Server>) -> Target {
        let mut server = Server::new(programs::stentor(), FLAGS).unwrap();
        let metrics_port = free_port();
        server.flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"));
        server.flags.push(format!("--audit-log={}", server.path("audit").display()));
        if let Some(source) = source {
            let password = server.path("password");
            fs::write(&password, "root's").unwrap();
            server.source = Some(source.endpoint());
            server.flags.push("--source-user=root".to_owned());
            server.flags.push(format!("--source-password-file={}", password.display()));
        }
        prepare_with_shell(&mut server, &format!("ulimit -n {FILES}"));
        server.restart().unwrap();
        Target { name, server, metrics_port }
    }

    fn port(&self, port: Port) -> u16 {
        let peer_url = &self.server.peer.as_ref().unwrap().listen_url;
        match port {
            Port::Client => self.server.port,
            Port::Metrics => self.metrics_port,
            Port::Peer => peer_url.rsplit(':').next().unwrap().parse().unwrap(),
        }
    }

    fn has_port(&self, port: Port) -> bool {
        port != Port::Peer || self.server.source.is_none()
    }

    fn proc(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.server.pid().unwrap()).into()
    }

    /// Returns the peak of resident memory in bytes.
    fn memory(&self) -> Result<usize> {
        let status = fs::read_to_string(self.proc("status"))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        let peak = peak.with_context(|| format!("the {} has ended:\n{}", self.name, self.server.log_tail()))?;
        Ok(peak.trim().parse::<usize>()? << 10)
    }

    /// Returns the ports that have never reached their limit of connections.
    fn ports_with_room(&self) -> Vec<String> {
        let log = self.server.log();
        let is_full = |port| log.lines().any(|line| line.contains("connection limit reached") && line.contains(port));
        let ports = [(Port::Client, r#""clients""#), (Port::Metrics, r#""metrics""#), (Port::Peer, r#""members""#)];
        let with_room = ports.into_iter().filter(|(port, name)| self.has_port(*port) && !is_full(*name));
        with_room.map(|(_, port)| format!("{}: the port for {port} has room", self.name)).collect()
    }

    /// Checks the descriptors and the logs, and describes what the process has used.
    fn check(&self) -> Result<String> {
        let descriptors = fs::read_dir(self.proc("fd"))?.count();
        ensure!(descriptors <= DESCRIPTORS, "the {} has {descriptors} descriptors", self.name);
        let mut used = format!("{}: {} MiB, {descriptors} descriptors", self.name, self.memory()? >> 20);
        let logs = [("log", self.server.log_file(), LOG_BYTES), ("audit log", self.server.path("audit"), AUDIT_BYTES)];
        for (log, path, (most, most_in_line)) in logs {
            let text = fs::read_to_string(path)?;
            let line = text.lines().max_by_key(|line| line.len()).unwrap_or_default();
            let size = format!("{log} of {} bytes, up to {} in a line", text.len(), line.len());
            ensure!(text.len() <= most && line.len() <= most_in_line, "the {} has a {size}: {line:.400}", self.name);
            used += &format!(", {size}");
        }
        Ok(used)
    }
}

/// Returns an error as soon as a process has used too much memory, so that the test doesn't exhaust the machine.
async fn watch_memory(targets: &[Target]) -> Result<()> {
    loop {
        for target in targets {
            let peak = target.memory()?;
            ensure!(peak <= MEMORY_BYTES, "the {} has used {} MiB", target.name, peak >> 20);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs the well-behaved clients until all calls have arrived, and have had their effect.
async fn endure(
    (attack, attacked): (Attack, &Target),
    targets: &[Target],
    clients: &mut [Steady],
    attackers: &[Arc<Attacker>],
) -> Result<()> {
    let started = Instant::now();
    let mut moved = 0;
    let mut quiet_rounds = 0;
    let mut rounds_since_arrival = 0;
    let mut round = 0;
    // A server may also let an attack trickle for a long time.
    while rounds_since_arrival < quick_or_full(15, 150) && quiet_rounds.min(rounds_since_arrival) < QUIET_ROUNDS {
        round += 1;
        let rounds = clients.iter_mut().zip(targets).map(async |(client, target)| {
            let who = || format!("the well-behaved client of the {}", target.name);
            // By the third round, the attack holds what it can get, and has lost little of it.
            if round == 3 && target.name == attacked.name {
                client.burst().await.with_context(who)?;
            }
            client.round().await.with_context(who)
        });
        tokio::join!(try_join_all(rounds), tokio::time::sleep(ROUND_TIME)).0?;
        let now: usize = attackers.iter().map(|attacker| attacker.bytes.load(Relaxed)).sum();
        (moved, quiet_rounds) = (now, if now == moved { quiet_rounds + 1 } else { 0 });

        let missing = attackers.iter().filter(|attacker| !attacker.has_arrived());
        let mut missing: Vec<_> =
            missing.map(|attacker| format!("{}: {:?}", attacker.call.entrance, attacker.events.lock())).collect();
        if attack == Attack::Crowd {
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
    (attack, attacked): (Attack, &Target),
    targets: &[Target],
    clients: &mut [Steady],
    root: &Token,
) -> Result<()> {
    let mut calls = attack.calls(&root.0);
    calls.retain(|call| attacked.has_port(call.entrance.port));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    let start = |call: &Call| Attacker::start(call.clone(), attacked.port(call.entrance.port), &mut tasks);
    let attackers: Vec<_> = calls.iter().map(start).collect();
    let result = tokio::select! {
        biased;
        result = watch_memory(targets) => result,
        result = endure((attack, attacked), targets, clients, &attackers) => result,
    };
    let mut bytes = 0;
    let mut events = BTreeMap::new();
    for attacker in &attackers {
        bytes += attacker.bytes.load(Relaxed);
        attacker.events.lock().iter().for_each(|event| *events.entry(*event).or_insert(0) += 1);
    }
    println!(
        "{attack:?}, {}: {} calls moved {} MiB in {:.1?}: {events:?}",
        attacked.name,
        attackers.len(),
        bytes >> 20,
        started.elapsed()
    );
    result?;
    for target in targets {
        println!("  {}", target.check()?);
        ensure!(target.memory()? <= MEMORY_BYTES, "the {} has used too much memory", target.name);
    }
    tasks.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_entrance_lets_a_client_exceed_the_bounds_or_disturb_another() {
    if !allow_connections_or_skip() {
        return;
    }
    let member = Target::start("member", None);
    let connection = channel(&member.server).await;
    requests::fill(connection.clone()).await;
    auth::set_up(connection.clone()).await;
    let (root, alice) = (auth::log_in(connection.clone(), "root").await, auth::log_in(connection, "alice").await);
    let relay = Target::start("relay", Some(&member.server));
    let mut clients = [Steady::connect(&member, &alice).await, Steady::connect(&relay, &alice).await];
    let targets = [member, relay];

    let only = std::env::var("STENTOR_TEST_ATTACK").ok();
    let attacks =
        Attack::ALL.into_iter().filter(|attack| only.as_ref().is_none_or(|only| *only == format!("{attack:?}")));
    let attacks: Vec<_> = attacks.take(quick_or_ci(2, Attack::ALL.len())).collect();
    assert!(!attacks.is_empty(), "the attacks are {:?}", Attack::ALL);
    for attack in attacks {
        for attacked in &targets {
            if let Err(error) = run((attack, attacked), &targets, &mut clients, &root).await {
                panic!("{attack:?}, {}: {error:#}", attacked.name);
            }
        }
    }
}
