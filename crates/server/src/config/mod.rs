//! Server configuration from flags, environment variables and a YAML file, compatible with etcd.
//!
//! Flags take precedence over `STENTOR_` variables, and those over `ETCD_` variables. With `--config-file`, the file
//! takes the place of etcd's flags and of the `ETCD_` variables.
//!
//! Settings pass through three stages:
//!
//! 1. `args` and `file` read text into `values`, by the table in `flags`. `command` does this for the program, and
//!    `embedded` for a server inside another program.
//! 2. `cert_dir` and `bootstrap` derive the values that follow from others.
//! 3. `build` validates them and creates a [`Config`], with the help of one module for each feature.

mod access;
mod args;
pub(crate) mod audit;
mod bootstrap;
mod build;
pub(crate) mod cert_dir;
mod command;
mod corruption;
mod demo;
pub(crate) mod embedded;
mod error;
mod file;
pub(crate) mod flags;
mod gates;
mod generation;
mod help;
mod journal;
mod log_rotation;
mod logging;
mod memory;
mod migrate;
mod misspelling;
mod node;
mod quota;
pub(crate) mod relay;
mod root_password;
mod secrets;
mod snapshots;
mod suites;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod tokens;
mod traces;
mod transport;
mod values;

use std::path::PathBuf;
use std::time::Duration;

use stentor_transport::tls_config::TlsConfig;
use stentor_transport::{BrowserRules, Keepalive, Url};
use stentor_watch::engine::CompactedStart;

pub use self::audit::AuditConfig;
#[cfg(feature = "binary")]
pub(crate) use self::command::load_with;
pub use self::command::{AuthState, JournalCommand, ServerCommand, load};
pub use self::error::ConfigError;
use self::error::usage;
pub use self::generation::GenerationConfig;
pub use self::journal::JournalConfig;
pub use self::logging::{LogConfig, LogFormat, LogOutput, LogRotation};
pub use self::migrate::MigrateCommand;
pub use self::relay::RelayConfig;
pub use self::root_password::RootPassword;
pub use self::snapshots::SnapshotConfig;
pub use self::traces::TraceConfig;
pub use crate::os::fd_limit::DescriptorShare;

/// Validated settings of the server.
#[derive(Clone, Debug)]
pub struct Config {
    /// Settings of the member.
    pub node: stentor_node::NodeSettings,
    /// Data directory, which is created if it doesn't exist. Empty if the data is in memory.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log.
    pub wal_dir: PathBuf,
    /// The generation of the data directory, if there are several on its volume.
    pub generation: Option<GenerationConfig>,
    /// Addresses that serve clients: gRPC and, unless [`Config::listen_client_http_urls`] is set, HTTP.
    pub listen_client_urls: Vec<Url>,
    /// Addresses that serve only HTTP to clients.
    pub listen_client_http_urls: Vec<Url>,
    /// Addresses that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// Restrictions for requests from web pages.
    pub browser_rules: BrowserRules,
    /// Serves the protocol as JSON over HTTP.
    pub serves_json: bool,
    /// Settings of the web console, which is served only together with JSON; `None` disables it.
    pub console: Option<ConsoleConfig>,
    /// TLS settings for clients. Always present if a client URL uses TLS.
    pub client_tls: Option<TlsConfig>,
    /// TLS settings for peers. Always present if a peer URL of this member uses TLS.
    pub peer_tls: Option<TlsConfig>,
    /// Addresses that serve other members.
    pub listen_peer_urls: Vec<Url>,
    /// Whether failing to bind a peer socket is an error. True if the peer URLs were set explicitly, or once the member
    /// is known to have peers. Otherwise the member runs without peer sockets if the default port is taken.
    pub needs_peer_sockets: bool,
    /// Whether watchers can start below the compacted revision.
    pub compacted_start: CompactedStart,
    /// Determines whether a member without data creates a cluster or joins one.
    pub initial_cluster_state: InitialClusterState,
    /// Whether a member without data first listens for a call from an earlier cluster. False for the default peer URL,
    /// which no other machine can call, and in an embedded server.
    pub listens_for_its_cluster: bool,
    /// The password with which an empty store turns authentication on. With it, nobody is served without a login.
    pub root_password: Option<RootPassword>,
    /// Time after which systemd is told that the server has started, even if it still waits for its cluster.
    pub wait_cluster_ready_timeout: Duration,
    /// The file descriptors for connections and files.
    pub descriptors: DescriptorShare,
    /// Maximum number of concurrent streams on one client connection.
    pub max_concurrent_streams: u32,
    /// Keepalive settings of client connections.
    pub keepalive: Keepalive,
    /// Settings of scheduled snapshots, if there are any.
    pub snapshots: Option<SnapshotConfig>,
    /// Keeps a recent snapshot at `member/snap/db`.
    pub db_backup: bool,
    /// Prefix whose largest parts are exported as metrics.
    pub prefix_metrics: Option<String>,
    /// Interval of progress notifications; at least 100 ms.
    pub watch_progress_notify_interval: Duration,
    /// Lag above which a watcher counts as slow; 0 disables this.
    pub slow_watcher_time: Duration,
    /// Calls that take longer are logged.
    pub warning_unary_request_duration: Duration,
    /// Settings of the export of traces, if that is enabled.
    pub traces: Option<TraceConfig>,
    /// Level of detail of the metrics.
    pub metrics: MetricsLevel,
    /// Log settings. Only the binary reads them from the flags.
    pub log: LogConfig,
    /// Settings of the audit log, if there is one.
    pub audit: Option<AuditConfig>,
    /// Continues to serve reads after a disk failure, instead of ending the process.
    pub read_only_after_disk_failure: bool,
    /// Replaces damaged or lost data with that of the other members, instead of ending the process.
    pub auto_repair: bool,
    /// The source, for `stentor relay`.
    pub relay: Option<RelayConfig>,
    /// The database with the log; `None` for Raft.
    pub journal: Option<JournalConfig>,
}

/// Values of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialClusterState {
    /// Like `Auto`, but doesn't wait for members that don't respond.
    New,
    /// Joins a cluster, or resumes if there is data.
    Existing,
    /// Creates a cluster if all of its members are new, and otherwise joins it. Resumes if there is data.
    Auto,
}

/// Values of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsLevel {
    /// Basic metrics.
    Basic,
    /// Basic metrics and histograms of stream durations.
    Extensive,
}

/// Settings of the web console.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsoleConfig {
    /// Offers to edit, delete and restore keys. This only prevents accidents: the gateway accepts writes either way,
    /// and only permissions protect data.
    pub is_writable: bool,
}

impl Config {
    /// Reads the configuration from flags alone, without the environment. Ignores warnings.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if the flags are invalid, or only ask for help or the version.
    pub fn from_flags(flags: &[&str]) -> Result<Config, ConfigError> {
        match load(flags.iter().map(Into::into), [])? {
            ServerCommand::Run { config, .. } => Ok(*config),
            _ => Err(usage!("{flags:?} don't start a server")),
        }
    }

    /// Returns the folder with the store, which may be a volume of its own. `None` in memory.
    pub(crate) fn member_dir(&self) -> Option<PathBuf> {
        (!self.node.is_in_memory).then(|| self.data_dir.join(stentor_conventions::layout::MEMBER))
    }

    /// Returns where a browser finds the console, unless it is disabled or only served on unix sockets.
    pub(crate) fn console_url(&self) -> Option<String> {
        if self.console.is_none() || !self.serves_json {
            return None;
        }

        let urls = if self.listen_client_http_urls.is_empty() {
            &self.listen_client_urls
        } else {
            &self.listen_client_http_urls
        };
        let url = urls.iter().find(|url| url.socket().is_none())?;
        Some(format!("{}/ui/", self.reachable_url(url)))
    }

    /// Returns a URL at which a browser can reach a TCP listener. An address such as `0.0.0.0` is replaced with the
    /// matching advertised URL, or with localhost.
    fn reachable_url(&self, listener: &Url) -> String {
        if !values::is_everywhere(listener) {
            return listener.to_string();
        }

        for url in &self.node.advertise_client_urls {
            if url.socket().is_none()
                && url.is_secure() == listener.is_secure()
                && url.port() == listener.port()
            {
                return url.to_string();
            }
        }

        let scheme = if listener.is_secure() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://localhost:{}", listener.port())
    }
}
