//! Metrics of a member, under the names that etcd's dashboards and alerts read.

mod applied;
mod corruption;
mod history;
mod journal;
mod members;
mod requests;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use stentor_metrics::{Durations, Scope};
use stentor_raft::Follower;
use stentor_state::{Alarm, AlarmKind};

use crate::backpressure::Backlog;

pub use corruption::CorruptionMetrics;
use history::HistoryMetrics;
use journal::JournalMetrics;
pub use members::FollowerMetrics;
pub(crate) use members::Outgoing;
pub use requests::{RequestKind, RequestMetrics};

/// Metrics of a member. Clones share them. Access a metric by dereferencing: `metrics.mvcc.put.inc()`.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Handles>);

impl Deref for Metrics {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        &self.0
    }
}

/// The handles by subsystem.
#[derive(Debug)]
pub struct Handles {
    /// Metrics with the prefix `etcd_server_`.
    pub server: ServerMetrics,
    /// Metrics with the prefix `etcd_disk_`.
    pub disk: DiskMetrics,
    /// Metrics with the prefixes `etcd_mvcc_` and `etcd_debugging_mvcc_`.
    pub mvcc: MvccMetrics,
    /// Alarms, and comparisons of the members.
    pub corruption: CorruptionMetrics,
    /// Metrics with the prefix `etcd_debugging_lease_`.
    pub lease: LeaseMetrics,
    /// The metric `stentor_logins`.
    pub logins: LoginMetrics,
    /// Metrics with the prefix `etcd_network_`.
    pub network: NetworkMetrics,
    /// Metrics with the prefix `stentor_follower_`.
    pub followers: FollowerMetrics,
    /// Durations of requests by kind.
    pub requests: RequestMetrics,
    pub(crate) history: HistoryMetrics,
    /// One for each [`Backlog`].
    pub(crate) slowed_seconds: [Counter<f64>; 3],
    pub(crate) journal: JournalMetrics,
    pub(crate) clock_offset_seconds: Gauge<f64, AtomicU64>,
}

impl Metrics {
    /// Registers the metrics, all at zero.
    pub fn new(registry: &mut Registry) -> Metrics {
        Metrics(Arc::new(Handles {
            server: server(registry),
            disk: disk(registry),
            mvcc: mvcc(registry),
            corruption: CorruptionMetrics::new(registry),
            lease: lease(registry),
            logins: logins(registry),
            network: network(registry),
            followers: FollowerMetrics::new(registry),
            requests: RequestMetrics::new(registry),
            history: HistoryMetrics::new(registry),
            slowed_seconds: slowed_seconds(registry),
            journal: JournalMetrics::new(registry),
            clock_offset_seconds: clock_offset(registry),
        }))
    }

    /// Gives a made-up value to each metric that is missing without one, to generate the reference of all metrics.
    #[doc(hidden)]
    pub fn add_examples(&self) {
        self.server.set_id(1);
        self.corruption.set_alarms([Alarm { member_id: 1, kind: AlarmKind::Corrupt }].into_iter());
        self.network.outgoing(2);
        self.network.incoming(2);
        self.network.set_members(1, [(2, true)].into_iter());
        self.network.answered(2, Duration::ZERO);
        self.network.rejected("example");
        self.followers.set(0, &[Follower { id: 2, matched: 0, recent: true, needs_snapshot: false }]);
        self.requests.answered(RequestKind::Put, true, Duration::ZERO);
        self.requests.applied(RequestKind::Put, true, Duration::ZERO);
    }
}

fn slowed_seconds(registry: &mut Registry) -> [Counter<f64>; 3] {
    let family = Family::<_, Counter<f64>>::default();
    let help = "Time for which writes were limited, because watchers, compaction or another member fell behind";
    registry.register("stentor_backpressure_seconds", help, family.clone());
    Backlog::LABELS.map(|reason| family.get_or_create_owned(&[("reason", reason)]))
}

/// Metrics of the member: `etcd_server_`, and some of `stentor_`. Fields are named like the metrics, without prefix and
/// `_total`.
#[derive(Debug, Default)]
#[allow(missing_docs)]
pub struct ServerMetrics {
    pub has_leader: Gauge,
    pub is_leader: Gauge,
    pub is_learner: Gauge,
    pub leader_changes_seen: Counter,
    pub proposals_committed: Gauge,
    pub proposals_applied: Gauge,
    pub proposals_pending: Gauge,
    pub proposals_failed: Counter,
    pub slow_apply: Counter,
    pub slow_read_indexes: Counter,
    pub read_indexes_failed: Counter,
    pub heartbeat_send_failures: Counter,
    pub learner_promote_successes: Counter,
    pub snapshot_apply_in_progress: Gauge,
    pub lease_expired: Counter,
    pub quota_backend_bytes: Gauge,
    /// Specific to Stentor: bytes left below the quota. An alert on this metric fires before writes are refused.
    pub quota_bytes_left: Gauge,
    /// Specific to Stentor: memory held by large answers in flight, when last measured.
    pub answer_bytes_in_flight: Gauge,
    /// Specific to Stentor: 1 if the member couldn't write to its disk, when last measured.
    pub disk_unwritable: Gauge,
    id: Family<[(&'static str, String); 1], Gauge>,
}

impl ServerMetrics {
    /// Publishes the id of this member.
    pub fn set_id(&self, member_id: u64) {
        self.id.get_or_create(&[("server_id", format!("{member_id:x}"))]).set(1);
    }
}

/// Metrics `etcd_disk_`. Durations are in seconds.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct DiskMetrics {
    pub wal_fsync_duration: Durations,
    pub wal_write_duration: Durations,
    pub wal_write_bytes: Gauge,
    pub backend_commit_duration: Histogram,
    pub backend_snapshot_duration: Histogram,
    pub backend_defrag_duration: Histogram,
    pub defrag_inflight: Gauge,
    /// Specific to Stentor: size of the store's files in bytes.
    pub store_file_bytes: Gauge,
    pub snap_fsync_duration: Histogram,
    pub snap_db_fsync_duration: Histogram,
    pub snap_db_save_duration: Histogram,
}

/// Metrics with the prefixes `etcd_mvcc_` and `etcd_debugging_mvcc_`. Names without the prefix and `_total`.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct MvccMetrics {
    pub put: Counter,
    pub delete: Counter,
    pub txn: Counter,
    pub range: Counter,
    pub db_total_size_in_bytes: Gauge,
    pub db_total_size_in_use_in_bytes: Gauge,
    pub db_open_read_transactions: Gauge,
    pub hash_duration: Histogram,
    pub hash_rev_duration: Histogram,
    pub keys: Gauge,
    pub current_revision: Gauge,
    pub compact_revision: Gauge,
    pub db_compaction_keys: Counter,
    pub db_compaction_last: Gauge,
    pub total_put_size_in_bytes: Gauge,
}

/// Metrics with the prefix `etcd_debugging_lease_`. Names without the prefix and `_total`.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct LeaseMetrics {
    pub granted: Counter,
    pub revoked: Counter,
    pub renewed: Counter,
    pub ttl: Histogram,
}

impl Default for LeaseMetrics {
    fn default() -> LeaseMetrics {
        LeaseMetrics {
            granted: Counter::default(),
            revoked: Counter::default(),
            renewed: Counter::default(),
            // The buckets range from one second to three months, as in etcd.
            ttl: Histogram::new(exponential_buckets(1.0, 2.0, 24)),
        }
    }
}

/// Logins with a password.
#[derive(Clone, Debug, Default)]
pub struct LoginMetrics {
    pub(crate) succeeded: Counter,
    pub(crate) failed: Counter,
    pub(crate) throttled: Counter,
}

/// `To` or `From` a member, by its id in hexadecimal.
pub type PeerLabel = [(&'static str, String); 1];

/// `Local` and `Remote`, two members by their ids in hexadecimal.
pub type PeersLabels = [(&'static str, String); 2];

/// Metrics with the prefix `etcd_network_`. Names without the prefix and `_total`.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct NetworkMetrics {
    pub peer_sent_bytes: Family<PeerLabel, Counter>,
    pub peer_received_bytes: Family<PeerLabel, Counter>,
    pub peer_sent_failures: Family<PeerLabel, Counter>,
    pub peer_round_trip_time: Family<PeerLabel, Histogram, fn() -> Histogram>,
    pub known_peers: Family<PeersLabels, Gauge>,
    pub active_peers: Family<PeersLabels, Gauge>,
    /// Specific to Stentor: rejected messages from other members, by what is wrong with them.
    pub rejected_peer_messages: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Default for NetworkMetrics {
    fn default() -> NetworkMetrics {
        NetworkMetrics {
            peer_sent_bytes: Family::default(),
            peer_received_bytes: Family::default(),
            peer_sent_failures: Family::default(),
            known_peers: Family::default(),
            active_peers: Family::default(),
            rejected_peer_messages: Family::default(),
            // The buckets start at 0.1 ms and double, as in etcd.
            peer_round_trip_time: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.0001, 2.0, 16))),
        }
    }
}

fn clock_offset(registry: &mut Registry) -> Gauge<f64, AtomicU64> {
    let offset = Gauge::default();
    let help = "Time by which the system clock is ahead of the cluster time; negative if it is behind";
    Scope::new(registry, "stentor_").add(&offset, "clock_offset_seconds", help);
    offset
}

fn server(registry: &mut Registry) -> ServerMetrics {
    let metrics = ServerMetrics::default();
    let s = &mut Scope::new(registry, "etcd_server_");
    s.add(&metrics.has_leader, "has_leader", "Whether this member knows a leader: 1 or 0");
    s.add(&metrics.is_leader, "is_leader", "Whether this member is the leader: 1 or 0");
    s.add(&metrics.is_learner, "is_learner", "Whether this member is a learner: 1 or 0");
    s.add(&metrics.leader_changes_seen, "leader_changes_seen", "Number of leader changes seen by this member");
    s.add(&metrics.proposals_committed, "proposals_committed_total", "Index of the last committed proposal");
    s.add(&metrics.proposals_applied, "proposals_applied_total", "Index of the last applied proposal");
    s.add(&metrics.proposals_pending, "proposals_pending", "Number of proposals waiting to be committed");
    s.add(&metrics.proposals_failed, "proposals_failed", "Number of failed proposals");
    s.add(
        &metrics.slow_apply,
        "slow_apply",
        "Number of requests that took longer to apply than --warning-apply-duration",
    );
    s.add(&metrics.slow_read_indexes, "slow_read_indexes", "Number of linearizable reads that timed out");
    s.add(
        &metrics.read_indexes_failed,
        "read_indexes_failed",
        "Number of linearizable reads that failed because this member was stopping",
    );
    s.add(
        &metrics.heartbeat_send_failures,
        "heartbeat_send_failures",
        "Number of times that a slow disk delayed the leader's heartbeats",
    );
    s.add(
        &metrics.learner_promote_successes,
        "learner_promote_successes",
        "Number of learners promoted through this member",
    );
    s.add(
        &metrics.snapshot_apply_in_progress,
        "snapshot_apply_in_progress_total",
        "Number of stores that this member is receiving from other members",
    );
    s.add(&metrics.quota_backend_bytes, "quota_backend_bytes", "Space quota in bytes, as set by --quota-backend-bytes");
    s.add(&metrics.id, "id", "ID of this member in hexadecimal, as a label");
    registry.register("etcd_debugging_server_lease_expired", "Number of expired leases", metrics.lease_expired.clone());
    registry.register(
        "stentor_quota_bytes_left",
        "Bytes left until the space quota is reached",
        metrics.quota_bytes_left.clone(),
    );
    registry.register(
        "stentor_answer_bytes_in_flight",
        "Bytes of memory used by large responses in progress, limited by --stentor-max-answer-bytes",
        metrics.answer_bytes_in_flight.clone(),
    );
    registry.register(
        "stentor_disk_unwritable",
        "Whether this member can't write, because its disk is full or has failed, or it lacks file descriptors",
        metrics.disk_unwritable.clone(),
    );
    metrics
}

/// Returns a histogram from 1 ms, doubling, as in etcd.
fn disk_buckets() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 14))
}

/// Returns a histogram from 100 ms, doubling, for slow operations.
fn long_buckets(count: u16) -> Histogram {
    Histogram::new(exponential_buckets(0.1, 2.0, count))
}

fn disk(registry: &mut Registry) -> DiskMetrics {
    let metrics = DiskMetrics {
        wal_fsync_duration: Durations::new(exponential_buckets(0.001, 2.0, 14)),
        wal_write_duration: Durations::new(exponential_buckets(0.001, 2.0, 14)),
        wal_write_bytes: Gauge::default(),
        backend_commit_duration: disk_buckets(),
        backend_snapshot_duration: Histogram::new(exponential_buckets(0.01, 2.0, 17)),
        backend_defrag_duration: long_buckets(13),
        defrag_inflight: Gauge::default(),
        store_file_bytes: Gauge::default(),
        snap_fsync_duration: disk_buckets(),
        snap_db_fsync_duration: disk_buckets(),
        snap_db_save_duration: long_buckets(10),
    };
    let s = &mut Scope::new(registry, "etcd_disk_");
    s.add(
        &metrics.wal_fsync_duration,
        "wal_fsync_duration_seconds",
        "Latency of writing and syncing a batch of entries to the write-ahead log",
    );
    s.add(
        &metrics.wal_write_duration,
        "wal_write_duration_seconds",
        "Latency of a write to the write-ahead log, which may include the sync",
    );
    s.add(&metrics.wal_write_bytes, "wal_write_bytes_total", "Number of bytes written to the write-ahead log");
    s.add(
        &metrics.backend_commit_duration,
        "backend_commit_duration_seconds",
        "Latency of writing a batch of changes to the store",
    );
    s.add(
        &metrics.backend_snapshot_duration,
        "backend_snapshot_duration_seconds",
        "Duration of sending a snapshot to a client",
    );
    s.add(&metrics.backend_defrag_duration, "backend_defrag_duration_seconds", "Duration of a defragmentation");
    s.add(&metrics.defrag_inflight, "defrag_inflight", "Whether a defragmentation is in progress: 1 or 0");
    let s = &mut Scope::new(registry, "etcd_snap_");
    s.add(
        &metrics.snap_fsync_duration,
        "fsync_duration_seconds",
        "Duration of flushing applied entries from memory to the store's files",
    );
    s.add(
        &metrics.snap_db_fsync_duration,
        "db_fsync_duration_seconds",
        "Duration of syncing a store received from another member",
    );
    s.add(
        &metrics.snap_db_save_duration,
        "db_save_total_duration_seconds",
        "Duration of receiving a store from another member",
    );
    registry.register(
        "stentor_store_file_bytes",
        "Size of the store's files in bytes",
        metrics.store_file_bytes.clone(),
    );
    metrics
}

fn mvcc(registry: &mut Registry) -> MvccMetrics {
    let metrics = MvccMetrics {
        put: Counter::default(),
        delete: Counter::default(),
        txn: Counter::default(),
        range: Counter::default(),
        db_total_size_in_bytes: Gauge::default(),
        db_total_size_in_use_in_bytes: Gauge::default(),
        db_open_read_transactions: Gauge::default(),
        hash_duration: Histogram::new(exponential_buckets(0.01, 2.0, 15)),
        hash_rev_duration: Histogram::new(exponential_buckets(0.01, 2.0, 15)),
        keys: Gauge::default(),
        current_revision: Gauge::default(),
        compact_revision: Gauge::default(),
        db_compaction_keys: Counter::default(),
        db_compaction_last: Gauge::default(),
        total_put_size_in_bytes: Gauge::default(),
    };
    let s = &mut Scope::new(registry, "etcd_mvcc_");
    s.add(&metrics.put, "put", "Number of puts applied by this member");
    s.add(&metrics.delete, "delete", "Number of deletes applied by this member");
    s.add(&metrics.txn, "txn", "Number of transactions processed by this member");
    s.add(&metrics.range, "range", "Number of range reads processed by this member");
    s.add(
        &metrics.db_total_size_in_bytes,
        "db_total_size_in_bytes",
        "Number of bytes that count against the space quota",
    );
    s.add(
        &metrics.db_total_size_in_use_in_bytes,
        "db_total_size_in_use_in_bytes",
        "Same as etcd_mvcc_db_total_size_in_bytes, because only space in use counts against the quota",
    );
    s.add(&metrics.db_open_read_transactions, "db_open_read_transactions", "Number of large reads in progress");
    s.add(&metrics.hash_duration, "hash_duration_seconds", "Duration of hashing the whole store");
    s.add(&metrics.hash_rev_duration, "hash_rev_duration_seconds", "Duration of hashing the store at a revision");
    let s = &mut Scope::new(registry, "etcd_debugging_mvcc_");
    s.add(&metrics.keys, "keys_total", "Number of keys");
    s.add(&metrics.current_revision, "current_revision", "Current revision of the store");
    s.add(&metrics.compact_revision, "compact_revision", "Revision of the last compaction");
    s.add(&metrics.db_compaction_keys, "db_compaction_keys", "Number of old versions of keys removed by compaction");
    s.add(
        &metrics.db_compaction_last,
        "db_compaction_last",
        "Time at which the last compaction finished, in Unix seconds",
    );
    s.add(&metrics.total_put_size_in_bytes, "total_put_size_in_bytes", "Total size of the keys and values of all puts");
    metrics
}

fn lease(registry: &mut Registry) -> LeaseMetrics {
    let metrics = LeaseMetrics::default();
    let s = &mut Scope::new(registry, "etcd_debugging_lease_");
    s.add(&metrics.granted, "granted", "Number of granted leases");
    s.add(&metrics.revoked, "revoked", "Number of revoked leases");
    s.add(&metrics.renewed, "renewed", "Number of lease renewals while this member was the leader");
    s.add(&metrics.ttl, "ttl_total", "TTLs of granted leases in seconds");
    metrics
}

fn logins(registry: &mut Registry) -> LoginMetrics {
    let metrics = LoginMetrics::default();
    let s = &mut Scope::new(registry, "stentor_");
    s.add(&metrics.succeeded, "logins", "Number of successful logins with a password");
    s.add(
        &metrics.failed,
        "failed_logins",
        "Number of logins that failed because of an unknown user or a wrong password",
    );
    s.add(
        &metrics.throttled,
        "throttled_logins",
        "Number of logins that were abandoned while they waited for their password to be checked",
    );
    metrics
}

fn network(registry: &mut Registry) -> NetworkMetrics {
    let metrics = NetworkMetrics::default();
    let s = &mut Scope::new(registry, "etcd_network_");
    s.add(&metrics.peer_sent_bytes, "peer_sent_bytes", "Number of bytes sent to each member");
    s.add(&metrics.peer_received_bytes, "peer_received_bytes", "Number of bytes received from each member");
    s.add(&metrics.peer_sent_failures, "peer_sent_failures", "Number of messages to each member that were dropped");
    s.add(&metrics.peer_round_trip_time, "peer_round_trip_time_seconds", "Round-trip time to each member");
    s.add(&metrics.known_peers, "known_peers", "Members that this member knows; always 1");
    s.add(&metrics.active_peers, "active_peers", "Whether this member is connected to each other member: 1 or 0");
    registry.register(
        "stentor_peer_rejected_messages",
        "Number of invalid messages received on the peer port, by reason",
        metrics.rejected_peer_messages.clone(),
    );
    metrics
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Metrics, and the registry that renders them.
    pub(crate) fn metrics() -> (Registry, Metrics) {
        let mut registry = Registry::default();
        let metrics = Metrics::new(&mut registry);
        (registry, metrics)
    }

    /// Returns the metrics as text.
    pub(crate) fn text(registry: &Registry) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
        text
    }
}
