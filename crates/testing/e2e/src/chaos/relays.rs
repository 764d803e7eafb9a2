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

use super::load::{self, ChaosLoad, LoadSettings, Shared, in_time};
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

/// Older versions of etcd 3.5 lose the deletes of the compacted revision, so a relay's history begins after it.
const KEEPS_COMPACTED_DELETES: (u16, u16, u16) = (3, 5, 18);

#[derive(Clone, Copy, Debug)]
enum RelayFault {
    KillRelay(usize),
    KillMember,
    /// Disconnects a relay from its source.
    Partition(usize, Mode),
    /// Compacts changes that a disconnected relay has not received.
    CompactPast(usize),
}

const FAULTS: [RelayFault; 9] = [
    RelayFault::KillRelay(ON_DISK),
    RelayFault::Partition(SECOND_LEVEL, Mode::Down),
    RelayFault::KillRelay(WITH_PREFIX),
    RelayFault::KillMember,
    RelayFault::CompactPast(ON_DISK),
    RelayFault::Partition(ON_DISK, Mode::Held),
    RelayFault::CompactPast(WITH_PREFIX),
    RelayFault::KillRelay(SECOND_LEVEL),
    RelayFault::Partition(WITH_PREFIX, Mode::Down),
];

/// A relay with a proxy for each endpoint of its source.
struct ProxiedRelay {
    server: Server,
    links: Vec<Proxy>,
}

struct RelayChaosRun {
    members: Vec<Server>,
    relays: Vec<ProxiedRelay>,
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

    let on_disk = ProxiedRelay::start(stentor, &cluster, &[])?;
    let in_memory = ["--data-dir=", "--auto-compaction-retention=1s"];
    let second_level = ProxiedRelay::start(stentor, &[on_disk.server.endpoint()], &in_memory)?;
    let relays = vec![
        on_disk,
        second_level,
        ProxiedRelay::start(stentor, &cluster, &["--prefix=/a/"])?,
    ];

    let version = Version::of(source)?;
    let random = Random::new(seed);
    let mut run = RelayChaosRun {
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

impl RelayChaosRun {
    async fn check(&mut self, rounds: usize) -> Result<()> {
        let members = self
            .members
            .iter()
            .map(|member| Client::lazy(&member.endpoint()))
            .collect::<Result<Vec<_>>>()?;
        let clients = self
            .relays
            .iter()
            .map(|relay| Client::lazy(&relay.server.endpoint()))
            .collect::<Result<Vec<_>>>()?;

        let mut log = Log::new();
        log.loses_compacted_deletes = self.version.is_etcd_before(KEEPS_COMPACTED_DELETES);
        let mut load = load::start_with(
            &clients,
            &members,
            log,
            LoadSettings::default(),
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

        ending::report_load_effects(&shared, &mut self.report);
        self.report
            .add("restarts without a new list", self.warm_restarts);
        Ok(())
    }

    async fn inject_all(&mut self, load: &mut ChaosLoad, rounds: usize) -> Result<()> {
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
    async fn inject(&mut self, fault: RelayFault, shared: &Shared) -> Result<()> {
        match fault {
            RelayFault::KillRelay(n) => self.kill_relay(n, shared).await,
            RelayFault::KillMember => self.kill_member(shared).await,
            RelayFault::Partition(n, mode) => self.partition(n, mode, shared).await,
            RelayFault::CompactPast(n) => self.compact_past(n, shared).await,
        }
    }

    /// Kills and restarts a relay. A copy on disk must be continued, unless the source was compacted past it.
    async fn kill_relay(&mut self, n: usize, shared: &Shared) -> Result<()> {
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
        Ok(())
    }

    async fn kill_member(&mut self, shared: &Shared) -> Result<()> {
        let member = &mut self.members[self.random.below(MEMBERS as u64) as usize];
        if self.version.is_etcd_before(SURVIVES_KILLS) {
            member.stop().await?;
        } else {
            member.kill();
        }
        writes(shared, REVISIONS_PER_FAULT).await?;

        member.spawn()?;
        self.recover(shared).await?;
        self.report.add("restarted members", 1);
        Ok(())
    }

    async fn partition(&mut self, n: usize, mode: Mode, shared: &Shared) -> Result<()> {
        self.relays[n].set_links(mode);
        writes(shared, REVISIONS_PER_FAULT).await?;

        self.relays[n].set_links(Mode::Open);
        self.recover(shared).await?;
        self.report.add("partitions", 1);
        Ok(())
    }

    /// Compacts changes that a disconnected relay has missed. The relay must then list all keys.
    async fn compact_past(&mut self, n: usize, shared: &Shared) -> Result<()> {
        self.relays[n].set_links(Mode::Down);
        // The relay may still apply changes that it has received, but none beyond this revision.
        let position = shared.members[0].revision().await? + REVISIONS_PER_FAULT;
        until("a compaction", async || {
            try_compact_above(shared, position).await
        })
        .await?;

        self.relays[n].set_links(Mode::Open);
        self.recover(shared).await?;
        ensure!(
            self.relays[n].lists().await? > 0,
            "the relay has missed changes, but has not listed again"
        );

        self.report.add("compactions past a relay", 1);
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

impl ProxiedRelay {
    fn start(stentor: &Path, source: &[String], flags: &[&str]) -> Result<ProxiedRelay> {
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
        Ok(ProxiedRelay { server, links })
    }

    fn set_links(&self, mode: Mode) {
        for link in &self.links {
            link.set(mode);
        }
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

/// Compacts the cluster at a revision above `position`, if one can be compacted. Returns whether that has succeeded.
async fn try_compact_above(shared: &Shared, position: i64) -> bool {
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

    if compacted.is_ok() {
        load::count(&shared.reached.compactions);
    }
    compacted.is_ok()
}

/// Waits until the cluster has some more revisions.
async fn writes(shared: &Shared, revisions: i64) -> Result<()> {
    let wanted = shared.lock().log.revision + revisions;
    until("writes", async || shared.lock().log.revision >= wanted).await
}
