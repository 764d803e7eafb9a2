//! Table of all flags: flags of etcd 3.7, flags of older versions that are still in use, and
//! Stentor's own flags.
//!
//! Each row is a typed constant, and code reads a flag only through it, as in
//! `values.bool(flags::KEEP_LOG)`. So a misspelt flag or a wrong type doesn't compile. [`find`]
//! is only for names that come from the user.
//!
//! # Why not clap
//!
//! etcd's rules would leave little for clap to do. Long flags may have a single dash, each has two
//! variables, and a YAML file replaces the flags and one of those variables. Between parsing and
//! validation, values are derived from others, or removed. Several checks ask which flags were
//! given, or were never read. With clap's derive, these steps would again name flags by string,
//! and every program that embeds the server would have to compile clap.

use std::fmt;
use std::marker::PhantomData;

use super::log_rotation;

/// A flag whose value is read as `T`. It is displayed as its name, without the leading dashes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Flag<T = Untyped> {
    pub(crate) name: &'static str,
    pub(crate) syntax: ValueSyntax,
    pub(crate) effect: Effect,
    pub(crate) default: &'static str,
    pub(crate) help: &'static str,
    value: PhantomData<T>,
}

/// Marks a [`Flag`] of any type, for example one that was found by its name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Untyped {}

/// Marks a [`Flag`] that is read as text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Text {}

/// Marks a [`Flag`] that is read as a list of URLs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Urls {}

/// How the value of a flag is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueSyntax {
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

/// For each [`ValueSyntax`], the type as which its values are read.
mod read_as {
    pub(super) use std::time::Duration;

    pub(super) use super::{Text, Urls};

    pub(super) type Bool = bool;
    pub(super) type Int = i64;
    pub(super) type Uint = u64;
    pub(super) type Float = f64;
    pub(super) type Millis = u64;
    pub(super) type Seconds = u64;
    pub(super) type Size = u64;
    pub(super) type Limit = i64;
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
pub(super) struct FlagSection {
    pub(super) title: &'static str,
    pub(super) flags: &'static [Flag],
}

impl<T> Flag<T> {
    /// Forgets the type of the value, so that different flags fit into one list.
    pub(super) const fn untyped(self) -> Flag {
        Flag {
            name: self.name,
            syntax: self.syntax,
            effect: self.effect,
            default: self.default,
            help: self.help,
            value: PhantomData,
        }
    }

    /// Returns whether the flag is specific to Stentor, so that it has no `ETCD_` variable: scripts around etcd may
    /// use names such as `ETCD_PREFIX` for their own purposes.
    pub(crate) fn is_own(&self) -> bool {
        STENTOR_SECTIONS
            .iter()
            .flat_map(|section| section.flags)
            .any(|own| own.name == self.name)
    }

    /// Returns whether an empty value is an error, wherever it comes from. It is probably a template's mistake, and
    /// taking it for no value would leave the server open, or make it serve another cluster.
    pub(super) fn needs_value(&self) -> bool {
        [CERT_DIR.name, INITIAL_ROOT_PASSWORD_FILE.name, JOURNAL.name].contains(&self.name)
    }
}

impl<T> fmt::Display for Flag<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Prefix that some flags have in older versions of etcd.
const EXPERIMENTAL_PREFIX: &str = "experimental-";

/// Flags that have [`EXPERIMENTAL_PREFIX`] in etcd 3.4 to 3.6, and that have no prefix or are a feature gate in etcd
/// 3.7.
pub(super) const ONCE_EXPERIMENTAL: &[&str] = &[
    BACKEND_BBOLT_FREELIST_TYPE.name,
    BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES.name,
    COMPACT_HASH_CHECK_ENABLED.name,
    COMPACT_HASH_CHECK_TIME.name,
    COMPACTION_BATCH_LIMIT.name,
    COMPACTION_SLEEP_INTERVAL.name,
    CORRUPT_CHECK_TIME.name,
    DISTRIBUTED_TRACING_ADDRESS.name,
    DISTRIBUTED_TRACING_INSTANCE_ID.name,
    DISTRIBUTED_TRACING_SAMPLING_RATE.name,
    DISTRIBUTED_TRACING_SERVICE_NAME.name,
    DOWNGRADE_CHECK_TIME.name,
    ENABLE_DISTRIBUTED_TRACING.name,
    INITIAL_CORRUPT_CHECK.name,
    MAX_LEARNERS.name,
    MEMORY_MLOCK.name,
    PEER_SKIP_CLIENT_SAN_VERIFICATION.name,
    SNAPSHOT_CATCHUP_ENTRIES.name,
    WARNING_APPLY_DURATION.name,
    WARNING_UNARY_REQUEST_DURATION.name,
    WATCH_PROGRESS_NOTIFY_INTERVAL.name,
];

pub(super) fn sections() -> impl Iterator<Item = &'static FlagSection> {
    ETCD_SECTIONS.iter().chain(STENTOR_SECTIONS)
}

pub(super) fn all() -> impl Iterator<Item = Flag> {
    sections().flat_map(|section| section.flags).copied()
}

/// Returns the flag with this name, which may be a name from an older version.
pub(super) fn find(name: &str) -> Option<Flag> {
    let current_name = match name.strip_prefix(EXPERIMENTAL_PREFIX) {
        Some(rest) if ONCE_EXPERIMENTAL.contains(&rest) => rest,
        _ => name,
    };
    all().find(|flag| flag.name == current_name)
}

/// Returns the end of a message about an unknown name: a suggestion, if a flag has a similar name.
///
/// `spell` formats the suggested flag in the style of the unknown name: as a flag, a variable or a key.
pub(super) fn did_you_mean(name: &str, spell: impl Fn(Flag) -> String) -> String {
    /// Minimum similarity of names for a suggestion, from 0 to 1. A single extra, missing or swapped letter is above
    /// it, different words are below.
    const MIN_SIMILARITY: f64 = 0.85;

    let similarities = all().map(|flag| (strsim::jaro(name, flag.name), flag));
    match similarities.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, closest)) if similarity > MIN_SIMILARITY => {
            format!("; did you mean {}?", spell(closest))
        }
        _ => String::new(),
    }
}

/// Defines a [`FlagSection`], and a [`Flag`] for each of its rows. A row has the form
/// `CONSTANT: ValueSyntax = Effect(name, default, help);`.
macro_rules! section {
    (
        $section:ident = $title:literal;
        $($flag:ident: $syntax:ident = $effect:ident($name:literal, $default:expr, $help:literal);)+
    ) => {
        pub(super) const $section: FlagSection = FlagSection {
            title: $title,
            flags: &[$($flag.untyped()),+],
        };

        $(pub(crate) const $flag: Flag<read_as::$syntax> = Flag {
            name: $name,
            syntax: ValueSyntax::$syntax,
            effect: Effect::$effect,
            default: $default,
            help: $help,
            value: PhantomData,
        };)+
    };
}

const ETCD_SECTIONS: &[FlagSection] = &[
    MEMBER_SECTION,
    CLUSTERING_SECTION,
    SECURITY_SECTION,
    AUTHENTICATION_SECTION,
    MONITORING_SECTION,
    LOGGING_SECTION,
    TRACING_SECTION,
    FEATURES_SECTION,
    UNSAFE_SECTION,
];

const STENTOR_SECTIONS: &[FlagSection] = &[JOURNAL_SECTION, RELAY_SECTION, STENTOR_SECTION];

section! {
    MEMBER_SECTION = "Member";

    NAME: Text = Acts("name", "default", "Name of this member, unique within the cluster");
    DATA_DIR: Text = Acts("data-dir", "", "Data directory; <name>.etcd by default");
    WAL_DIR: Text = Acts("wal-dir", "", "Directory of the write-ahead log; within the data directory by default");
    SNAPSHOT_COUNT: Uint = Acts("snapshot-count", "10000", "Approximate number of log entries between two flushes of the store, which shorten the replay after a crash. Under load, more entries may pass between two flushes, but a flush always begins within 4 s of a write. With --journal, a copy of the store is saved in the database after at least this many entries, or after 64 MiB of entries if that comes first");
    SNAPSHOT_CATCHUP_ENTRIES: Uint = Acts("snapshot-catchup-entries", "5000", "Number of log entries to keep when the log is truncated, so that lagging members can catch up. Fewer are kept if they are very large");
    HEARTBEAT_INTERVAL: Millis = Acts("heartbeat-interval", "100", "Interval between heartbeats of the leader; a plain number means milliseconds");
    ELECTION_TIMEOUT: Millis = Acts("election-timeout", "1000", "Time without a leader before an election starts; a plain number means milliseconds");
    INITIAL_ELECTION_TICK_ADVANCE: Bool = Acts("initial-election-tick-advance", "true", "Shorten the wait for the first election after a start by almost one --election-timeout. This doesn't disturb a working leader. It has no effect with --journal");
    LISTEN_PEER_URLS: Urls = Acts("listen-peer-urls", "http://localhost:2380", "Comma-separated URLs to listen on for other members");
    LISTEN_CLIENT_URLS: Urls = Acts("listen-client-urls", "http://localhost:2379", "Comma-separated URLs to listen on for clients (gRPC and HTTP)");
    LISTEN_CLIENT_HTTP_URLS: Urls = Acts("listen-client-http-urls", "", "Comma-separated URLs to listen on for HTTP only; --listen-client-urls then serves only gRPC");
    MAX_SNAPSHOTS: Uint = Ignored("max-snapshots", "5", "Maximum number of snapshot files to keep");
    MAX_WALS: Uint = Ignored("max-wals", "5", "Maximum number of write-ahead log files to keep");
    MEMORY_MLOCK: Bool = Ignored("memory-mlock", "false", "Lock the memory of the process, so that it isn't swapped out");
    QUOTA_BACKEND_BYTES: Limit = Acts("quota-backend-bytes", "0", "Maximum size of keys, values, history, leases, users and roles, such as 32GiB; 0 for 8 GiB, negative for no limit");
    BACKEND_BBOLT_FREELIST_TYPE: Text = Ignored("backend-bbolt-freelist-type", "map", "Freelist type of etcd's storage engine");
    BACKEND_BATCH_INTERVAL: Duration = Ignored("backend-batch-interval", "0", "Maximum time between commits of etcd's storage engine");
    BACKEND_BATCH_LIMIT: Int = Ignored("backend-batch-limit", "0", "Maximum operations per commit of etcd's storage engine");
    MAX_TXN_OPS: Uint = Acts("max-txn-ops", "128", "Maximum number of comparisons, and of operations per branch, in a transaction");
    MAX_REQUEST_BYTES: Size = Acts("max-request-bytes", "1572864", "Maximum size of a write request in bytes");
    MAX_CONCURRENT_STREAMS: Uint = Acts("max-concurrent-streams", "4294967295", "Maximum number of concurrent gRPC streams per client connection");
    GRPC_KEEPALIVE_MIN_TIME: Duration = Acts("grpc-keepalive-min-time", "5s", "Minimum interval between the pings of a client. For a client without an open call, the minimum is 2h. The server disconnects a client that repeatedly pings faster than that, unless it is sending data to that client. 0 to disable");
    GRPC_KEEPALIVE_INTERVAL: Duration = Acts("grpc-keepalive-interval", "2h", "Idle time after which the server pings a client; 0 to disable");
    GRPC_KEEPALIVE_TIMEOUT: Duration = Acts("grpc-keepalive-timeout", "20s", "Time to wait for the response to a ping before closing the connection; 0 to disable pings");
    SOCKET_REUSE_PORT: Bool = Ignored("socket-reuse-port", "false", "Set SO_REUSEPORT, so that several processes can listen on the same port");
    SOCKET_REUSE_ADDRESS: Bool = Ignored("socket-reuse-address", "false", "Set SO_REUSEADDR, to listen on an address in TIME_WAIT; always enabled");
    ENABLE_GRPC_GATEWAY: Bool = Acts("enable-grpc-gateway", "true", "Serve the HTTP/JSON API, including watches for browsers");
    RAFT_READ_TIMEOUT: Duration = Ignored("raft-read-timeout", "5s", "Read timeout of connections between members");
    RAFT_WRITE_TIMEOUT: Duration = Ignored("raft-write-timeout", "5s", "Write timeout of connections between members");
    FEATURE_GATES: Text = Acts("feature-gates", "", "Comma-separated feature gates of etcd, as NAME=true or NAME=false");
    CONFIG_FILE: Text = Acts("config-file", "", "YAML configuration file. etcd's other flags and ETCD_ variables are then ignored; Stentor's own flags and STENTOR_ variables override it");
}

section! {
    CLUSTERING_SECTION = "Clustering";

    INITIAL_ADVERTISE_PEER_URLS: Urls = Acts("initial-advertise-peer-urls", "http://localhost:2380", "Peer URLs of this member to advertise to the other members");
    INITIAL_CLUSTER: Text = Acts("initial-cluster", "", "Comma-separated initial members, as NAME=URL; only this member by default");
    INITIAL_CLUSTER_STATE: Text = Acts("initial-cluster-state", "auto", "What a member without data does. 'auto' joins its cluster if there is one, and creates it only if all members are new. 'new' does the same, but doesn't wait for members that don't respond. 'existing' only joins");
    INITIAL_CLUSTER_TOKEN: Text = Acts("initial-cluster-token", "etcd-cluster", "Token that distinguishes clusters created with the same names and URLs");
    ADVERTISE_CLIENT_URLS: Urls = Acts("advertise-client-urls", "http://localhost:2379", "Client URLs of this member to advertise to clients and other members");
    DISCOVERY: Text = Unsafe("discovery", "", "URL of the v2 discovery service");
    DISCOVERY_TOKEN: Text = Unsafe("discovery-token", "", "Cluster token for the v3 discovery service");
    DISCOVERY_ENDPOINTS: Text = Unsafe("discovery-endpoints", "", "Endpoints of the v3 discovery service");
    DISCOVERY_DIAL_TIMEOUT: Duration = Ignored("discovery-dial-timeout", "2s", "Timeout for connecting to the discovery service");
    DISCOVERY_REQUEST_TIMEOUT: Duration = Ignored("discovery-request-timeout", "5s", "Timeout for requests to the discovery service");
    DISCOVERY_KEEPALIVE_TIME: Duration = Ignored("discovery-keepalive-time", "2s", "Interval between pings to the discovery service");
    DISCOVERY_KEEPALIVE_TIMEOUT: Duration = Ignored("discovery-keepalive-timeout", "6s", "Timeout for the response to such a ping");
    DISCOVERY_INSECURE_TRANSPORT: Bool = Ignored("discovery-insecure-transport", "true", "Connect to the discovery service without TLS");
    DISCOVERY_INSECURE_SKIP_TLS_VERIFY: Bool = Ignored("discovery-insecure-skip-tls-verify", "false", "Don't verify the certificate of the discovery service");
    DISCOVERY_CERT: Text = Ignored("discovery-cert", "", "Client certificate for the discovery service");
    DISCOVERY_KEY: Text = Ignored("discovery-key", "", "Private key of --discovery-cert");
    DISCOVERY_CACERT: Text = Ignored("discovery-cacert", "", "CA certificates to verify the discovery service");
    DISCOVERY_USER: Text = Ignored("discovery-user", "", "User for the discovery service");
    DISCOVERY_PASSWORD: Text = Ignored("discovery-password", "", "Password for the discovery service");
    DISCOVERY_FALLBACK: Text = Ignored("discovery-fallback", "exit", "What to do if v2 discovery fails: exit or proxy");
    DISCOVERY_PROXY: Text = Ignored("discovery-proxy", "", "HTTP proxy for v2 discovery");
    DISCOVERY_SRV: Text = Unsafe("discovery-srv", "", "Domain whose DNS SRV records list the initial members");
    DISCOVERY_SRV_NAME: Text = Ignored("discovery-srv-name", "", "Suffix of the SRV service name");
    STRICT_RECONFIG_CHECK: Bool = Acts("strict-reconfig-check", "true", "Refuse membership changes that could cost the cluster its quorum");
    PRE_VOTE: Bool = Ignored("pre-vote", "true", "Run a pre-vote before each election; always enabled");
    MAX_LEARNERS: Uint = Acts("max-learners", "1", "Maximum number of learners in the cluster");
    AUTO_COMPACTION_RETENTION: Text = Acts("auto-compaction-retention", "0", "How much history automatic compaction keeps; 0 disables automatic compaction. In mode 'periodic', this is a duration, and a plain number means hours. In mode 'revision', it is a number of revisions. Relays default to 10m");
    AUTO_COMPACTION_MODE: Text = Acts("auto-compaction-mode", "periodic", "What --auto-compaction-retention limits: 'periodic' (time) or 'revision' (number of revisions)");
    V2_DEPRECATION: Text = Ignored("v2-deprecation", "write-only", "Phase of the removal of etcd's v2 store");
    ENABLE_V2: Bool = Ignored("enable-v2", "false", "Serve etcd's v2 API");
    EXPERIMENTAL_ENABLE_V2V3: Text = Ignored("experimental-enable-v2v3", "", "Prefix under which the v2 API stores its data in the v3 store");
    PROXY: Text = Unsafe("proxy", "off", "Run as a v2 proxy: off, readonly or on");
    PROXY_FAILURE_WAIT: Millis = Ignored("proxy-failure-wait", "5000", "Time before the v2 proxy retries a failed endpoint; a plain number means milliseconds");
    PROXY_REFRESH_INTERVAL: Millis = Ignored("proxy-refresh-interval", "30000", "Interval at which the v2 proxy refreshes its endpoints; a plain number means milliseconds");
    PROXY_DIAL_TIMEOUT: Millis = Ignored("proxy-dial-timeout", "1000", "Connection timeout of the v2 proxy; a plain number means milliseconds");
    PROXY_WRITE_TIMEOUT: Millis = Ignored("proxy-write-timeout", "5000", "Write timeout of the v2 proxy; a plain number means milliseconds");
    PROXY_READ_TIMEOUT: Millis = Ignored("proxy-read-timeout", "0", "Read timeout of the v2 proxy; a plain number means milliseconds");
    EXPERIMENTAL_WAIT_CLUSTER_READY_TIMEOUT: Duration = Acts("experimental-wait-cluster-ready-timeout", "5s", "Time to wait for a leader before notifying systemd that the server has started");
}

section! {
    SECURITY_SECTION = "Security";

    CERT_FILE: Text = Acts("cert-file", "", "Server certificate for client connections (PEM), followed by any intermediate certificates");
    KEY_FILE: Text = Acts("key-file", "", "Private key of --cert-file");
    TRUSTED_CA_FILE: Text = Acts("trusted-ca-file", "", "CA certificates to verify client certificates, which are then required");
    CLIENT_CERT_AUTH: Bool = Acts("client-cert-auth", "false", "Identify users by their certificates; needs --trusted-ca-file");
    CLIENT_CERT_FILE: Text = Acts("client-cert-file", "", "Client certificate with which etcd connects to itself. Stentor checks the file, but never uses it");
    CLIENT_KEY_FILE: Text = Acts("client-key-file", "", "Private key of --client-cert-file");
    CLIENT_CRL_FILE: Text = Acts("client-crl-file", "", "Certificate revocation list for client certificates");
    CLIENT_CERT_ALLOWED_HOSTNAME: Text = Acts("client-cert-allowed-hostname", "", "Comma-separated host names, one of which a client certificate must contain");
    CLIENT_CERT_ALLOWED_CN: Text = Acts("client-cert-allowed-cn", "", "Comma-separated common names, one of which a client certificate must have");
    AUTO_TLS: Bool = Acts("auto-tls", "false", "Generate a self-signed certificate for client connections, unless --cert-file is set");
    PEER_CERT_FILE: Text = Acts("peer-cert-file", "", "Server certificate for connections from other members (PEM)");
    PEER_KEY_FILE: Text = Acts("peer-key-file", "", "Private key of --peer-cert-file");
    PEER_TRUSTED_CA_FILE: Text = Acts("peer-trusted-ca-file", "", "CA certificates to verify other members' certificates, which are then required");
    PEER_CLIENT_CERT_AUTH: Bool = Acts("peer-client-cert-auth", "false", "Require certificates from other members; needs --peer-trusted-ca-file");
    PEER_CLIENT_CERT_FILE: Text = Acts("peer-client-cert-file", "", "Client certificate for connections to other members; --peer-cert-file by default");
    PEER_CLIENT_KEY_FILE: Text = Acts("peer-client-key-file", "", "Private key of --peer-client-cert-file");
    PEER_CRL_FILE: Text = Acts("peer-crl-file", "", "Certificate revocation list for other members' certificates");
    PEER_CERT_ALLOWED_CN: Text = Acts("peer-cert-allowed-cn", "", "Comma-separated common names, one of which a member's certificate must have");
    PEER_CERT_ALLOWED_HOSTNAME: Text = Acts("peer-cert-allowed-hostname", "", "Comma-separated host names, one of which a member's certificate must contain");
    PEER_AUTO_TLS: Bool = Acts("peer-auto-tls", "false", "Generate a self-signed certificate for peer connections, unless --peer-cert-file is set; members are not authenticated");
    PEER_SKIP_CLIENT_SAN_VERIFICATION: Bool = Acts("peer-skip-client-san-verification", "false", "Don't check that a member connects from an address in its certificate");
    SELF_SIGNED_CERT_VALIDITY: Uint = Acts("self-signed-cert-validity", "1", "Validity of self-signed certificates, in years");
    CIPHER_SUITES: Text = Acts("cipher-suites", "", "Comma-separated cipher suites for TLS 1.2, all by default; those of TLS 1.3 are always enabled");
    TLS_MIN_VERSION: Text = Acts("tls-min-version", "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3");
    TLS_MAX_VERSION: Text = Acts("tls-max-version", "", "Maximum TLS version: TLS1.2 or TLS1.3; the latest by default");
    CORS: Text = Acts("cors", "", "Comma-separated origins whose web pages may call the server, besides the server's own origin. * allows all origins, except on ports that require client certificates, where you must name each origin");
    HOST_WHITELIST: Text = Acts("host-whitelist", "", "Comma-separated host names by which HTTP requests without TLS may address the server; * allows all. Advertised names, localhost and IP addresses are always allowed. Without this flag, only requests from browsers are checked");
}

section! {
    AUTHENTICATION_SECTION = "Authentication";

    AUTH_TOKEN: Text = Acts("auth-token", "simple", "Type of authentication tokens: 'simple', or 'jwt,sign-method=...,pub-key=FILE,priv-key=FILE,ttl=5m,aud=NAME'");
    BCRYPT_COST: Uint = Acts("bcrypt-cost", "10", "Cost of hashing passwords with bcrypt, from 4 to 31; each step doubles the time of a login");
    AUTH_TOKEN_TTL: Seconds = Acts("auth-token-ttl", "300", "Time without use after which a simple token expires; a plain number means seconds");
}

section! {
    MONITORING_SECTION = "Monitoring";

    ENABLE_PPROF: Bool = Ignored("enable-pprof", "false", "Serve runtime profiles over HTTP");
    METRICS: Text = Acts("metrics", "basic", "Level of detail: 'basic', or 'extensive' to add duration histograms of streaming calls");
    LISTEN_METRICS_URLS: Urls = Acts("listen-metrics-urls", "", "Comma-separated URLs to listen on for /metrics, /version and health checks only");
    WARNING_APPLY_DURATION: Duration = Acts("warning-apply-duration", "100ms", "Log a warning if applying requests takes longer than this");
    WARNING_UNARY_REQUEST_DURATION: Duration = Acts("warning-unary-request-duration", "300ms", "Log a warning if a unary call takes longer than this, except waiting calls such as Lock; 0 to disable");
}

section! {
    LOGGING_SECTION = "Logging";

    LOGGER: Text = Ignored("logger", "zap", "Logging library of etcd");
    LOG_OUTPUTS: Text = Acts("log-outputs", "default", "Comma-separated log outputs: stderr (same as default), stdout, or file paths");
    LOG_LEVEL: Text = Acts("log-level", "info", "Minimum level of log messages: debug, info, warn or error; panic and fatal mean error");
    LOG_FORMAT: Text = Acts("log-format", "", "Log format: 'json', or 'console' for text. The default is text on a terminal, and JSON elsewhere");
    ENABLE_LOG_ROTATION: Bool = Acts("enable-log-rotation", "false", "Start a new log file when the current one reaches its maximum size");
    LOG_ROTATION_CONFIG_JSON: Text = Acts("log-rotation-config-json", log_rotation::DEFAULT, "Log rotation settings as JSON: maxsize is in MiB, maxage is in days, and maxbackups is a number of files (0 for no limit on age or number). localtime puts local time in file names, and compress uses gzip");
    LOG_PACKAGE_LEVELS: Text = Ignored("log-package-levels", "", "Log levels by package (etcd 3.4)");
    DEBUG: Bool = Ignored("debug", "false", "Enable debug logging (etcd 3.4); use --log-level=debug");
}

section! {
    TRACING_SECTION = "Tracing";

    ENABLE_DISTRIBUTED_TRACING: Bool = Acts("enable-distributed-tracing", "false", "Send OpenTelemetry traces");
    DISTRIBUTED_TRACING_ADDRESS: Text = Acts("distributed-tracing-address", "localhost:4317", "Address of the collector, for OTLP over gRPC without TLS");
    DISTRIBUTED_TRACING_SERVICE_NAME: Text = Acts("distributed-tracing-service-name", "etcd", "Service name in traces");
    DISTRIBUTED_TRACING_INSTANCE_ID: Text = Acts("distributed-tracing-instance-id", "", "Instance ID in traces; --name if empty");
    DISTRIBUTED_TRACING_SAMPLING_RATE: Float = Acts("distributed-tracing-sampling-rate", "0", "Number of calls to trace out of every million that arrive without a traceparent header");
}

section! {
    FEATURES_SECTION = "Features";

    WATCH_PROGRESS_NOTIFY_INTERVAL: Duration = Acts("watch-progress-notify-interval", "10m", "Interval between progress notifications to idle watchers; at least 100ms");
    COMPACTION_BATCH_LIMIT: Uint = Acts("compaction-batch-limit", "1000", "Maximum number of changes that compaction examines in one batch");
    COMPACTION_SLEEP_INTERVAL: Duration = Acts("compaction-sleep-interval", "10ms", "Pause between two batches of a compaction; shorter if it deletes little or falls behind");
    CORRUPT_CHECK_TIME: Duration = Acts("corrupt-check-time", "0s", "Interval at which the leader compares the data of all members; 0 to disable");
    INITIAL_CORRUPT_CHECK: Bool = Acts("initial-corrupt-check", "false", "Compare the data with the other members before serving clients; same as --feature-gates=InitialCorruptCheck=true");
    COMPACT_HASH_CHECK_ENABLED: Bool = Acts("compact-hash-check-enabled", "false", "Compare the data of all members up to the latest compaction; same as --feature-gates=CompactHashCheck=true");
    COMPACT_HASH_CHECK_TIME: Duration = Acts("compact-hash-check-time", "1m", "Interval at which the leader looks for new compactions to check");
    EXPERIMENTAL_STOP_GRPC_SERVICE_ON_DEFRAG: Bool = Ignored("experimental-stop-grpc-service-on-defrag", "false", "Stop serving clients during defragmentation");
    EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT: Bool = Acts("experimental-enable-lease-checkpoint", "true", "Roughly preserve the remaining TTL of leases across restarts and leader changes; same as --feature-gates=LeaseCheckpoint=true");
    EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT_PERSIST: Bool = Acts("experimental-enable-lease-checkpoint-persist", "true", "Persist lease checkpoints; always enabled with --experimental-enable-lease-checkpoint");
    EXPERIMENTAL_TXN_MODE_WRITE_WITH_SHARED_BUFFER: Bool = Ignored("experimental-txn-mode-write-with-shared-buffer", "true", "Share a buffer between write transactions of etcd's storage engine");
    EXPERIMENTAL_SET_MEMBER_LOCALADDR: Bool = Ignored("experimental-set-member-localaddr", "false", "Connect to other members from the host in --initial-advertise-peer-urls");
    BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES: Size = Ignored("bootstrap-defrag-threshold-megabytes", "0", "Defragment at startup if this frees at least as many megabytes");
    DOWNGRADE_CHECK_TIME: Duration = Ignored("downgrade-check-time", "5s", "Interval between checks for a cluster downgrade");
}

section! {
    UNSAFE_SECTION = "Unsafe";

    FORCE_NEW_CLUSTER: Bool = Acts("force-new-cluster", "false", "Recover from a lost quorum: turn this member into a new cluster with its data. Never start the other members again with their old data. With --journal, start although the database has lost writes, and give those writes up. In both cases, use the flag for one start only");
    UNSAFE_NO_FSYNC: Bool = Acts("unsafe-no-fsync", "false", "Don't sync writes to the log: a crash of the machine can lose acknowledged writes. With --journal: accept a database with fsync=off");
}

section! {
    JOURNAL_SECTION = "On PostgreSQL";

    JOURNAL: Text = Acts("journal", "", "Keep the data in this PostgreSQL database, and don't use Raft. The value is a connection string of libpq, such as postgres://USER@HOST/DATABASE. --data-dir then holds the local store, which is this member's copy of the data");
    JOURNAL_CLUSTER: Text = Acts("journal-cluster", "default", "Name of the cluster in the database of --journal. Members that use the same name form one cluster. Create it first with `stentor journal create`");
}

section! {
    RELAY_SECTION = "Relays, with `stentor relay`";

    SOURCE: Text = Acts("source", "", "Comma-separated endpoints of the cluster that the relay copies. The copy is kept in memory unless --data-dir is set");
    PREFIX: Text = Acts("prefix", "", "Copy only the keys with this prefix. Reads and watches of other keys go to --source");
    SOURCE_TRUSTED_CA_FILE: Text = Acts("source-trusted-ca-file", "", "CA certificates for connections to --source; the system's by default");
    SOURCE_CERT_FILE: Text = Acts("source-cert-file", "", "Client certificate for connections to --source");
    SOURCE_KEY_FILE: Text = Acts("source-key-file", "", "Key of --source-cert-file");
    LEND_SOURCE_CERT: Bool = Acts("lend-source-cert", "false", "By default, a relay with --source-cert-file must require certificates from its own clients. This flag lifts that rule, so anyone who reaches the relay can then reach --source without a certificate");
    SOURCE_USER: Text = Acts("source-user", "", "User at --source, who needs read permission for the copied keys");
    SOURCE_PASSWORD_FILE: Text = Acts("source-password-file", "", "File with the password of --source-user");
}

section! {
    STENTOR_SECTION = "Specific to Stentor";

    AUDIT_LOG: Text = Acts("audit-log", "", "File that records clients' writes, logins and denied calls as lines of JSON; disabled by default");
    AUDIT_LOG_READS: Bool = Acts("audit-log-reads", "false", "Also record reads and watches in the audit log");
    AUDIT_LOG_REQUIRED: Bool = Acts("audit-log-required", "false", "Sync the audit log before responding, and refuse audited writes while the log can't be written. Meanwhile, maintenance such as compaction is still allowed, and its records wait in memory. Once that memory is full, maintenance is refused too");
    AUDIT_LOG_PREFIXES: Text = Acts("audit-log-prefixes", "", "Comma-separated key prefixes. Operations on other keys are left out of the audit log, unless they are denied. Write a comma within a prefix as %2C");
    AUDIT_LOG_ROTATION_CONFIG_JSON: Text = Acts("audit-log-rotation-config-json", "", "Rotation settings of the audit log, in the format of --log-rotation-config-json. By default, it is rotated like the other log files");
    HISTORY_RETENTION: Duration = Acts("history-retention", "0", "How long to keep history that has been compacted, such as 7d, so that `stentorctl history`, `diff` and similar commands can still read it. With 0, compacted history is neither kept nor read, but what was kept earlier stays on the disk. Not for relays");
    HISTORY_QUOTA_BYTES: Size = Acts("history-quota-bytes", "2147483648", "Maximum size of the compacted history that is kept, in bytes; the oldest is removed first");
    PREFIX_METRICS: Text = Acts("prefix-metrics", "", "A key prefix, such as /registry/. The size, writes and watchers of the 20 largest prefixes below it are exported as metrics. Anyone who can read /metrics then sees the names of those prefixes");
    MAX_BACKPRESSURE_WAIT: Duration = Acts("max-backpressure-wait", "1s", "Longest time for which this member delays a write so that its watchers or its compaction can catch up. With 0, writes never wait for them, as in etcd");
    WATCH_SURVIVES_COMPACTION: Bool = Acts("watch-survives-compaction", "true", "Accept a watch that starts at a compacted revision, if the server can still send every event that the watch has missed. If some events are gone, Stentor's own clients can ask for the last change of each key instead. That works as long as the server can tell which keys were deleted. With false, every watch from a compacted revision is cancelled, as in etcd");
    UI: Bool = Acts("ui", "true", "Serve the web console at /ui on the client ports; needs --enable-grpc-gateway");
    UI_WRITE: Bool = Acts("ui-write", "false", "Let the web console change keys. Leaving this off only prevents accidents: use permissions to protect the data");
    AUTO_REPAIR: Bool = Acts("auto-repair", "true", "If this member's data is damaged, move it aside and copy the data from the other members if possible, instead of exiting with status 1");
    CERT_DIR: Text = Acts("cert-dir", "", "Directory with ca.crt, tls.crt and tls.key, for mutual TLS with clients and members. The name and the URLs of this member then default to its entry in --initial-cluster, and it listens on all addresses. URLs without TLS are refused");
    ALLOW_CLIENTS_WITHOUT_CERT: Bool = Acts("allow-clients-without-cert", "false", "With --cert-dir: don't ask clients for a certificate, and allow client URLs without TLS. Members still need one. Turn on authentication, or anyone who can connect has access to all data");
    ALLOW_MEMBERS_WITHOUT_CERT: Bool = Acts("allow-members-without-cert", "false", "With --cert-dir: allow URLs without TLS in --listen-peer-urls. Anyone who can connect to one can read and change all data, even with authentication");
    CLUSTER_ID: Text = Acts("cluster-id", "", "ID of a new cluster, in decimal or as 0x...; by default random for a single node, otherwise derived from its members");
    DATA_GENERATION: Uint = Acts("data-generation", "0", "Number of --data-dir among the data directories in its parent directory, which rises with each restore. The server refuses a generation once a later one has served. The Helm chart sets this; 0 to disable");
    DISCARD_GENERATION: Uint = Acts("discard-generation", "0", "Start with a superseded --data-generation, and give up the writes of the generation with this number, which has served last");
    INITIAL_ROOT_PASSWORD_FILE: Text = Acts("initial-root-password-file", "", "File with a password. The member then serves nobody without a login, and refuses to disable authentication. A store without keys or accounts gets the user root with this password. On any other store, authentication must be on already, or the member doesn't start. Set it on all members");
    KEEP_LOG: Bool = Acts("keep-log", "false", "Never truncate the write-ahead log, so that `stentorctl log dump` shows all entries. It grows without limit");
    LEARNER_SERVES: Bool = Acts("learner-serves", "false", "Let learners serve watches, RangeStream and linearizable ranges");
    MEMBER_ID: Text = Acts("member-id", "", "Member ID of a new single node, in decimal or as 0x...; random by default");
    MEMORY_BYTES: Size = Acts("memory-bytes", "0", "Amount of memory for which the caches and buffers are sized, in bytes; 0 for 4 GiB. If the machine or container has less memory, the amount is lowered. This isn't a hard limit, since the key index grows with the store");
    READ_ONLY_AFTER_DISK_FAILURE: Bool = Acts("read-only-after-disk-failure", "false", "Keep serving serializable reads after a permanent disk failure, instead of exiting with status 1");
    SLOW_WATCHER_TIME: Duration = Acts("slow-watcher-time", "10s", "Log and count a watcher as slow if it is behind for longer than this; 0 to disable");
    DB_BACKUP: Bool = Acts("db-backup", "true", "Keep a recent snapshot at member/snap/db in --data-dir, for backup jobs that copy this file of etcd. Without it, a copy of the file holds no data. No effect on relays or with --journal");
    SNAPSHOT_DIR: Text = Acts("snapshot-dir", "", "Directory for scheduled snapshots, outside of --data-dir; none are taken without it. Members can share one. Not for relays");
    SNAPSHOT_INTERVAL: Duration = Acts("snapshot-interval", "1d", "Time between scheduled snapshots. Snapshots are taken at multiples of this interval in UTC (at midnight for 1d), and at startup if a snapshot is due");
    SNAPSHOT_RETENTION: Uint = Acts("snapshot-retention", "7", "Number of scheduled snapshots of this member that are kept; 0 keeps all");
}
