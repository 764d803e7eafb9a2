//! Runs the load through relays of a cluster, while relays and members are killed, links fail, and history is
//! compacted. All responses and events are compared with the history that the members publish.
//!
//! One relay keeps its copy on disk, a second one copies it in memory, and a third one has only a prefix.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use stentor_checks::log::Log;
use stentor_checks::random::Random;
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::Server;
use stentor_harness::programs::Version;
use stentor_proto::etcdserverpb::CompactionRequest;

use super::load::{self, Load, Settings, Shared, in_time};
use super::testbed::{MEMBERS, Metrics, is_serving, until};
use super::{MAX_ROUNDS, ending};
use crate::client::Client;
use crate::report::Report;

/// Positions of the relays.
const ON_DISK: usize = 0;
const SECOND_LEVEL: usize = 1;
const WITH_PREFIX: usize = 2;

/// Number of revisions that are written during each fault, when most programs wait for responses, and between faults.
const REVISIONS_PER_FAULT: i64 = 5;
const REVISIONS_BETWEEN_FAULTS: i64 = 100;

/// Older versions of etcd 3.5 can lose acknowledged writes after SIGKILL, so they are stopped with SIGTERM.
const SURVIVES_KILLS: (u16, u16, u16) = (3, 5, 5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillRelay(usize),
    KillMember,
    /// Disconnects a relay from its source.
    Partition(usize, Mode),
    /// Compacts changes that a disconnected relay has not received.
    CompactPast(usize),
}

const FAULTS: [Fault; 9] = [
    Fault::KillRelay(ON_DISK),
    Fault::Partition(SECOND_LEVEL, Mode::Down),
    Fault::KillRelay(WITH_PREFIX),
    Fault::KillMember,
    Fault::CompactPast(ON_DISK),
    Fault::Partition(ON_DISK, Mode::Held),
    Fault::CompactPast(WITH_PREFIX),
    Fault::KillRelay(SECOND_LEVEL),
    Fault::Partition(WITH_PREFIX, Mode::Down),
];

/// A relay with a proxy for each endpoint of its source.
struct Relay {
    server: Server,
    links: Vec<Proxy>,
}

struct Run {
    members: Vec<Server>,
    relays: Vec<Relay>,
    version: Version,
    random: Random,
    report: Report,
    /// Number of restarts after which a relay had to continue its copy, and did.
    warm_restarts: usize,
}

/// Injects every fault at least `rounds` times. `source` is the binary of the source.
///
/// # Errors
/// A guarantee is violated, a server doesn't recover, or a situation was never reached.
pub async fn run(stentor: &Path, source: &Path, rounds: usize, seed: u64) -> Result<Report> {
    let members = Server::start_cluster(source, MEMBERS, &[])?;
    let cluster: Vec<_> = members.iter().map(Server::endpoint).collect();
    let on_disk = Relay::start(stentor, &cluster, &[])?;
    let in_memory = ["--data-dir=", "--auto-compaction-retention=1s"];
    let second_level = Relay::start(stentor, &[on_disk.server.endpoint()], &in_memory)?;
    let relays = vec![
        on_disk,
        second_level,
        Relay::start(stentor, &cluster, &["--prefix=/a/"])?,
    ];
    let version = Version::of(source)?;
    let random = Random::new(seed);
    let mut run = Run {
        members,
        relays,
        version,
        random,
        report: Report::default(),
        warm_restarts: 0,
    };
    run.check(rounds).await.with_context(|| {
        let logs: Vec<_> = run
            .relays
            .iter()
            .map(|relay| relay.server.log_tail())
            .collect();
        format!(
            "relays of {version} with seed {seed}; the logs of the relays end with:\n{}",
            logs.join("\n\n")
        )
    })?;
    Ok(run.report)
}

impl Run {
    async fn check(&mut self, rounds: usize) -> Result<()> {
        let client = |server: &Server| Client::lazy(&server.endpoint());
        let members = self
            .members
            .iter()
            .map(client)
            .collect::<Result<Vec<_>>>()?;
        let clients = self
            .relays
            .iter()
            .map(|relay| client(&relay.server))
            .collect::<Result<Vec<_>>>()?;
        let mut load = load::start_with(
            &clients,
            &members,
            Log::new(),
            Settings::default(),
            self.random.next(),
        );
        self.inject_all(&mut load, rounds).await?;
        let shared = load.finish().await?;
        self.recover(&shared).await?;
        ending::check_observations(&shared, &mut self.report)?;
        for (n, client) in clients.iter().enumerate() {
            ending::check_content(&shared, client, &mut self.report)
                .await
                .with_context(|| format!("relay {n}"))?;
        }
        ending::load_effects(&shared)
            .into_iter()
            .for_each(|(name, count)| self.report.add(name, count as usize));
        self.report
            .add("restarts without a new list", self.warm_restarts);
        Ok(())
    }

    async fn inject_all(&mut self, load: &mut Load, rounds: usize) -> Result<()> {
        for round in 1..=rounds + MAX_ROUNDS {
            for fault in FAULTS {
                writes(&load.shared, REVISIONS_BETWEEN_FAULTS).await?;
                self.inject(fault, &load.shared)
                    .await
                    .with_context(|| format!("{fault:?}"))?;
                load.check().await?;
            }
            let has_all_effects = ending::load_effects(&load.shared)
                .iter()
                .all(|(_, count)| *count > 0);
            if round >= rounds && has_all_effects && self.warm_restarts > 0 {
                return Ok(());
            }
        }
        bail!(
            "never reached everything: {} warm restarts, {:?}",
            self.warm_restarts,
            ending::load_effects(&load.shared)
        )
    }

    /// Injects a fault, ends it, and waits until all servers have recovered.
    async fn inject(&mut self, fault: Fault, shared: &Shared) -> Result<()> {
        match fault {
            Fault::KillRelay(n) => {
                let position = self.relays[n].revision().await?;
                self.relays[n].server.kill();
                writes(shared, REVISIONS_PER_FAULT).await?;
                self.relays[n].server.spawn()?;
                self.recover(shared).await?;
                if n != SECOND_LEVEL && shared.lock().log.compacted() <= position {
                    ensure!(
                        self.relays[n].lists().await? == 0,
                        "the relay had a copy, but has listed all keys"
                    );
                    self.warm_restarts += 1;
                }
                self.report.add("killed relays", 1);
            }
            Fault::KillMember => {
                let member = &mut self.members[self.random.below(MEMBERS as u64) as usize];
                match self.version.is_etcd_before(SURVIVES_KILLS) {
                    true => member.stop().await.map(drop)?,
                    false => member.kill(),
                }
                writes(shared, REVISIONS_PER_FAULT).await?;
                member.spawn()?;
                self.recover(shared).await?;
                self.report.add("restarted members", 1);
            }
            Fault::Partition(n, mode) => {
                self.relays[n].set_links(mode);
                writes(shared, REVISIONS_PER_FAULT).await?;
                self.relays[n].set_links(Mode::Open);
                self.recover(shared).await?;
                self.report.add("partitions", 1);
            }
            Fault::CompactPast(n) => {
                self.relays[n].set_links(Mode::Down);
                // The relay may still apply changes that it has received, but none beyond this revision.
                let position = shared.members[0].revision().await? + REVISIONS_PER_FAULT;
                until("a compaction", async || {
                    let revision = shared.compactable(0);
                    if revision <= position {
                        return false;
                    }
                    shared.lock().log.compactions.insert(revision);
                    let request = CompactionRequest {
                        revision,
                        physical: true,
                    };
                    let compacted = in_time(shared.members[0].kv.clone().compact(request)).await;
                    compacted
                        .inspect(|_| load::count(&shared.reached.compactions))
                        .is_ok()
                })
                .await?;
                self.relays[n].set_links(Mode::Open);
                self.recover(shared).await?;
                ensure!(
                    self.relays[n].lists().await? > 0,
                    "the relay has missed changes, but has not listed again"
                );
                self.report.add("compactions past a relay", 1);
            }
        }
        Ok(())
    }

    /// Waits until the relays have copied everything so far, and all servers serve linearizable reads.
    async fn recover(&self, shared: &Shared) -> Result<()> {
        let newest = shared.lock().log.revision;
        for relay in &self.relays {
            until("a relay to catch up", async || {
                relay.revision().await.is_ok_and(|at| at >= newest)
            })
            .await?;
        }
        for client in shared.members.iter().chain(&shared.clients) {
            until("a linearizable read", async || is_serving(client).await).await?;
        }
        Ok(())
    }
}

impl Relay {
    fn start(stentor: &Path, source: &[String], flags: &[&str]) -> Result<Relay> {
        let links = source
            .iter()
            .map(|endpoint| Proxy::start(endpoint))
            .collect::<Result<Vec<_>>>()?;
        let source = links
            .iter()
            .map(Proxy::endpoint)
            .collect::<Vec<_>>()
            .join(",");
        let flags = [flags, &["--watch-progress-notify-interval=300ms"]].concat();
        let server = Server::start_relay(stentor, &source, &flags)?;
        Ok(Relay { server, links })
    }

    fn set_links(&self, mode: Mode) {
        self.links.iter().for_each(|link| link.set(mode));
    }

    async fn revision(&self) -> Result<i64> {
        self.metric("etcd_debugging_mvcc_current_revision").await
    }

    /// Returns how often the relay has listed all keys since it last opened its store.
    async fn lists(&self) -> Result<i64> {
        self.metric("stentor_relay_lists_total").await
    }

    async fn metric(&self, name: &str) -> Result<i64> {
        let value = Metrics::fetch(&self.server.address()).await?.get(name);
        Ok(value.with_context(|| format!("no metric {name}"))? as i64)
    }
}

/// Waits until the cluster has some more revisions.
async fn writes(shared: &Shared, revisions: i64) -> Result<()> {
    let wanted = shared.lock().log.revision + revisions;
    until("writes", async || shared.lock().log.revision >= wanted).await
}
