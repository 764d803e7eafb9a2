//! Malicious and faulty clients. Constants limit the intensity of each attack, and dropping its runtime stops it.

mod failed_handshakes;
mod forged_messages;
mod full_disk;
mod grpc_over_http1;
mod half_handshakes;
mod huge_watch_keys;
mod idle_connections;
mod large_answers;
mod lease_grants;
mod raw;
mod sorted_ranges;
mod sorting_transactions;
mod unfinished_messages;
mod unread_answers;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use super::super::disk::Disk;
use super::super::testbed::Member;
use super::MAX_RECOVERY;
use super::relay::Relay;

type Running = Pin<Box<dyn Future<Output = Result<()>>>>;

/// Kind of attack.
pub(super) struct Attack {
    pub(super) name: &'static str,
    /// Maximum interruption of the well-behaved client, until another member is elected.
    pub(super) pause: Duration,
    /// Maximum time from the end of the attack until all members work normally.
    pub(super) recovery: Duration,
    /// True if the attack requires disks that can be filled.
    pub(super) needs_disk: bool,
    /// Runs the attack until it has finished or is dropped. Fails if a server accepts a request that it must refuse.
    pub(super) run: fn(Targets) -> Running,
}

/// Servers to attack.
pub(super) struct Targets {
    pub(super) members: Vec<Target>,
    /// Index of the leader in `members`.
    pub(super) leader: usize,
    /// A relay of the members.
    pub(super) relay: Target,
    /// Number of completed attack operations.
    pub(super) done: Arc<AtomicU64>,
}

/// Addresses of a member or a relay.
#[derive(Clone)]
pub(super) struct Target {
    endpoint: String,
    tls_endpoint: String,
    /// `None` for a relay.
    peer_endpoint: Option<String>,
    disk: Option<Arc<Disk>>,
}

/// Creates an attack that must not interrupt the client.
const fn attack(name: &'static str, run: fn(Targets) -> Running) -> Attack {
    Attack { name, pause: Duration::ZERO, recovery: MAX_RECOVERY, needs_disk: false, run }
}

/// Every attack.
pub(super) const ATTACKS: [Attack; 13] = [
    attack("idle-connections", |targets| Box::pin(idle_connections::run(targets))),
    attack("half-handshakes", |targets| Box::pin(half_handshakes::run(targets))),
    attack("failed-handshakes", |targets| Box::pin(failed_handshakes::run(targets))),
    attack("unfinished-messages", |targets| Box::pin(unfinished_messages::run(targets))),
    attack("sorting-transactions", |targets| Box::pin(sorting_transactions::run(targets))),
    attack("sorted-ranges", |targets| Box::pin(sorted_ranges::run(targets))),
    attack("large-answers", |targets| Box::pin(large_answers::run(targets))),
    attack("unread-answers", |targets| Box::pin(unread_answers::run(targets))),
    attack("lease-grants", |targets| Box::pin(lease_grants::run(targets))),
    attack("huge-watch-keys", |targets| Box::pin(huge_watch_keys::run(targets))),
    attack("forged-messages", |targets| Box::pin(forged_messages::run(targets))),
    attack("grpc-over-http1", |targets| Box::pin(grpc_over_http1::run(targets))),
    Attack {
        name: "full-disk",
        pause: full_disk::PAUSE,
        recovery: full_disk::MAX_RECOVERY,
        needs_disk: true,
        run: |targets| Box::pin(full_disk::run(targets)),
    },
];

impl Target {
    pub(super) fn new(member: &Member) -> Result<Target> {
        Ok(Target {
            endpoint: member.endpoint.clone(),
            tls_endpoint: member.tls_endpoint.clone().context("no port for TLS")?,
            peer_endpoint: Some(member.peer_endpoint.clone()),
            disk: member.disk().ok().cloned(),
        })
    }

    pub(super) fn of_relay(relay: &Relay) -> Result<Target> {
        Ok(Target {
            endpoint: relay.server.endpoint(),
            tls_endpoint: relay.tls_endpoint.clone().context("no port for TLS")?,
            peer_endpoint: None,
            disk: None,
        })
    }

    fn address(&self) -> Result<SocketAddr> {
        address(&self.endpoint)
    }

    fn tls_address(&self) -> Result<SocketAddr> {
        address(&self.tls_endpoint)
    }
}

fn address(endpoint: &str) -> Result<SocketAddr> {
    endpoint.split("//").last().and_then(|address| address.parse().ok()).context("no address")
}

impl Targets {
    /// Runs `tasks` tasks against each member and the relay, until one of them fails or all have ended.
    async fn attack_all<F>(&self, tasks: usize, attack: impl Fn(Target, Done) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.attack(&self.members, tasks, attack).await
    }

    /// Attacks only the leader and the relay, to use as much of their memory as possible.
    async fn attack_leader<F>(&self, tasks: usize, attack: impl Fn(Target, Done) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.attack(&self.members[self.leader..=self.leader], tasks, attack).await
    }

    /// Attacks these members and the relay.
    async fn attack<F>(&self, members: &[Target], tasks: usize, attack: impl Fn(Target, Done) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let mut running = JoinSet::new();
        for target in members.iter().chain([&self.relay]) {
            (0..tasks).for_each(|_| drop(running.spawn(attack(target.clone(), Done(self.done.clone())))));
        }
        while let Some(ended) = running.join_next().await {
            ended??;
        }
        Ok(())
    }
}

/// Counter of completed attack operations.
struct Done(Arc<AtomicU64>);

impl Done {
    fn one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
