//! State shared by all hosts of a run: disks and observations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use stentor_checks::history::History;
use stentor_checks::log::{Log, Published};
use stentor_checks::random::Random;
use stentor_node::{Disks, Node};
use stentor_server::metrics::Metrics;
use tokio::sync::Notify;

use crate::member;
use crate::reached::{ClientCounters, Reached};
use crate::relay::Relay;
use crate::watcher::Record;

/// The client's default interval between pings.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to the shared state. All hosts run on one thread.
#[derive(Clone)]
pub(crate) struct World(Arc<Mutex<State>>);

/// The shared state of a run.
pub(crate) struct State {
    pub(crate) log: Log,
    pub(crate) history: History,
    pub(crate) hosts: Vec<Host>,
    pub(crate) settings: Settings,
    pub(crate) reached: Reached,
    pub(crate) client_counters: ClientCounters,
    /// Pairs of client and member that are disconnected without being notified, with the start time.
    pub(crate) dead_links: Vec<(usize, usize, Duration)>,
    pub(crate) records: Vec<Record>,
    /// Violations by members.
    pub(crate) wrong: Vec<String>,
    /// Set once writing has stopped.
    pub(crate) quiet: bool,
    /// Set when the run is about to end: slow programs speed up, and nothing new starts.
    pub(crate) closing: bool,
    pub(crate) trace: Vec<String>,
}

/// Settings of all members in a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Initial number of members.
    pub(crate) members: usize,
    pub(crate) snapshot_count: u64,
    pub(crate) catch_up_entries: u64,
    /// Distinguishes clusters with the same members.
    pub(crate) token: u64,
    /// Refuse membership changes that endanger the quorum.
    pub(crate) strict: bool,
    /// Run programs that use leases.
    pub(crate) with_leases: bool,
    /// Enable corruption checks between members.
    pub(crate) checks_corruption: bool,
}

/// A host for one member.
pub(crate) struct Host {
    pub(crate) disks: Disks,
    pub(crate) role: Role,
    /// Set if the host has to be restarted.
    pub(crate) needs_restart: bool,
    /// Set if one of its disks is about to fail.
    pub(crate) has_failing_disk: bool,
    /// The running member.
    pub(crate) node: Weak<Node>,
    /// Metrics of the running member. The metrics of its predecessors were already added to [`Reached`].
    pub(crate) metrics: Option<Metrics>,
    /// Notifies the member to stop gracefully.
    pub(crate) end: Arc<Notify>,
}

/// Role of a host when it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// No member.
    Empty,
    /// An initial member of the cluster.
    Initial,
    /// Joins a cluster with these members.
    Joins(String),
    /// Follows the cluster, directly or through other relays.
    Relay(Relay),
}

impl World {
    pub(crate) fn new(hosts: usize, settings: Settings) -> World {
        let host = |number| Host {
            disks: Disks::new(),
            role: if number < settings.members { Role::Initial } else { Role::Empty },
            needs_restart: false,
            has_failing_disk: false,
            node: Weak::new(),
            metrics: None,
            end: Arc::default(),
        };
        World(Arc::new(Mutex::new(State {
            log: Log::new(),
            history: History::default(),
            hosts: (0..hosts).map(host).collect(),
            settings,
            reached: Reached::default(),
            client_counters: ClientCounters::default(),
            dead_links: Vec::new(),
            records: Vec::new(),
            wrong: Vec::new(),
            quiet: false,
            closing: false,
            trace: Vec::new(),
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn trace_event(&self, what: impl std::fmt::Display) {
        self.lock().trace_event(now(), what);
    }
}

impl State {
    /// Returns the running members, without relays.
    pub(crate) fn members(&self) -> impl Iterator<Item = Arc<Node>> {
        self.hosts.iter().filter(|host| !matches!(host.role, Role::Relay(_))).filter_map(|host| host.node.upgrade())
    }

    /// Returns the settings of a host that is a relay.
    pub(crate) fn relay(&self, host: usize) -> Option<&Relay> {
        match &self.hosts.get(host)?.role {
            Role::Relay(relay) => Some(relay),
            _ => None,
        }
    }

    /// Records the changes that a member has applied.
    pub(crate) fn publish(&mut self, changes: Vec<Published>, at: Duration) -> Result<(), String> {
        let mut by_revision: BTreeMap<i64, Vec<Published>> = BTreeMap::new();
        changes.into_iter().for_each(|change| by_revision.entry(change.revision).or_default().push(change));
        by_revision.iter().try_for_each(|(revision, changes)| self.log.publish(*revision, changes, at))
    }

    /// Adds the metrics of the previous member on a host to the totals, and stores the metrics of the next one.
    pub(crate) fn count_metrics(&mut self, host: usize, next: Option<Metrics>) {
        let Some(client_counters) =
            self.hosts.get_mut(host).and_then(|host| std::mem::replace(&mut host.metrics, next))
        else {
            return;
        };
        self.reached.relay_source_watches += client_counters.relay.source_watches.get();
        self.reached.comparisons += client_counters.node.corruption.equal.get();
        self.reached.comparisons_in_part += client_counters.node.corruption.incomplete.get();
        if client_counters.node.corruption.different.get() > 0 {
            self.wrong.push(format!("m{host} reports different members, but they are equal"));
        }
    }

    /// Picks a host, preferring one that should run a member.
    pub(crate) fn some_host(&self, random: &mut Random) -> usize {
        let any = random.below(self.hosts.len() as u64) as usize;
        if random.one_in(20) {
            return any;
        }
        let used = (0..).zip(&self.hosts).filter(|(_, host)| host.role != Role::Empty).map(|(number, _)| number);
        let used: Vec<usize> = used.collect();
        used.get(random.below(used.len() as u64) as usize).copied().unwrap_or(any)
    }

    /// Returns whether the connection has been dead for longer than the client's ping interval.
    pub(crate) fn is_link_dead(&self, client: usize, endpoint: &str, now: Duration) -> bool {
        let dead = |(c, m, since): &(usize, usize, Duration)| {
            *c == client && member::endpoint(*m) == endpoint && *since + PING_INTERVAL <= now
        };
        self.dead_links.iter().any(dead)
    }

    /// Returns the revision of a member's store.
    pub(crate) fn applied_revision(&self, endpoint: &str) -> i64 {
        let host = (0..).zip(&self.hosts).find(|(number, _)| member::endpoint(*number) == endpoint);
        let node = host.and_then(|(_, host)| host.node.upgrade());
        node.map_or(i64::MAX, |node| node.view().revision().get())
    }

    pub(crate) fn trace_event(&mut self, at: Duration, what: impl std::fmt::Display) {
        self.trace.push(format!("{:>6} ms  {what}", at.as_millis()));
    }
}

/// Returns the simulated time since the start of the run.
pub(crate) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}
