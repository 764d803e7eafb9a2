//! State shared by all hosts of a run: disks and observations.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use stentor_checks::history::{ClientResponse, History};
use stentor_checks::lineages::{Lineages, Origin};
use stentor_checks::log::Log;
use stentor_checks::random::Random;
use stentor_harness::in_process::Disks;
use stentor_node::{Damage, Node};
use stentor_server::ops::metrics::MemberMetrics;
use tokio::sync::Notify;

use crate::agents::ResumingAgent;
use crate::database::SharedDatabase;
use crate::member;
use crate::reached::{ClientCounters, Reached};
use crate::relay::SimulatedRelay;
use crate::watcher::WatchRecord;

/// The client's default interval between pings.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to the shared state. All hosts run on one thread.
#[derive(Clone)]
pub(crate) struct SimulatedWorld(Arc<Mutex<WorldState>>);

/// The number of revisions that a store skips if its clock is wrong, and that each millisecond stands for otherwise. See
/// docs/design/rollbacks.md.
const BLIND_SKIP: i64 = 1_000_000_000;
const REVISIONS_PER_MS: i64 = 100;

/// The shared state of a run.
pub(crate) struct WorldState {
    pub(crate) lineages: Lineages,
    /// First revision of the lineage that the operator wants. Later ones are stray: they run next to it.
    pub(crate) in_use: i64,
    /// The lineage that may begin next, and whether it is stray at first.
    pub(crate) next_lineage: Option<(Origin, bool)>,
    /// Times of revisions, in milliseconds since the Unix epoch.
    pub(crate) times: BTreeMap<i64, u64>,
    /// Milliseconds that all wall clocks have skipped.
    skipped_ms: i64,
    /// True in runs with [rollbacks](crate::rollbacks), which keep no log of revisions.
    pub(crate) reuses_revisions: bool,
    /// Set during an incident. The operator leaves the membership alone.
    pub(crate) has_incident: bool,
    /// Set while a change of the membership may be under way. No incident begins.
    pub(crate) is_reconfiguring: bool,
    /// Set during a phase for [liveness](crate::liveness). The operator rests.
    pub(crate) checks_liveness: bool,
    /// A host that has begun to receive a store in the last step.
    pub(crate) new_receiver: Option<usize>,
    /// Set once the cluster was reduced to one member, so that the operator must add others.
    pub(crate) regrows: bool,
    /// `--initial-cluster` for the membership that the operator has seen last, if that is not the initial one.
    pub(crate) changed_cluster: Option<String>,
    /// Hosts that no fault may stop or start.
    pub(crate) spared: Range<usize>,
    /// The database, in runs on a journal.
    pub(crate) database: Option<SharedDatabase>,
    pub(crate) history: History,
    pub(crate) hosts: Vec<SimulatedHost>,
    pub(crate) settings: RunSettings,
    pub(crate) reached: Reached,
    pub(crate) client_counters: ClientCounters,
    /// Pairs of client and member that are disconnected without being notified, with the start time.
    pub(crate) dead_links: Vec<(usize, usize, Duration)>,
    pub(crate) records: Vec<WatchRecord>,
    pub(crate) agents: Vec<ResumingAgent>,
    /// Violations by members.
    pub(crate) wrong: Vec<String>,
    /// Set once writing has stopped.
    pub(crate) quiet: bool,
    /// Set when the run is about to end: slow programs speed up, and nothing new starts.
    pub(crate) closing: bool,
    pub(crate) trace: Vec<String>,
}

/// Settings of all members in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunSettings {
    /// Initial number of members.
    pub(crate) members: usize,
    pub(crate) snapshot_count: u64,
    pub(crate) catch_up_entries: u64,
    /// Makes members merge their compacted deletes, and reclaim space so slowly that crashes interrupt it.
    pub(crate) has_tight_compaction: bool,
    /// Gives members small gates, which a flood fills in each phase for [liveness](crate::liveness).
    pub(crate) has_floods: bool,
    /// Size of the archive of compacted history, if members keep one.
    pub(crate) archive_bytes: Option<u64>,
    /// Distinguishes clusters with the same members.
    pub(crate) token: u64,
    /// Refuse membership changes that endanger the quorum.
    pub(crate) strict: bool,
    /// Use `--initial-cluster-state auto` once the cluster exists.
    pub(crate) uses_auto: bool,
    /// Maximum error of a wall clock, in milliseconds.
    pub(crate) max_clock_error_ms: u64,
    /// Enable corruption checks between members.
    pub(crate) checks_corruption: bool,
    /// Election timeout in runs on a journal. It also limits how often snapshots are written.
    pub(crate) election_timeout_ms: u64,
}

impl RunSettings {
    pub(crate) fn token_text(&self) -> String {
        format!("t{}", self.token)
    }
}

/// A host for one member.
#[derive(Default)]
pub(crate) struct SimulatedHost {
    pub(crate) disks: Disks,
    pub(crate) role: HostRole,
    /// Set if the host has to be restarted.
    pub(crate) needs_restart: bool,
    /// Set if one of its disks is about to fail.
    pub(crate) has_failing_disk: bool,
    /// Set from damage to its disks until it has healed. Otherwise it must not report any.
    pub(crate) is_harmed: bool,
    /// Damage that its member has found while running, until it is repaired. The process notes this in a file.
    pub(crate) damage: Option<Damage>,
    /// Set if its member has started without a store, and hasn't been harmed since.
    pub(crate) has_started_empty: bool,
    /// Set from a power failure until its member has started again.
    pub(crate) has_lost_power: bool,
    /// Set while its member serves clients.
    pub(crate) is_serving: bool,
    /// Set once its member has served clients.
    pub(crate) has_served: bool,
    /// Starts with `--force-new-cluster`, until that has succeeded.
    pub(crate) forces_new_cluster: bool,
    /// Number of starts.
    pub(crate) starts: u64,
    /// Offset of its wall clock in milliseconds.
    pub(crate) clock_ms: Arc<AtomicI64>,
    /// The running member.
    pub(crate) node: Weak<Node>,
    /// The running member instead, if it has created a second cluster: see [`crate::rivals`].
    pub(crate) rival: Weak<Node>,
    /// Metrics of the running member. The metrics of its predecessors were already added to [`Reached`].
    pub(crate) metrics: Option<MemberMetrics>,
    /// Reports the bytes that count against the running member's memory budget for clients.
    pub(crate) client_bytes: Option<Box<dyn Fn() -> usize + Send>>,
    /// Notifies the member to stop gracefully.
    pub(crate) end: Arc<Notify>,
}

impl SimulatedHost {
    /// Gives a host that is not running another purpose.
    pub(crate) fn replace(&mut self, role: HostRole, disks: Disks) {
        self.role = role;
        self.disks = disks;
        self.damage = None;
        self.has_served = false;
        self.is_harmed = false;
        self.forces_new_cluster = false;
    }

    /// Returns whether this host has lost its data, and has flags that name no other member.
    pub(crate) fn may_create_rival(&self, settings: RunSettings) -> bool {
        self.is_harmed && self.role == HostRole::Initial && settings.members == 1
    }

    pub(crate) fn has_served_as_member(&self) -> bool {
        self.has_served && !matches!(self.role, HostRole::Relay(_))
    }
}

/// Role of a host when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum HostRole {
    /// No member.
    #[default]
    Empty,
    /// An initial member of the cluster.
    Initial,
    /// Joins a cluster with these members.
    Joins(String),
    /// Follows the cluster, directly or through other relays.
    Relay(SimulatedRelay),
}

impl SimulatedWorld {
    pub(crate) fn new(hosts: usize, settings: RunSettings) -> SimulatedWorld {
        let hosts = (0..hosts).map(|number| SimulatedHost {
            role: if number < settings.members {
                HostRole::Initial
            } else {
                HostRole::Empty
            },
            ..SimulatedHost::default()
        });

        SimulatedWorld(Arc::new(Mutex::new(WorldState {
            lineages: Lineages::default(),
            in_use: 1,
            next_lineage: None,
            times: BTreeMap::new(),
            skipped_ms: 0,
            reuses_revisions: false,
            has_incident: false,
            is_reconfiguring: false,
            checks_liveness: false,
            new_receiver: None,
            regrows: false,
            changed_cluster: None,
            spared: 0..0,
            database: None,
            history: History::default(),
            hosts: hosts.collect(),
            settings,
            reached: Reached::default(),
            client_counters: ClientCounters::default(),
            dead_links: Vec::new(),
            records: Vec::new(),
            agents: Vec::new(),
            wrong: Vec::new(),
            quiet: false,
            closing: false,
            trace: Vec::new(),
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn trace_event(&self, what: impl std::fmt::Display) {
        self.lock().trace_event(now(), what);
    }
}

impl WorldState {
    /// Returns the log of the lineage in use.
    pub(crate) fn log(&self) -> &Log {
        self.lineages.of(self.in_use)
    }

    /// Returns the running members of the cluster.
    pub(crate) fn members(&self) -> impl Iterator<Item = Arc<Node>> {
        self.hosts
            .iter()
            .filter(|host| !matches!(host.role, HostRole::Relay(_)))
            .filter_map(|host| host.node.upgrade())
    }

    /// Returns a host whose member believes that it leads.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |node: Arc<Node>| node.leadership.leader() == Some(node.identity().member_id);
        self.hosts
            .iter()
            .position(|host| host.node.upgrade().is_some_and(leads))
    }

    /// Returns the hosts of the voters, if all of them serve clients and know the same members, which have all started.
    pub(crate) fn settled_voters(&self) -> Option<Vec<usize>> {
        let newest = self
            .members()
            .map(|node| node.view())
            .max_by_key(|view| view.applied().index)?;
        let host_of = |id| {
            let is_settled = |node: Arc<Node>| {
                node.identity().member_id == id && node.view().members() == newest.members()
            };
            self.hosts
                .iter()
                .position(|host| host.is_serving && host.node.upgrade().is_some_and(is_settled))
        };
        let is_settled = !self.is_reconfiguring
            && newest
                .members()
                .iter()
                .all(|member| !member.client_urls.is_empty());
        let voters = newest.members().iter().filter(|member| !member.is_learner);
        is_settled
            .then(|| voters.map(|member| host_of(member.id)).collect())
            .flatten()
    }

    /// Gives a member that has joined the peer URLs that it has now, as docs/guides/members.md asks after a move. They
    /// matter only once it has lost its data: it then finds itself in the cluster by them.
    pub(crate) fn correct_peer_urls(&mut self, host: usize) {
        let HostRole::Joins(cluster) = &self.hosts[host].role else {
            return;
        };
        let views = self.members().map(|node| node.view());
        let Some(newest) = views.max_by_key(|view| view.applied().index) else {
            return;
        };
        let urls = crate::member::peer_urls(host);
        let mut members = newest.members().iter();
        let Some(record) =
            members.find(|record| urls.iter().any(|url| record.peer_urls.contains(url)))
        else {
            return;
        };

        let own_prefix = format!("{}=", crate::member::name(host));
        let own = crate::member::in_cluster(host, &record.peer_urls);
        let others = cluster
            .split(',')
            .filter(|entry| !entry.starts_with(&own_prefix));
        let entries: Vec<&str> = others.chain([own.as_str()]).collect();
        self.hosts[host].role = HostRole::Joins(entries.join(","));
    }

    /// Returns whether a harmed host runs a member of another cluster than an intact one that serves.
    pub(crate) fn is_in_another_cluster(&self, host: usize) -> bool {
        let cluster =
            |host: &SimulatedHost| host.node.upgrade().map(|node| node.identity().cluster_id);
        let mut intact = self
            .hosts
            .iter()
            .filter(|host| host.is_serving && !host.is_harmed)
            .filter_map(cluster);
        let own = self
            .hosts
            .get(host)
            .filter(|host| host.is_harmed)
            .and_then(cluster);
        own.is_some_and(|own| intact.any(|other| other != own))
    }

    /// Returns whether the flags of a host still lead to another member. If not, a real member finds the others in its
    /// file `identity`, which disks in memory lack.
    pub(crate) fn flags_name_a_member(&self, host: usize) -> bool {
        let Some(current) = &self.changed_cluster else {
            return true;
        };
        let flags = match self.hosts.get(host).map(|host| &host.role) {
            Some(HostRole::Joins(cluster)) => cluster.clone(),
            _ => crate::member::initial_cluster(self.settings.members),
        };
        let own = format!("{}=", crate::member::name(host));
        flags.split(',').any(|entry| {
            !entry.starts_with(&own) && current.split(',').any(|member| member == entry)
        })
    }

    /// Gives a host the flags for the current membership, as the operator does when it replaces a disk.
    pub(crate) fn update_flags(&mut self, host: usize) {
        if let (Some(cluster), Some(host)) = (&self.changed_cluster, self.hosts.get_mut(host)) {
            host.role = HostRole::Joins(cluster.clone());
        }
    }

    /// Allows a lineage to begin. Its revisions come from a clock, so more time must have passed since the previous
    /// one than the clocks can be wrong by, and than skips with a wrong clock have run ahead.
    pub(crate) fn expect_lineage(&mut self, origin: Origin, is_stray: bool) {
        self.next_lineage = Some((origin, is_stray));
        let skips = self.lineages.logs().iter().flat_map(|log| &log.skips);
        let blind_skips = skips.filter(|skip| skip.end - skip.start == BLIND_SKIP);
        let ahead_ms = blind_skips.count() as i64 * BLIND_SKIP / REVISIONS_PER_MS;
        let skip = 2 * self.settings.max_clock_error_ms as i64 + ahead_ms;
        self.skipped_ms += skip;
        for host in &self.hosts {
            host.clock_ms.fetch_add(skip, Ordering::Relaxed);
        }
    }

    /// Sets a wall clock to the right time or a wrong one. Returns its error in milliseconds.
    pub(crate) fn set_clock(&mut self, host: usize, random: &mut Random) -> i64 {
        // After a skip, a lineage begins high enough only if the clocks are right. That is a known exception.
        let has_skipped = self.lineages.logs().iter().any(|log| !log.skips.is_empty());
        let most = match self.next_lineage {
            Some(_) if has_skipped => 0,
            _ => self.settings.max_clock_error_ms,
        };
        let error = if random.one_in(2) {
            0
        } else {
            random.below(2 * most) as i64 - most as i64
        };
        self.reached.wrong_clocks += u64::from(error != 0);
        if let Some(host) = self.hosts.get(host) {
            host.clock_ms
                .store(self.skipped_ms + error, Ordering::Relaxed);
        }
        error
    }

    /// Records a violation.
    pub(crate) fn report(&mut self, wrong: String) {
        self.trace_event(now(), format_args!("WRONG: {wrong:.200}"));
        self.wrong.push(wrong);
    }

    /// Records that a member considers its data damaged, which is a violation if it is not.
    pub(crate) fn check_damage(&mut self, host: usize, what: impl std::fmt::Display) {
        if self.hosts[host].is_harmed {
            self.trace_event(now(), format_args!("m{host} {what}"));
        } else {
            self.report(format!("m{host} is intact, but {what}"));
        }
    }

    /// Records that a member has ended because of a loss or a foreign local store, which is a violation if there was
    /// none.
    pub(crate) fn check_loss(&mut self, host: usize, what: impl std::fmt::Display) {
        if self.database.as_ref().is_some_and(|database| {
            database.lost_label.is_some() || database.copied_label.is_some()
        }) {
            self.trace_event(now(), format_args!("m{host} ends: {what:.80}"));
        } else {
            self.report(format!(
                "the database has all confirmed rows, but m{host} ends: {what}"
            ));
        }
    }

    /// Returns whether a revision belongs to a lineage that runs next to the one in use, or has skipped above one.
    fn is_stray(&self, revision: i64) -> bool {
        let newest = self.lineages.newest().base;
        let is_above_stray = self.has_incident && self.in_use < newest && newest <= revision;
        self.lineages.of(revision).base > self.in_use || is_above_stray
    }

    /// Records that a client has learned of a revision.
    pub(crate) fn record_revision(&mut self, revision: i64) {
        if !self.is_stray(revision) {
            self.history.record_revision(revision);
        }
    }

    /// Records the response to a request.
    pub(crate) fn record_response(&mut self, at: usize, revision: i64, response: ClientResponse) {
        if self.is_stray(revision) {
            self.reached.stray_responses += 1;
            self.history.record_stray_response(at, revision, response);
        } else {
            self.history.record_response(at, revision, response);
        }
    }

    /// Returns the settings of a host that is a relay.
    pub(crate) fn relay(&self, host: usize) -> Option<&SimulatedRelay> {
        match &self.hosts.get(host)?.role {
            HostRole::Relay(relay) => Some(relay),
            _ => None,
        }
    }

    /// Adds the metrics of the previous member on a host to the totals, and stores the metrics of the next one.
    pub(crate) fn count_metrics(&mut self, host: usize, next: Option<MemberMetrics>) {
        let has_ended = next.is_some();
        let Some(client_counters) = self
            .hosts
            .get_mut(host)
            .and_then(|host| std::mem::replace(&mut host.metrics, next))
        else {
            return;
        };

        // Unlike a budget, this metric has every byte, also those of the streams between members.
        let bytes = client_counters.transport.buffer_bytes();
        if has_ended && bytes != 0 {
            self.report(format!("m{host} has ended, but still counts {bytes} bytes"));
        }

        self.reached.changes_looked_up += client_counters.watch.looked_up.get();
        self.reached.survived_quiet += client_counters.watch.survived_quiet.get();
        self.reached.survived_kept += client_counters.watch.survived_kept.get();
        self.reached.survived_archive += client_counters.watch.survived_archive.get();
        self.reached.changes_scanned += client_counters.watch.scanned.get();
        self.reached.relay_source_watches += client_counters.relay.source_watches.get();
        self.reached.comparisons += client_counters.node.corruption.equal.get();
        self.reached.comparisons_in_part += client_counters.node.corruption.incomplete.get();
        if client_counters.node.corruption.different.get() > 0 && !self.reuses_revisions {
            self.wrong.push(format!(
                "m{host} reports different members, but they are equal"
            ));
        }
    }

    /// Picks a host, preferring one that should run a member.
    pub(crate) fn some_host(&self, random: &mut Random) -> usize {
        let any = random.below(self.hosts.len() as u64) as usize;
        if random.one_in(20) {
            return any;
        }
        let used = (0..)
            .zip(&self.hosts)
            .filter(|(_, host)| host.role != HostRole::Empty)
            .map(|(number, _)| number);
        let used: Vec<usize> = used.collect();
        used.get(random.below(used.len() as u64) as usize)
            .copied()
            .unwrap_or(any)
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
        let host = (0..)
            .zip(&self.hosts)
            .find(|(number, _)| member::endpoint(*number) == endpoint);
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
