//! Settings of a member.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_conventions::memory::MemorySizes;
use stentor_mvcc::history::Retention;
use stentor_transport::Url;

/// Time limit of a write or linearizable read, in addition to two election timeouts, as in etcd.
const REQUEST_TIME: Duration = Duration::from_secs(5);

/// Number of bytes that a message between members may have beyond two requests.
pub(crate) const PEER_OVERHEAD_BYTES: usize = 8 << 20;

/// Settings of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// Name of this member.
    pub name: String,
    /// Client URLs announced to the cluster, unchanged.
    pub advertise_client_urls: Vec<Url>,
    /// Peer URLs of this member in a new cluster.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Initial members of a new cluster, or the members to ask when joining one, by name. Includes this member.
    pub initial_cluster: BTreeMap<String, Vec<Url>>,
    /// Distinguishes clusters with the same names and URLs.
    pub initial_cluster_token: String,
    /// Id of a new cluster instead of a random one.
    pub cluster_id: Option<u64>,
    /// Id of a new member instead of a random one.
    pub member_id: Option<u64>,
    /// Makes this member a cluster of its own, although it was one of several.
    pub force_new_cluster: bool,
    /// Lets a member without data create a cluster although an earlier one has existed, and never yield to that one.
    pub starts_afresh: bool,
    /// The store is a relay's copy, so its revisions and epochs are those of the source.
    pub is_relay: bool,
    /// Highest cluster version that this member supports. Only tests set a different one than that of this
    /// release.
    pub supported_version: u32,
    /// Refuses membership changes that endanger the majority.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners.
    pub max_learners: u32,
    /// Time without a leader before an election. The TTL of a lease is at least one and a half of it, and a lease gets
    /// this much on top of its TTL after a leader change.
    pub election_timeout: Duration,
    /// Lets the first election after a start begin early, once a majority is connected.
    pub initial_election_tick_advance: bool,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// Approximate number of log entries that may have to be applied again after a crash.
    pub snapshot_count: u64,
    /// Log entries kept for members that lag, although they need not be applied again here.
    pub snapshot_catchup_entries: u64,
    /// True if log entries are never deleted.
    pub keeps_log: bool,
    /// The store and the log are in memory and are lost with the process. The log is then kept small, whatever
    /// `snapshot_count` is.
    pub is_in_memory: bool,
    /// Space quota of the store. Writes that need more space are refused.
    pub quota: Quota,
    /// Maximum number of operations in a transaction, per level and list.
    pub max_txn_ops: usize,
    /// Maximum size of a write in bytes.
    pub max_request_bytes: usize,
    /// Longest time that a write waits for watchers or for compaction; zero turns backpressure off.
    pub max_backpressure_wait: Duration,
    /// Divides the number of writes that may be on their way to the applier at a time; at least 1. Only tests set
    /// another value, so that a few writes fill the applier's gate.
    pub applier_gate_divisor: usize,
    /// Sizes of caches and buffers.
    pub memory: MemorySizes,
    /// Maximum size of the tombstones that compaction keeps, in bytes.
    pub kept_tombstone_bytes: usize,
    /// Retention of history.
    pub auto_compaction: AutoCompaction,
    /// Limits for keeping compacted history; `None` to keep none.
    pub history_retention: Option<Retention>,
    /// Stores the user's name with each change that this member proposes.
    pub records_users: bool,
    /// Takes the common name of a client's certificate for its user.
    pub certificates_name_users: bool,
    /// Serves no client while authentication is disabled, and refuses to disable it.
    pub requires_login: bool,
    /// Lets this member serve watches and all ranges while it is a learner.
    pub learner_serves: bool,
    /// Revisions deleted in one step of a compaction; at least 1.
    pub compaction_batch_limit: usize,
    /// Pause between two steps of a compaction.
    pub compaction_sleep_interval: Duration,
    /// Determines when the data of the members is compared.
    pub corruption_checks: CorruptionChecks,
    /// Preserves the remaining time of leases across restarts and leader changes.
    pub lease_checkpoints: bool,
    /// Kind of the tokens that users get when they log in.
    pub tokens: TokenKind,
    /// Cost of bcrypt for new passwords, from 4 to 31. Each step doubles the time of a login.
    pub bcrypt_cost: u32,
    /// Groups of log entries that take longer to apply are logged.
    pub warning_apply_duration: Duration,
    /// Doesn't wait for the disk: a crash of the machine loses acknowledged writes.
    pub unsafe_no_fsync: bool,
}

impl NodeSettings {
    /// Returns the election timeout in heartbeat intervals.
    pub(crate) fn election_ticks(&self) -> usize {
        let ticks = self.election_timeout.as_millis() / self.heartbeat_interval.as_millis().max(1);
        usize::try_from(ticks.max(2)).unwrap_or(usize::MAX)
    }

    /// Returns the size in bytes up to which the log keeps entries that a follower lacks, unless the store is larger. A
    /// small quota suggests a small disk.
    pub(crate) fn catch_up_bytes(&self) -> u64 {
        const MAX_BYTES: u64 = 1 << 30;
        (self.quota.left(0) / 2).min(MAX_BYTES)
    }

    /// Returns the size limit for messages between members: an entry is as large as a request, and a batch may exceed
    /// the request limit by one entry.
    pub fn max_message_bytes(&self) -> usize {
        self.max_request_bytes
            .saturating_mul(2)
            .saturating_add(PEER_OVERHEAD_BYTES)
    }

    /// Returns the maximum time of a write or linearizable read. A silent connection between members is kept this
    /// long too, since closing it loses the writes that were forwarded on it.
    pub fn time_limit(&self) -> Duration {
        REQUEST_TIME + 2 * self.election_timeout
    }

    /// Returns the time that another member gets for one exchange of messages. That is the election timeout, which
    /// reflects the network's latency, but at least 1 s, after which TCP retransmits a lost SYN.
    pub fn response_timeout(&self) -> Duration {
        self.election_timeout.max(Duration::from_secs(1))
    }

    /// Returns the maximum time to connect to a member, with one exchange each for TCP and TLS. It is never below etcd's.
    pub(crate) fn connect_time(&self) -> Duration {
        2 * self.response_timeout()
    }

    /// Returns the maximum time to connect to a member and get a response.
    pub fn first_response_timeout(&self) -> Duration {
        self.connect_time() + self.response_timeout()
    }

    /// Returns the maximum time for a leader to hand over before it stops. With much more, an election would be as fast.
    pub fn hand_over_time(&self) -> Duration {
        self.response_timeout() / 2
    }

    /// Returns the time after which a member reads its damaged files again, if the others can't replace them. The
    /// storage of several members may have failed for a moment.
    pub fn repair_timeout(&self) -> Duration {
        10 * self.election_timeout
    }
}

/// Space quota of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// A number of bytes.
    Bytes(u64),
    /// No limit.
    Unlimited,
}

/// Amount of history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keeps all history.
    Off,
    /// Keeps the history of this period.
    Periodic(Duration),
    /// Keeps this number of revisions.
    Revisions(u64),
}

/// Determines when the data of the members is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Compares the data with the other members before serving clients.
    pub initial: bool,
    /// Interval at which the leader compares all members at the newest revision.
    pub newest: Option<Duration>,
    /// Interval at which members are compared, unless they have been compared since the last compaction.
    pub compacted: Option<Duration>,
}

/// Kind of the tokens that users get when they log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// Random tokens. Each expires when a member has not seen it for this time.
    Simple(Duration),
    /// Signed tokens.
    #[cfg(feature = "jwt")]
    Jwt(JwtSettings),
}

/// Keys and settings for signed tokens.
#[cfg(feature = "jwt")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSettings {
    /// Name of the algorithm, such as `RS256`.
    pub sign_method: String,
    /// The public key as PEM. Tokens are verified with it.
    pub public_key: Option<JwtKey>,
    /// The private key as PEM, or the shared secret for HMAC. Without it, tokens are only verified.
    pub private_key: Option<JwtKey>,
    /// Lifetime of a token.
    pub ttl: Duration,
    /// Name that tokens must have in their claim `aud`. Without it, the claim is ignored.
    pub audience: Option<String>,
}

/// Content of a key file. Hidden in debug output.
#[cfg(feature = "jwt")]
#[derive(Clone, PartialEq, Eq)]
pub struct JwtKey(pub Vec<u8>);

#[cfg(feature = "jwt")]
impl std::fmt::Debug for JwtKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd's defaults.
    impl Default for NodeSettings {
        fn default() -> NodeSettings {
            let url = |text: &str| vec![Url::parse(text).unwrap()];
            let peer_urls = url("http://localhost:2380");
            NodeSettings {
                name: "default".to_owned(),
                advertise_client_urls: url("http://localhost:2379"),
                initial_advertise_peer_urls: peer_urls.clone(),
                initial_cluster: [("default".to_owned(), peer_urls)].into(),
                initial_cluster_token: "etcd-cluster".to_owned(),
                cluster_id: None,
                member_id: None,
                force_new_cluster: false,
                starts_afresh: false,
                is_relay: false,
                supported_version: stentor_state::version::SUPPORTED,
                strict_reconfig_check: true,
                max_learners: 1,
                election_timeout: Duration::from_secs(1),
                initial_election_tick_advance: true,
                heartbeat_interval: Duration::from_millis(100),
                snapshot_count: 10_000,
                snapshot_catchup_entries: 5_000,
                keeps_log: false,
                is_in_memory: false,
                quota: Quota::Bytes(8 << 30),
                max_txn_ops: 128,
                max_request_bytes: 3 << 19,
                max_backpressure_wait: Duration::from_secs(1),
                applier_gate_divisor: 1,
                memory: MemorySizes::of(4 << 30),
                kept_tombstone_bytes: 4 << 20,
                auto_compaction: AutoCompaction::Off,
                history_retention: None,
                records_users: false,
                certificates_name_users: false,
                requires_login: false,
                learner_serves: false,
                compaction_batch_limit: 1_000,
                compaction_sleep_interval: Duration::from_millis(10),
                corruption_checks: CorruptionChecks {
                    initial: false,
                    newest: None,
                    compacted: None,
                },
                lease_checkpoints: true,
                tokens: TokenKind::Simple(Duration::from_secs(300)),
                bcrypt_cost: 10,
                warning_apply_duration: Duration::from_millis(100),
                unsafe_no_fsync: false,
            }
        }
    }
}
