//! Server configuration from flags, environment variables and a YAML file, compatible with etcd.
//!
//! Flags take precedence over `STENTOR_` variables, and those over `ETCD_` variables. With `--config-file`, only the
//! file and `STENTOR_` variables are used.

mod access;
mod args;
mod audit;
mod bootstrap;
mod build;
pub(crate) mod cert_dir;
mod corruption;
mod demo;
pub(crate) mod embedded;
mod error;
mod file;
mod flags;
mod gates;
mod help;
mod journal;
mod log_rotation;
mod memory;
mod node;
mod quota;
pub(crate) mod relay;
mod secrets;
mod snapshots;
mod suites;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod tokens;
mod transport;
mod values;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use error::ConfigError;
pub use journal::JournalConfig;
pub use relay::RelayConfig;
pub use snapshots::SnapshotConfig;

use stentor_transport::tls_config::TlsConfig;
use stentor_transport::{BrowserRules, Keepalive, Url};
use stentor_watch::CompactedStart;
use tracing::level_filters::LevelFilter;

use args::Asked;
use error::usage;
use values::Values;

/// State of authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// Clients must log in.
    On,
    /// Every client may do everything.
    Off,
}

impl AuthState {
    /// Returns the flag with which `stentor salvage` accepts this state.
    pub(crate) fn flag(self) -> &'static str {
        match self {
            AuthState::On => "--accept-auth-on",
            AuthState::Off => "--accept-auth-off",
        }
    }
}

/// Action to take after parsing the command line.
#[derive(Debug)]
pub enum Command {
    /// Run the server.
    Run {
        /// Settings of the server.
        config: Box<Config>,
        /// Warnings to log first, one line each.
        warnings: Vec<String>,
    },
    /// Check the settings and the files that they name, and exit.
    Check {
        /// Settings of the server.
        config: Box<Config>,
        /// Warnings about them, one line each.
        warnings: Vec<String>,
    },
    /// Salvage the data directory, and exit.
    Salvage {
        /// Settings of the server that uses the directory.
        config: Box<Config>,
        /// Salvage it even if its cluster has other voters.
        is_forced: bool,
        /// The state of authentication that the operator accepts, if changes of it may be lost.
        accepted: Option<AuthState>,
    },
    /// Run a throw-away server with the data of an imaginary shop.
    Demo {
        /// Loopback address to listen on, or `None` for the default.
        listen: Option<SocketAddr>,
    },
    /// Manage the clusters in a database, and exit.
    Journal {
        /// The command to run.
        command: JournalCommand,
        /// The database, and the name of the cluster.
        journal: JournalConfig,
    },
    /// Print this text and exit with status 0.
    Print(String),
}

/// The commands of `stentor journal`.
#[derive(Debug, PartialEq, Eq)]
pub enum JournalCommand {
    /// Create an empty cluster, unless it exists.
    Create,
    /// Print the clusters.
    List,
    /// Create a cluster from a snapshot or a cache.
    Restore {
        /// The data directory with a snapshot to restore, or with a cache.
        from: PathBuf,
    },
    /// Delete a cluster.
    Delete {
        /// If false, only print what would be deleted.
        is_forced: bool,
    },
}

/// Validated settings of the server.
#[derive(Clone, Debug)]
pub struct Config {
    /// Settings of the member.
    pub node: stentor_node::Settings,
    /// Data directory, which is created if it doesn't exist. Empty if the data is in memory.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log.
    pub wal_dir: PathBuf,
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
    pub console: Option<crate::console::Settings>,
    /// TLS settings for clients. Always present if a client URL uses TLS.
    pub client_tls: Option<TlsConfig>,
    /// TLS settings for peers. Always present if a peer URL of this member uses TLS.
    pub peer_tls: Option<TlsConfig>,
    /// Addresses that serve other members.
    pub listen_peer_urls: Vec<Url>,
    /// False if the peer URLs are only defaults: a single member then runs without them if the port is taken.
    pub listens_for_peers: bool,
    /// Whether watchers that have missed nothing can start below the compacted revision.
    pub compacted_start: CompactedStart,
    /// Lets a learner serve watches and serializable reads.
    pub learner_serves: bool,
    /// Determines whether a member without data creates a cluster or joins one.
    pub initial_cluster_state: InitialClusterState,
    /// Time after which systemd is told that the server has started, even if it still waits for its cluster.
    pub wait_cluster_ready_timeout: Duration,
    /// Maximum number of concurrent streams on one client connection.
    pub max_concurrent_streams: u32,
    /// Keepalive settings of client connections.
    pub keepalive: Keepalive,
    /// Settings of scheduled snapshots, if there are any.
    pub snapshots: Option<SnapshotConfig>,
    /// Prefix whose largest parts are exported as metrics.
    pub prefix_metrics: Option<String>,
    /// Interval of progress notifications; at least 100 ms.
    pub watch_progress_notify_interval: Duration,
    /// Lag above which a watcher counts as slow; 0 disables this.
    pub slow_watcher_time: Duration,
    /// Calls that take longer are logged.
    pub warning_unary_request_duration: Duration,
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
    /// Creates a cluster, or resumes if there is data.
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

/// Log settings, from the `--log-` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The least severe level that is logged.
    pub level: LevelFilter,
    /// Format of log lines.
    pub format: LogFormat,
    /// Destinations; never empty.
    pub outputs: Vec<LogOutput>,
    /// Rotation of log files, if enabled.
    pub rotation: Option<LogRotation>,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            level: LevelFilter::INFO,
            format: LogFormat::Json,
            outputs: vec![LogOutput::Stderr],
            rotation: None,
        }
    }
}

/// Settings of the audit log, from the `--audit-log` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditConfig {
    /// File to which records are appended.
    pub path: PathBuf,
    /// Also records successful reads.
    pub reads: bool,
    /// Refuses writes while the file can't be written.
    pub is_required: bool,
    /// Time without progress after which calls no longer wait for the disk.
    pub stuck_time: Duration,
    /// Records only operations on keys with one of these prefixes, and calls that don't access keys. Empty for all
    /// keys.
    pub prefixes: Vec<Vec<u8>>,
    /// Rotation of the file, if enabled.
    pub rotation: Option<LogRotation>,
}

/// Settings of log rotation, from `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRotation {
    /// Size in bytes at which a new file is started.
    pub max_size: u64,
    /// Age at which an old file is removed; `None` for no limit.
    pub max_age: Option<Duration>,
    /// Maximum number of old files; `None` for no limit.
    pub max_backups: Option<usize>,
    /// Uses local time instead of UTC in the names of old files.
    pub local_time: bool,
    /// Compresses old files with gzip.
    pub compress: bool,
}

/// Values of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// JSON, one object per line.
    Json,
    /// Human-readable text.
    Console,
}

/// Destination of log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, to which lines are appended.
    File(PathBuf),
}

impl Config {
    /// Reads the configuration from flags alone, without the environment. Ignores warnings.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if the flags are invalid, or only ask for help or the version.
    pub fn from_flags(flags: &[&str]) -> Result<Config, ConfigError> {
        match load(flags.iter().map(Into::into), [])? {
            Command::Run { config, .. } => Ok(*config),
            _ => Err(usage!("{flags:?} don't start a server")),
        }
    }

    /// Returns where a browser finds the console, unless it is disabled or only served on unix sockets.
    pub(crate) fn console_url(&self) -> Option<String> {
        self.console.filter(|_| self.serves_json)?;
        let urls = if self.listen_client_http_urls.is_empty() {
            &self.listen_client_urls
        } else {
            &self.listen_client_http_urls
        };
        let url = urls.iter().find(|url| url.socket().is_none())?;
        if !values::is_everywhere(url) {
            return Some(format!("{url}/ui/"));
        }
        // A browser can't connect to all addresses.
        let is_alike = |other: &&Url| other.socket().is_none() && other.is_secure() == url.is_secure();
        Some(match self.node.advertise_client_urls.iter().filter(is_alike).find(|other| other.port() == url.port()) {
            Some(advertised) => format!("{advertised}/ui/"),
            None => format!("{}://localhost:{}/ui/", if url.is_secure() { "https" } else { "http" }, url.port()),
        })
    }
}

/// Reads the configuration from the arguments after the program's name, the environment, and the configuration file if
/// one is given.
///
/// # Errors
/// Returns a [`ConfigError`] with a message of one line and the exit status.
pub fn load(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Command, ConfigError> {
    let args = args
        .into_iter()
        .map(|arg| arg.into_string().map_err(|arg| usage!("argument {arg:?} is not UTF-8")))
        .collect::<Result<Vec<_>, _>>();
    // Variables of other programs may not be valid text, but those for this server must be.
    let env: Vec<_> = env
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    args.and_then(|args| parse(args, &env)).map_err(ConfigError::without_secrets)
}

fn parse(mut args: Vec<String>, env: &[(String, String)]) -> Result<Command, ConfigError> {
    if args.first().is_some_and(|first| first == "demo") {
        return demo::read(&args[1..]);
    }
    let is_command = |first: &String| ["relay", "salvage", "journal"].contains(&first.as_str());
    let command = if args.first().is_some_and(is_command) { args.remove(0) } else { String::new() };
    let is_relay = command == "relay";
    let is_salvage = command == "salvage";
    let is_journal = command == "journal";
    let verb = args.first().is_some_and(|verb| is_journal && !verb.starts_with('-')).then(|| args.remove(0));
    // These are no flags of the server, so that neither a variable nor a file can set them.
    let is_forced = (is_salvage || verb.as_deref() == Some("delete"))
        && args.extract_if(.., |arg| arg == "--force" || arg == "-force").count() > 0;
    let is_given = |state: &AuthState| is_salvage && args.iter().any(|arg| arg == state.flag());
    let accepted = [AuthState::On, AuthState::Off].into_iter().find(is_given);
    args.retain(|arg| accepted.is_none_or(|state| *arg != state.flag()));
    let args = &args[..];

    let mut by_flag = Values::default();
    let is_check = match args::read_args(args, &mut by_flag)? {
        Asked::Version => return Ok(Command::Print(crate::version::text())),
        Asked::Help if is_salvage => return Ok(Command::Print(help::SALVAGE.to_owned())),
        Asked::Help if is_journal => return Ok(Command::Print(help::JOURNAL.to_owned())),
        Asked::Help => return Ok(Command::Print(help::text())),
        asked => asked == Asked::Check,
    };
    let variable = |wanted: &str| env.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone());
    let path = if by_flag.is_given("config-file") {
        by_flag.text("config-file").to_owned()
    } else {
        ["STENTOR_CONFIG_FILE", "ETCD_CONFIG_FILE"]
            .into_iter()
            .filter_map(variable)
            .find(|path| !path.is_empty())
            .unwrap_or_default()
    };
    let mut values = Values::default();
    let mut warnings;
    if path.is_empty() {
        warnings = args::read_env(env, &[args::ETCD, args::STENTOR], &mut values)?;
        // The arguments are read again, since they take precedence over the environment.
        args::read_args(args, &mut values)?;
    } else {
        warnings = file::read_file(&path, &mut values)?;
        // Unlike flags, these can't be left over from etcd, which would have ignored them.
        warnings.extend(args::read_env(env, &[args::STENTOR], &mut values)?);
        if is_journal {
            args::read_args(args, &mut values)?;
        } else if let Some(name) = by_flag.names().find(|name| name.starts_with("journal")) {
            // The member would serve another cluster than the operator expects.
            let variable = args::variable(name, args::STENTOR);
            return Err(usage!(
                "--{name} can't be combined with a configuration file: set it there, or use {variable}"
            ));
        }
        warnings.extend(by_flag.names().filter(|name| *name != "config-file").map(|name| {
            let variable = args::variable(name, args::STENTOR);
            format!("--{name} is ignored, because there is a configuration file: set it there, or use {variable}")
        }));
    }
    journal::check_flags(&values, is_relay)?;
    cert_dir::derive(&mut values)?;
    if !path.is_empty() {
        // On the command line, etcd requires this flag with --listen-client-urls, but not in a file.
        values.derive("advertise-client-urls", flags::default("advertise-client-urls"));
    }
    bootstrap::relax_if_done(&mut values, &mut warnings);
    let config = relay::relay(&values, is_relay, build::build(&values, &mut warnings)?)?;
    let config = journal::journal(&values, &variable, config)?;
    if is_journal && !is_check {
        return journal_command(verb.as_deref(), is_forced, &by_flag, config);
    }
    if is_salvage && config.journal.is_some() {
        return Err(usage!(
            "a member on a journal has only a cache, which it replaces if it is damaged: start the member"
        ));
    }
    let config = Box::new(Config { log: build::log(&values, &mut warnings)?, ..config });
    if secrets::hide(by_flag.text("journal")) != by_flag.text("journal") {
        warnings.push("other users can see the password in --journal: use PGPASSFILE or STENTOR_JOURNAL".into());
    }
    let warnings = warnings.iter().map(|warning| secrets::hide(warning)).collect();
    Ok(match (is_check, is_salvage) {
        (true, _) => Command::Check { config, warnings },
        (false, true) => Command::Salvage { config, is_forced, accepted },
        (false, false) => Command::Run { config, warnings },
    })
}

/// Returns the command `stentor journal VERB`.
fn journal_command(
    verb: Option<&str>,
    is_forced: bool,
    by_flag: &Values,
    config: Config,
) -> Result<Command, ConfigError> {
    // A variable or a file may name the cluster or the cache of a running member, which is rarely what is meant.
    let command = match verb {
        Some("create") => JournalCommand::Create,
        Some("list") => JournalCommand::List,
        Some("restore") if by_flag.has("data-dir") => JournalCommand::Restore { from: config.data_dir },
        Some("restore") => {
            return Err(usage!("`stentor journal restore` needs the flag --data-dir, with what to restore"));
        }
        Some("delete") if by_flag.is_given("journal-cluster") => JournalCommand::Delete { is_forced },
        Some("delete") => return Err(usage!("`stentor journal delete` needs the flag --journal-cluster")),
        _ => {
            return Err(usage!(
                "`stentor journal` needs one of the commands create, list, restore and delete (--help explains them)"
            ));
        }
    };
    match config.journal {
        Some(journal) => Ok(Command::Journal { command, journal }),
        None => Err(usage!("`stentor journal` needs the database: set --journal")),
    }
}
