//! Table of all flags: flags of etcd 3.7, flags of older versions that are still in use, and Stentor's own flags.

use Kind::{Bool, Duration, Float, Int, Limit, Millis, Seconds, Size, Text, Uint, Urls};

use super::log_rotation;

/// Type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Bool,
    Int,
    Uint,
    Float,
    Duration,
    /// A duration, or a number of milliseconds.
    Millis,
    /// A duration, or a number of seconds.
    Seconds,
    /// A number of bytes, with an optional unit.
    Size,
    /// A size, or a negative number for no limit.
    Limit,
    /// Comma-separated URLs.
    Urls,
    Text,
}

/// Effect of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Implemented, as described by its help text.
    Acts,
    /// Accepted without effect, and reported in a warning.
    Ignored,
    /// Not implemented, and unsafe to ignore: any value other than empty, false or the default is an error.
    Unsafe,
}

/// A heading of the help text, and its flags.
type Section = (&'static str, &'static [Flag]);

/// Row of the flag table.
#[derive(Debug, PartialEq)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) effect: Effect,
    pub(crate) default: &'static str,
    pub(crate) help: &'static str,
}

impl Flag {
    /// Returns whether the flag is specific to Stentor, so that it has no `ETCD_` variable: scripts around etcd may
    /// use names such as `ETCD_PREFIX` for their own purposes.
    pub(crate) fn is_own(&self) -> bool {
        OWN.iter().any(|(_, flags)| flags.contains(self))
    }
}

/// Prefix that some flags have in older versions of etcd.
const EXPERIMENTAL_PREFIX: &str = "experimental-";

/// Flags that have [`EXPERIMENTAL_PREFIX`] in etcd 3.4 to 3.6, and that have no prefix or are a feature gate in etcd
/// 3.7.
pub(super) const ONCE_EXPERIMENTAL: &[&str] = &[
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-enabled",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "initial-corrupt-check",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

pub(super) fn sections() -> impl Iterator<Item = &'static Section> {
    OF_ETCD.iter().chain(OWN)
}

pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    sections().flat_map(|(_, flags)| *flags)
}

/// Returns the flag with this name, which may be a name from an older version.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    let today = match name.strip_prefix(EXPERIMENTAL_PREFIX) {
        Some(rest) if ONCE_EXPERIMENTAL.contains(&rest) => rest,
        _ => name,
    };
    all().find(|flag| flag.name == today)
}

/// Returns the default value of a flag.
pub(super) fn default(name: &str) -> &'static str {
    find(name).map_or("", |flag| flag.default)
}

/// Returns whether an unknown name differs from one of Stentor's own flags only by a typing error, or has the
/// prefix that they once had.
pub(super) fn is_misspelled_own(name: &str) -> bool {
    name.starts_with("stentor-")
        || all().any(|flag| {
            flag.is_own() && strsim::normalized_damerau_levenshtein(name, flag.name) > 0.8
        })
}

/// Returns the end of a message about an unknown name: a suggestion, if a flag has a similar name.
///
/// `spell` formats the name of a flag like the unknown name.
pub(crate) fn did_you_mean(name: &str, spell: impl Fn(&str) -> String) -> String {
    /// Minimum similarity of names for a suggestion, from 0 to 1. A single extra, missing or swapped letter is above
    /// it, different words are below.
    const SIMILAR: f64 = 0.85;
    let similarities = all().map(|flag| (strsim::jaro(name, flag.name), flag.name));
    match similarities.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, meant)) if similarity > SIMILAR => {
            format!("; did you mean {}?", spell(meant))
        }
        _ => String::new(),
    }
}

const fn flag(kind: Kind, name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag {
        name,
        kind,
        effect: Effect::Acts,
        default,
        help,
    }
}

const fn ignored(
    kind: Kind,
    name: &'static str,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        effect: Effect::Ignored,
        default,
        help,
    }
}

const fn unsupported(
    kind: Kind,
    name: &'static str,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        effect: Effect::Unsafe,
        default,
        help,
    }
}

#[rustfmt::skip]
const OF_ETCD: &[Section] = &[
    ("Member", &[
        flag(Text, "name", "default", "Name of this member, unique within the cluster"),
        flag(Text, "data-dir", "", "Data directory; <name>.etcd by default"),
        flag(Text, "wal-dir", "", "Directory of the write-ahead log; within the data directory by default"),
        flag(Uint, "snapshot-count", "10000", "Log entries after which the store is flushed, to shorten the replay after a crash; more under load, and fewer after 4 s. With --journal: usual minimum between snapshots"),
        flag(Uint, "snapshot-catchup-entries", "5000", "Log entries to keep after truncation, for members that lag behind; fewer if they are very large"),
        flag(Millis, "heartbeat-interval", "100", "Interval between heartbeats of the leader; in milliseconds without a unit"),
        flag(Millis, "election-timeout", "1000", "Time without a leader before an election starts; in milliseconds without a unit"),
        ignored(Bool, "initial-election-tick-advance", "true", "Start the first election after a restart sooner"),
        flag(Urls, "listen-peer-urls", "http://localhost:2380", "Comma-separated URLs to listen on for other members"),
        flag(Urls, "listen-client-urls", "http://localhost:2379", "Comma-separated URLs to listen on for clients (gRPC and HTTP)"),
        flag(Urls, "listen-client-http-urls", "", "Comma-separated URLs to listen on for HTTP only; --listen-client-urls then serves only gRPC"),
        ignored(Uint, "max-snapshots", "5", "Maximum number of snapshot files to keep"),
        ignored(Uint, "max-wals", "5", "Maximum number of write-ahead log files to keep"),
        ignored(Bool, "memory-mlock", "false", "Lock the memory of the process, so that it isn't swapped out"),
        flag(Limit, "quota-backend-bytes", "0", "Maximum size of keys, values, history and leases, such as 32GiB; 0 for 8 GiB, negative for no limit"),
        ignored(Text, "backend-bbolt-freelist-type", "map", "Freelist type of etcd's storage engine"),
        ignored(Duration, "backend-batch-interval", "0", "Maximum time between commits of etcd's storage engine"),
        ignored(Int, "backend-batch-limit", "0", "Maximum operations per commit of etcd's storage engine"),
        flag(Uint, "max-txn-ops", "128", "Maximum number of comparisons, and of operations per branch, in a transaction"),
        flag(Size, "max-request-bytes", "1572864", "Maximum size of a write request in bytes"),
        flag(Uint, "max-concurrent-streams", "4294967295", "Maximum number of concurrent gRPC streams per client connection"),
        flag(Duration, "grpc-keepalive-min-time", "5s", "Minimum interval between pings of a client, or 2h without an open call; clients that keep pinging more often while they receive nothing are disconnected. 0 to disable"),
        flag(Duration, "grpc-keepalive-interval", "2h", "Idle time after which the server pings a client; 0 to disable"),
        flag(Duration, "grpc-keepalive-timeout", "20s", "Time to wait for the response to a ping before closing the connection; 0 to disable pings"),
        ignored(Bool, "socket-reuse-port", "false", "Set SO_REUSEPORT, so that several processes can listen on the same port"),
        ignored(Bool, "socket-reuse-address", "false", "Set SO_REUSEADDR, to listen on an address in TIME_WAIT; always enabled"),
        flag(Bool, "enable-grpc-gateway", "true", "Serve the HTTP/JSON API, including watches for browsers"),
        ignored(Duration, "raft-read-timeout", "5s", "Read timeout of connections between members"),
        ignored(Duration, "raft-write-timeout", "5s", "Write timeout of connections between members"),
        flag(Text, "feature-gates", "", "Comma-separated feature gates of etcd, as NAME=true or NAME=false"),
        flag(Text, "config-file", "", "YAML configuration file. Other flags and ETCD_ variables are then ignored; STENTOR_ variables override it"),
    ]),
    ("Clustering", &[
        flag(Urls, "initial-advertise-peer-urls", "http://localhost:2380", "Peer URLs of this member to advertise to the other members"),
        flag(Text, "initial-cluster", "", "Comma-separated initial members, as NAME=URL; only this member by default"),
        flag(Text, "initial-cluster-state", "new", "'new' to create a cluster, 'existing' to join one, 'auto' to create it only if all members are new; ignored if the member already has data"),
        flag(Text, "initial-cluster-token", "etcd-cluster", "Token that distinguishes clusters created with the same names and URLs"),
        flag(Urls, "advertise-client-urls", "http://localhost:2379", "Client URLs of this member to advertise to clients and other members"),
        unsupported(Text, "discovery", "", "URL of the v2 discovery service"),
        unsupported(Text, "discovery-token", "", "Cluster token for the v3 discovery service"),
        unsupported(Text, "discovery-endpoints", "", "Endpoints of the v3 discovery service"),
        ignored(Duration, "discovery-dial-timeout", "2s", "Timeout for connecting to the discovery service"),
        ignored(Duration, "discovery-request-timeout", "5s", "Timeout for requests to the discovery service"),
        ignored(Duration, "discovery-keepalive-time", "2s", "Interval between pings to the discovery service"),
        ignored(Duration, "discovery-keepalive-timeout", "6s", "Timeout for the response to such a ping"),
        ignored(Bool, "discovery-insecure-transport", "true", "Connect to the discovery service without TLS"),
        ignored(Bool, "discovery-insecure-skip-tls-verify", "false", "Don't verify the certificate of the discovery service"),
        ignored(Text, "discovery-cert", "", "Client certificate for the discovery service"),
        ignored(Text, "discovery-key", "", "Private key of --discovery-cert"),
        ignored(Text, "discovery-cacert", "", "CA certificates to verify the discovery service"),
        ignored(Text, "discovery-user", "", "User for the discovery service"),
        ignored(Text, "discovery-password", "", "Password for the discovery service"),
        ignored(Text, "discovery-fallback", "exit", "What to do if v2 discovery fails: exit or proxy"),
        ignored(Text, "discovery-proxy", "", "HTTP proxy for v2 discovery"),
        unsupported(Text, "discovery-srv", "", "Domain whose DNS SRV records list the initial members"),
        ignored(Text, "discovery-srv-name", "", "Suffix of the SRV service name"),
        flag(Bool, "strict-reconfig-check", "true", "Refuse membership changes that could cost the cluster its quorum"),
        ignored(Bool, "pre-vote", "true", "Run a pre-vote before each election; always enabled"),
        flag(Uint, "max-learners", "1", "Maximum number of learners in the cluster"),
        flag(Text, "auto-compaction-retention", "0", "History to keep: a duration, or hours without a unit; with mode 'revision', a number of revisions; 0 to disable. Relays default to 10m"),
        flag(Text, "auto-compaction-mode", "periodic", "What --auto-compaction-retention limits: 'periodic' (time) or 'revision' (number of revisions)"),
        ignored(Text, "v2-deprecation", "write-only", "Phase of the removal of etcd's v2 store"),
        ignored(Bool, "enable-v2", "false", "Serve etcd's v2 API"),
        ignored(Text, "experimental-enable-v2v3", "", "Prefix under which the v2 API stores its data in the v3 store"),
        unsupported(Text, "proxy", "off", "Run as a v2 proxy: off, readonly or on"),
        ignored(Millis, "proxy-failure-wait", "5000", "Time before the v2 proxy retries a failed endpoint; in milliseconds without a unit"),
        ignored(Millis, "proxy-refresh-interval", "30000", "Interval at which the v2 proxy refreshes its endpoints; in milliseconds without a unit"),
        ignored(Millis, "proxy-dial-timeout", "1000", "Connection timeout of the v2 proxy; in milliseconds without a unit"),
        ignored(Millis, "proxy-write-timeout", "5000", "Write timeout of the v2 proxy; in milliseconds without a unit"),
        ignored(Millis, "proxy-read-timeout", "0", "Read timeout of the v2 proxy; in milliseconds without a unit"),
        flag(Duration, "experimental-wait-cluster-ready-timeout", "5s", "Time to wait for a leader before notifying systemd that the server has started"),
    ]),
    ("Security", SECURITY),
    ("Authentication", &[
        flag(Text, "auth-token", "simple", "Type of authentication tokens: 'simple', or 'jwt,sign-method=...,pub-key=FILE,priv-key=FILE,ttl=5m,aud=NAME'"),
        flag(Uint, "bcrypt-cost", "10", "Cost of hashing passwords with bcrypt, from 4 to 31; each step doubles the time of a login"),
        flag(Seconds, "auth-token-ttl", "300", "Time without use after which a simple token expires; in seconds without a unit"),
    ]),
    ("Monitoring", &[
        ignored(Bool, "enable-pprof", "false", "Serve runtime profiles over HTTP"),
        flag(Text, "metrics", "basic", "Level of detail: 'basic', or 'extensive' to add duration histograms of streaming calls"),
        flag(Urls, "listen-metrics-urls", "", "Comma-separated URLs to listen on for /metrics, /version and health checks only"),
        flag(Duration, "warning-apply-duration", "100ms", "Log a warning if applying requests takes longer than this"),
        flag(Duration, "warning-unary-request-duration", "300ms", "Log a warning if a unary call takes longer than this, except waiting calls such as Lock; 0 to disable"),
    ]),
    ("Logging", &[
        ignored(Text, "logger", "zap", "Logging library of etcd"),
        flag(Text, "log-outputs", "default", "Comma-separated log outputs: stderr (same as default), stdout, or file paths"),
        flag(Text, "log-level", "info", "Minimum level of log messages: debug, info, warn or error; panic and fatal mean error"),
        flag(Text, "log-format", "", "Log format: 'json', or 'console' for text. By default, only terminals get text"),
        flag(Bool, "enable-log-rotation", "false", "Start a new log file when the current one reaches its maximum size"),
        flag(Text, "log-rotation-config-json", log_rotation::DEFAULT, "Log rotation settings: maxsize in MiB, maxage in days and maxbackups (0 for no limit), localtime in file names, compress with gzip"),
        ignored(Text, "log-package-levels", "", "Log levels by package (etcd 3.4)"),
        ignored(Bool, "debug", "false", "Enable debug logging (etcd 3.4); use --log-level=debug"),
    ]),
    ("Tracing", &[
        flag(Bool, "enable-distributed-tracing", "false", "Send OpenTelemetry traces"),
        flag(Text, "distributed-tracing-address", "localhost:4317", "Address of the collector, for OTLP over gRPC without TLS"),
        flag(Text, "distributed-tracing-service-name", "etcd", "Service name in traces"),
        flag(Text, "distributed-tracing-instance-id", "", "Instance ID in traces; --name if empty"),
        flag(Float, "distributed-tracing-sampling-rate", "0", "Calls to trace per million that have no traceparent"),
    ]),
    ("Features", &[
        flag(Duration, "watch-progress-notify-interval", "10m", "Interval between progress notifications to idle watchers; at least 100ms"),
        flag(Uint, "compaction-batch-limit", "1000", "Maximum number of changes that compaction examines in one batch"),
        flag(Duration, "compaction-sleep-interval", "10ms", "Pause between two batches of a compaction; shorter if it deletes little or falls behind"),
        flag(Duration, "corrupt-check-time", "0s", "Interval at which the leader compares the data of all members; 0 to disable"),
        flag(Bool, "initial-corrupt-check", "false", "Compare the data with the other members before serving clients; same as --feature-gates=InitialCorruptCheck=true"),
        flag(Bool, "compact-hash-check-enabled", "false", "Compare the data of all members up to the latest compaction; same as --feature-gates=CompactHashCheck=true"),
        flag(Duration, "compact-hash-check-time", "1m", "Interval at which the leader looks for new compactions to check"),
        ignored(Bool, "experimental-stop-grpc-service-on-defrag", "false", "Stop serving clients during defragmentation"),
        flag(Bool, "experimental-enable-lease-checkpoint", "true", "Roughly preserve the remaining TTL of leases across restarts and leader changes; same as --feature-gates=LeaseCheckpoint=true"),
        flag(Bool, "experimental-enable-lease-checkpoint-persist", "true", "Persist lease checkpoints; always enabled with --experimental-enable-lease-checkpoint"),
        ignored(Bool, "experimental-txn-mode-write-with-shared-buffer", "true", "Share a buffer between write transactions of etcd's storage engine"),
        ignored(Bool, "experimental-set-member-localaddr", "false", "Connect to other members from the host in --initial-advertise-peer-urls"),
        ignored(Size, "bootstrap-defrag-threshold-megabytes", "0", "Defragment at startup if this frees at least as many megabytes"),
        ignored(Duration, "downgrade-check-time", "5s", "Interval between checks for a cluster downgrade"),
    ]),
    ("Unsafe", &[
        flag(Bool, "force-new-cluster", "false", "Recover from a lost quorum: turn this member into a new cluster with its data. Never restart the other members. With --journal: accept that the database has lost data"),
        flag(Bool, "unsafe-no-fsync", "false", "Don't sync writes to the log: a crash of the machine can lose acknowledged writes. With --journal: accept a database with fsync=off"),
    ]),
];

#[rustfmt::skip]
pub(super) const SECURITY: &[Flag] = &[
    flag(Text, "cert-file", "", "Server certificate for client connections (PEM), followed by any intermediate certificates"),
    flag(Text, "key-file", "", "Private key of --cert-file"),
    flag(Text, "trusted-ca-file", "", "CA certificates to verify client certificates, which are then required"),
    flag(Bool, "client-cert-auth", "false", "Identify users by their certificates; needs --trusted-ca-file"),
    flag(Text, "client-cert-file", "", "Client certificate for connections of this member to itself; checked, but never used"),
    flag(Text, "client-key-file", "", "Private key of --client-cert-file"),
    flag(Text, "client-crl-file", "", "Certificate revocation list for client certificates"),
    flag(Text, "client-cert-allowed-hostname", "", "Comma-separated host names, one of which a client certificate must contain"),
    flag(Text, "client-cert-allowed-cn", "", "Comma-separated common names, one of which a client certificate must have"),
    flag(Bool, "auto-tls", "false", "Generate a self-signed certificate for client connections, unless --cert-file is set"),
    flag(Text, "peer-cert-file", "", "Server certificate for connections from other members (PEM)"),
    flag(Text, "peer-key-file", "", "Private key of --peer-cert-file"),
    flag(Text, "peer-trusted-ca-file", "", "CA certificates to verify other members' certificates, which are then required"),
    flag(Bool, "peer-client-cert-auth", "false", "Require certificates from other members; needs --peer-trusted-ca-file"),
    flag(Text, "peer-client-cert-file", "", "Client certificate for connections to other members; --peer-cert-file by default"),
    flag(Text, "peer-client-key-file", "", "Private key of --peer-client-cert-file"),
    flag(Text, "peer-crl-file", "", "Certificate revocation list for other members' certificates"),
    flag(Text, "peer-cert-allowed-cn", "", "Comma-separated common names, one of which a member's certificate must have"),
    flag(Text, "peer-cert-allowed-hostname", "", "Comma-separated host names, one of which a member's certificate must contain"),
    flag(Bool, "peer-auto-tls", "false", "Generate a self-signed certificate for peer connections, unless --peer-cert-file is set; members are not authenticated"),
    flag(Bool, "peer-skip-client-san-verification", "false", "Don't check that a member connects from an address in its certificate"),
    flag(Uint, "self-signed-cert-validity", "1", "Validity of self-signed certificates, in years"),
    flag(Text, "cipher-suites", "", "Comma-separated cipher suites for TLS 1.2, all by default; those of TLS 1.3 are always enabled"),
    flag(Text, "tls-min-version", "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3"),
    flag(Text, "tls-max-version", "", "Maximum TLS version: TLS1.2 or TLS1.3; the latest by default"),
    flag(Text, "cors", "", "Comma-separated origins whose web pages may use the server, besides its own; * for all, except where client certificates are required"),
    flag(Text, "host-whitelist", "", "Comma-separated host names to accept in HTTP requests without TLS, besides advertised ones, localhost and IP addresses; * for all. By default, only browsers are checked"),
];

#[rustfmt::skip]
const OWN: &[Section] = &[
    ("On PostgreSQL", &[
        flag(Text, "journal", "", "Keep the data in this PostgreSQL database instead of using Raft: a connection string as in libpq, such as postgres://USER@HOST/DATABASE. --data-dir then holds a cache"),
        flag(Text, "journal-cluster", "default", "Name of the cluster in --journal. Members with the same name form a cluster, which `stentor journal create` must have created"),
    ]),
    ("Relays, with `stentor relay`", &[
        flag(Text, "source", "", "Endpoints of the cluster to copy, separated by commas. The copy is kept in memory unless --data-dir is set"),
        flag(Text, "prefix", "", "Copy only the keys with this prefix. Reads and watches of other keys go to --source"),
        flag(Text, "source-trusted-ca-file", "", "CA certificates for connections to --source; the system's by default"),
        flag(Text, "source-cert-file", "", "Client certificate for connections to --source"),
        flag(Text, "source-key-file", "", "Key of --source-cert-file"),
        flag(Bool, "lend-source-cert", "false", "Start with --source-cert-file although clients need no certificate. Anyone who reaches the relay can then reach --source"),
        flag(Text, "source-user", "", "User at --source, who needs read permission for the copied keys"),
        flag(Text, "source-password-file", "", "File with the password of --source-user"),
    ]),
    ("Specific to Stentor", &[
        flag(Text, "audit-log", "", "File that records clients' writes, logins and denied calls as lines of JSON; disabled by default"),
        flag(Bool, "audit-log-reads", "false", "Also record reads and watches in the audit log"),
        flag(Bool, "audit-log-required", "false", "Sync the audit log before responding, and refuse audited writes while it can't be written; maintenance such as compaction continues at first"),
        flag(Text, "audit-log-prefixes", "", "Comma-separated key prefixes to which auditing of keys is limited, except for denied calls; write a comma as %2C"),
        flag(Text, "audit-log-rotation-config-json", "", "Rotation of the audit log; the settings of other log files by default"),
        flag(Duration, "history-retention", "0", "Keep compacted history this long for `stentorctl history`, `diff` and the like, such as 7d; 0 keeps nothing new. Not for relays"),
        flag(Size, "history-quota-bytes", "2147483648", "Maximum size of the compacted history that is kept, in bytes; the oldest is removed first"),
        flag(Text, "prefix-metrics", "", "Export size, writes and watchers of the 20 largest prefixes below this one, such as /registry/; /metrics then shows their names to anyone"),
        flag(Duration, "max-backpressure-wait", "1s", "Longest time that a write at this member waits while the member's watchers or its compaction fall behind. With 0, writes never wait for them, as in etcd"),
        flag(Bool, "watch-survives-compaction", "true", "Accept a watch from a compacted revision if it can get all its events, or net changes that it asks for. With false, it is always cancelled, as in etcd"),
        flag(Bool, "ui", "true", "Serve the web console at /ui on the client ports; needs --enable-grpc-gateway"),
        flag(Bool, "ui-write", "false", "Let the web console change keys. Prevents only accidents: permissions are what protects data"),
        flag(Bool, "auto-repair", "true", "Move damaged data aside and get it from the other members if possible, instead of exiting with status 1"),
        flag(Text, "cert-dir", "", "Directory with ca.crt, tls.crt and tls.key, for mutual TLS with clients and members. The name and the URLs of this member then default to its entry in --initial-cluster, and it listens on all addresses"),
        flag(Text, "cluster-id", "", "ID of a new cluster, in decimal or as 0x...; by default random for a single node, otherwise derived from its members"),
        flag(Bool, "keep-log", "false", "Never truncate the write-ahead log, so that `stentorctl log dump` shows all entries. It grows without limit"),
        flag(Bool, "learner-serves", "false", "Let learners serve watches, RangeStream and linearizable ranges"),
        flag(Text, "member-id", "", "Member ID of a new single node, in decimal or as 0x...; random by default"),
        flag(Size, "memory-bytes", "0", "Memory from which all caches and buffers get their sizes, in bytes; 0 for 4 GiB. A smaller machine or container lowers it. It isn't a hard limit, since the key index grows with the store"),
        flag(Bool, "read-only-after-disk-failure", "false", "Keep serving serializable reads after a permanent disk failure, instead of exiting with status 1"),
        flag(Duration, "slow-watcher-time", "10s", "Log and count a watcher as slow if it is behind for longer than this; 0 to disable"),
        flag(Text, "snapshot-dir", "", "Directory for scheduled snapshots, outside of --data-dir; none are taken without it. Members can share one. Not for relays"),
        flag(Duration, "snapshot-interval", "1d", "Time between scheduled snapshots. They are taken at its multiples in UTC (at midnight for 1d), and at startup if one is due"),
        flag(Uint, "snapshot-retention", "7", "Number of scheduled snapshots of this member that are kept; 0 keeps all"),
    ]),
];

/// Feature gate that enables all features that etcd calls alpha, which are disabled by default.
pub(crate) const ALL_ALPHA: &str = "AllAlpha";
pub(crate) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
pub(crate) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";

/// Feature gates that have an effect in Stentor.
pub(crate) const GATES_THAT_ACT: &[&str] = &[
    ALL_ALPHA,
    COMPACT_HASH_CHECK,
    INITIAL_CORRUPT_CHECK,
    LEASE_CHECKPOINT,
    LEASE_CHECKPOINT_PERSIST,
];
