//! Malicious and faulty clients. An [`Attack`] is a list of calls, and an [`Attacker`] sends them to one server.
//!
//! The test in `tests/endpoints` and the [soak test](crate::chaos::soak) each run the attacks of their [`Scope`].
#![allow(
    clippy::unwrap_used,
    reason = "the attacks build their own requests, and a panic fails the test"
)]

mod attacker;
pub(crate) mod cluster;
mod endpoints;
mod every_endpoint;
mod requests;

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use attacker::AttackCall;
use every_endpoint::on_each;

pub use attacker::Attacker;
pub use endpoints::Port;
pub use every_endpoint::CROWD;
pub use requests::{base64, fill};

/// A way to exhaust or mislead a server.
pub struct Attack {
    /// The name by which a run selects it.
    pub name: &'static str,
    /// The servers that it attacks.
    pub scope: Scope,
    calls: fn(&Victim) -> Vec<AttackCall>,
}

/// What an attack is aimed at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every endpoint of one server with authentication, which has the data of [`fill`]. These attacks change keys and
    /// members, so they can't run beside a workload whose history is checked.
    Endpoints,
    /// All members of a cluster, and its relay.
    Cluster,
    /// Only the leader and the relay, to use as much of their memory as possible.
    LeaderAndRelay,
    /// Only the relay.
    Relay,
    /// The members' disks. It makes no calls.
    Disks,
}

/// What the attacker knows about a server.
#[derive(Clone, Default)]
pub struct Victim {
    /// Its ports on 127.0.0.1. Calls to a port that it lacks are left out.
    pub ports: BTreeMap<Port, u16>,
    /// The token of `root`, if authentication is enabled.
    pub token: String,
    /// The identity of another member of its cluster.
    pub peer: Option<cluster::ForgedPeer>,
}

/// Every attack.
pub static ATTACKS: [Attack; 21] = [
    attack("expensive", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::expensive)
    }),
    attack("stalled", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::stalled)
    }),
    attack("unfinished", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::unfinished)
    }),
    attack("announced", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::announced)
    }),
    attack("growing", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::growing)
    }),
    attack("endless", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::endless)
    }),
    attack("long", Scope::Endpoints, |victim| {
        on_each(victim, every_endpoint::long)
    }),
    attack("crowd", Scope::Endpoints, |_| every_endpoint::crowd()),
    attack("idle-connections", Scope::Cluster, |_| {
        vec![cluster::idle_connections()]
    }),
    attack("half-handshakes", Scope::Cluster, |_| {
        vec![cluster::half_handshakes()]
    }),
    attack("failed-handshakes", Scope::Cluster, |_| {
        vec![cluster::failed_handshakes()]
    }),
    attack("grpc-over-http1", Scope::Cluster, |_| {
        vec![cluster::grpc_over_http1()]
    }),
    attack("sorting-transactions", Scope::Cluster, |_| {
        vec![cluster::sorting_transactions()]
    }),
    attack("sorted-ranges", Scope::Cluster, |_| {
        vec![cluster::sorted_ranges()]
    }),
    attack("lease-grants", Scope::Cluster, |_| {
        vec![cluster::lease_grants()]
    }),
    attack("forged-messages", Scope::Cluster, |victim| {
        victim
            .peer
            .iter()
            .flat_map(cluster::forged_messages)
            .collect()
    }),
    attack("unfinished-messages", Scope::LeaderAndRelay, |_| {
        vec![cluster::unfinished_messages()]
    }),
    attack("large-responses", Scope::LeaderAndRelay, |_| {
        vec![cluster::large_responses()]
    }),
    attack("huge-watch-keys", Scope::LeaderAndRelay, |_| {
        vec![cluster::huge_watch_keys()]
    }),
    attack("unread-responses", Scope::Relay, |_| {
        vec![cluster::unread_responses()]
    }),
    attack("full-disk", Scope::Disks, |_| Vec::new()),
];

const fn attack(name: &'static str, scope: Scope, calls: fn(&Victim) -> Vec<AttackCall>) -> Attack {
    Attack { name, scope, calls }
}

/// Returns the port in a URL without a path.
///
/// # Errors
/// The URL doesn't end with a port.
pub fn port_of(url: &str) -> Result<u16> {
    url.rsplit(':')
        .next()
        .and_then(|port| port.parse().ok())
        .with_context(|| format!("no port in {url}"))
}
