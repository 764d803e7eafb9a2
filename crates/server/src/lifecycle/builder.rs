//! The settings of a server inside another program.

use std::net::TcpListener;
use std::num::NonZeroUsize;
use std::path::Path;

use parking_lot::Mutex;
use stentor_node::{Disks, Environment};
use stentor_transport::MemoryPort;
use tracing::warn;

use super::{Error, Host, Server, ServerFailure, Threads};
use crate::config::embedded::Embedding;
use crate::config::flags::{self, Flag, Text};
use crate::config::{Config, ConfigError, DescriptorShare};
#[cfg(feature = "rocksdb")]
use crate::data_dir::knows_members;

/// Configures and starts a [`Server`].
///
/// ```no_run
/// # async fn example() -> Result<(), stentor_server::Error> {
/// let server = stentor_server::Server::builder()
///     .data_dir("data")
///     .listen("127.0.0.1:2379")
///     .flags(["--auto-compaction-retention=1h", "--audit-log=audit.jsonl"])
///     .start()
///     .await?;
/// # Ok(())
/// # }
/// ```
///
/// The settings are those of the program `stentor`, and `stentor --help` lists them all. Common ones have a method,
/// which names its flag; the others are set by [`flags`](Self::flags) or a [`config_file`](Self::config_file). Errors
/// name the flags. There are four differences from the program:
///
/// - There is no default place for the data: call [`data_dir`](Self::data_dir) or [`in_memory`](Self::in_memory), even
///   with a [`journal`](Self::journal).
/// - No socket is opened unless a setting asks for it.
/// - Environment variables such as `ETCD_NAME` are never read.
/// - Settings that have no effect or that the program warns about are refused: see
///   [`allow_warnings`](Self::allow_warnings).
#[derive(Debug, Default)]
#[must_use = "a builder does nothing until `start` or `spawn` is called"]
pub struct ServerBuilder {
    embedding: Embedding,
    listen: Vec<String>,
    peer_listener: Option<TcpListener>,
    allows_warnings: bool,
    threads: Threads,
    /// The first invalid argument of a builder method. It is reported when the server starts.
    invalid: Option<ConfigError>,
}

impl ServerBuilder {
    /// Keeps the data in this directory, which is created if it is missing (`--data-dir`). Only one server can use it
    /// at a time. Needs the feature `rocksdb`.
    ///
    /// A directory of etcd or of the crate `stentor-watch` is refused. Other files in the directory are ignored.
    pub fn data_dir(self, path: impl AsRef<Path>) -> Self {
        self.path(flags::DATA_DIR, path.as_ref())
    }

    /// Keeps the data in memory, so that it is lost when the server stops. A member of a cluster gets it back from the
    /// others, as long as a majority has kept running.
    pub fn in_memory(mut self) -> Self {
        self.embedding.is_in_memory = true;
        self
    }

    /// Also serves clients on a socket (`--listen-client-urls`). Each call adds one.
    ///
    /// `address` is `HOST:PORT` for plain text, or a URL with the scheme `http`, `https`, `unix` or `unixs`. Port 0
    /// selects a free port, which [`Server::client_urls`] returns.
    pub fn listen(mut self, address: impl AsRef<str>) -> Self {
        self.listen.push(url(address.as_ref()));
        let urls = self.listen.join(",");
        self.flag(flags::LISTEN_CLIENT_URLS, &urls)
    }

    /// Sets the address that the list of members gives to clients (`--advertise-client-urls`). By default these are the
    /// addresses of [`listen`](Self::listen), so it is only required if one of them is `0.0.0.0` or `[::]`.
    ///
    /// The address may be that of a proxy, so it opens no socket, and `https://` doesn't enable TLS.
    pub fn advertise(self, address: impl AsRef<str>) -> Self {
        self.flag(flags::ADVERTISE_CLIENT_URLS, &url(address.as_ref()))
    }

    /// Sets the name of this member, which must be unique within its cluster (`--name`); `default` by default.
    pub fn name(self, name: impl AsRef<str>) -> Self {
        self.flag(flags::NAME, name.as_ref())
    }

    /// Makes the server a member of a cluster (`--initial-cluster`). `members` are the names of all members, this one
    /// included, and the addresses at which they reach each other, as `HOST:PORT` or URLs. The cluster remembers these
    /// addresses, so they must stay the same across restarts.
    ///
    /// The member listens for the others at its own address, unless [`listen_for_peers`](Self::listen_for_peers) or
    /// [`peer_listener`](Self::peer_listener) is used. Anyone who can reach that address can read and change all data,
    /// unless it requires certificates: see [`cert_dir`](Self::cert_dir).
    ///
    /// [`start`](Self::start) waits for a majority, and at the first start for all members, so start several members of
    /// one process with
    /// [`spawn`](Self::spawn):
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), stentor_server::Error> {
    /// use stentor_server::Server;
    ///
    /// let members = [("a", "127.0.0.1:2381"), ("b", "127.0.0.1:2382"), ("c", "127.0.0.1:2383")];
    /// let mut servers = Vec::new();
    /// for (name, _) in members {
    ///     servers.push(Server::builder().name(name).data_dir(name).initial_cluster(members).spawn()?);
    /// }
    /// for server in &servers {
    ///     server.ready().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn initial_cluster(
        self,
        members: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Self {
        let members = members
            .into_iter()
            .map(|(name, address)| format!("{}={}", name.as_ref(), url(address.as_ref())));
        self.flag(
            flags::INITIAL_CLUSTER,
            &members.collect::<Vec<_>>().join(","),
        )
    }

    /// Joins the running cluster in [`initial_cluster`](Self::initial_cluster) instead of creating it
    /// (`--initial-cluster-state=existing`). Call [`Client::member_add`](stentor_client::Client::member_add) first. A
    /// member that has data resumes, with or without this setting.
    pub fn join_existing(self) -> Self {
        self.flag(flags::INITIAL_CLUSTER_STATE, "existing")
    }

    /// Listens for other members at this `HOST:PORT` or URL (`--listen-peer-urls`). A server that starts alone needs
    /// this before members can be added to it.
    pub fn listen_for_peers(self, address: impl AsRef<str>) -> Self {
        self.flag(flags::LISTEN_PEER_URLS, &url(address.as_ref()))
    }

    /// Listens for other members on a socket that is already bound. This is the way to let the system choose their
    /// ports: bind one socket for each member, and put their addresses into [`initial_cluster`](Self::initial_cluster).
    pub fn peer_listener(mut self, listener: TcpListener) -> Self {
        self.peer_listener = Some(listener);
        self
    }

    /// Makes the server a relay of the Stentor or etcd cluster with these endpoints (`--source`). A relay keeps a copy,
    /// serves reads and watches from it, and forwards writes.
    ///
    /// By default, a read asks the source whether the copy is up to date. So while the source is down, reads time out
    /// like writes, unless they are [`serializable`](stentor_client::request::Get::serializable).
    pub fn relay(self, source: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let endpoints: Vec<_> = source
            .into_iter()
            .map(|endpoint| endpoint.as_ref().to_owned())
            .collect();
        self.flag(flags::SOURCE, &endpoints.join(","))
    }

    /// Keeps the data in a PostgreSQL database instead of using Raft (`--journal`). All servers with the same database
    /// form a cluster; the flag `--journal-cluster` tells several apart. Needs the feature `postgres`.
    ///
    /// The server holds only a local store, in [`data_dir`](Self::data_dir) or [`in_memory`](Self::in_memory).
    /// Variables such as `PGPASSWORD` are not read. [`start`](Self::start) logs the reason and waits while the database
    /// can't be used, or until the cluster is [created](Self::create_journal).
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), stentor_server::Error> {
    /// let url = "postgres://stentor@db.example.com/stentor?sslmode=verify-full&passfile=/etc/app/pgpass";
    /// let server = stentor_server::Server::builder().journal(url).in_memory().start().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn journal(self, connection_string: impl AsRef<str>) -> Self {
        self.flag(flags::JOURNAL, connection_string.as_ref())
    }

    /// Requires TLS with certificates from clients and other members (`--cert-dir`). The directory has the files
    /// `ca.crt`, `tls.crt` and `tls.key`, which `stentorctl cert` creates. Needs the feature `tls`.
    ///
    /// Write addresses as `https://HOST:PORT` then. As in the program, settings that aren't given follow from the
    /// certificate: the server takes the name that has its host in [`initial_cluster`](Self::initial_cluster), and
    /// listens on all addresses of the machine, with port 2379 for clients.
    pub fn cert_dir(self, path: impl AsRef<Path>) -> Self {
        self.path(flags::CERT_DIR, path.as_ref())
    }

    /// Adds flags of the program `stentor`, such as `["--max-txn-ops=512"]` or `["--max-txn-ops", "512"]`. If a setting
    /// is given twice, by a flag or a method, the later one counts.
    ///
    /// A flag that only adjusts a feature doesn't enable it: `--tls-min-version` is accepted without TLS, for example.
    pub fn flags(mut self, flags: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let command_line = flags.into_iter().map(|flag| flag.as_ref().to_owned());
        self.embedding.flags.push(command_line.collect());
        self
    }

    /// Reads settings from a YAML file whose keys are the names of the flags (`--config-file`). All other settings of
    /// this builder take precedence over it.
    pub fn config_file(self, path: impl AsRef<Path>) -> Self {
        self.path(flags::CONFIG_FILE, path.as_ref())
    }

    /// Starts the server despite warnings about its settings, and logs them instead.
    ///
    /// By default they are errors, since a program may have no log. Examples are a URL without TLS although
    /// certificates are set, `--unsafe-no-fsync`, and flags that have no effect here, such as `--log-level`.
    pub fn allow_warnings(mut self) -> Self {
        self.allows_warnings = true;
        self
    }

    /// Sets the number of threads that serve calls; by default one for each processor. The server has a few more, which
    /// mostly wait for the disk.
    pub fn worker_threads(mut self, count: NonZeroUsize) -> Self {
        self.threads.workers = Some(count.get());
        self
    }

    /// Limits the file descriptors for the server's connections and files. The default is the limit of the process.
    /// Set a lower one to reserve descriptors for the rest of your program.
    ///
    /// A server needs 328, and a lower number counts as that.
    pub fn max_open_files(mut self, count: u64) -> Self {
        self.embedding.descriptors = DescriptorShare::AtMost(count);
        self
    }

    /// Starts the server, and waits until it is [ready](Server::ready). For a member of a cluster, that needs a
    /// majority to be running, and there is no time limit.
    ///
    /// # Errors
    /// Returns the errors of [`spawn`](Self::spawn) and [`Server::ready`]. Nothing is left running.
    ///
    /// # Cancel safety
    /// Dropping the future [drops the server](Server#dropping). Its directory can be used again.
    pub async fn start(self) -> Result<Server, Error> {
        let server = self.spawn()?;
        server.ready().await?;
        Ok(server)
    }

    /// Creates an empty cluster in the database of [`journal`](Self::journal), like `stentor journal create`, and
    /// starts no server. Returns false, and changes nothing, if the cluster exists. Needs a tokio runtime.
    ///
    /// Call this when your program is installed, **not at each start**. An instance that started while the database is
    /// being restored would create an empty cluster in place of the real one.
    ///
    /// # Errors
    /// Fails if a setting is invalid, if the database can't be used, or if it has only parts of the cluster.
    ///
    /// # Cancel safety
    /// The cluster may have been created or not. It is safe to call this again.
    pub async fn create_journal(self) -> Result<bool, Error> {
        let (config, _) = self.finish()?;
        let Some(journal) = config.journal else {
            let missing = ConfigError::Usage("there is no database: call `journal`".to_owned());
            return Err(ServerFailure::Config(missing).into());
        };

        let database = journal.database();
        let created = stentor_node::journal::create(&*database, &Environment::system()).await;
        Ok(created.map_err(ServerFailure::Journal)?)
    }

    /// Checks the settings, and starts the server in the background. This needs no runtime. Errors of the start itself,
    /// such as an address in use, are returned by [`Server::ready`].
    ///
    /// # Errors
    /// Returns [`ErrorKind::Settings`](crate::ErrorKind::Settings) if a setting is invalid or refused, and
    /// [`ErrorKind::Other`](crate::ErrorKind::Other) if no thread can be started.
    pub fn spawn(self) -> Result<Server, Error> {
        let threads = self.threads;
        let (config, host) = self.finish()?;
        Server::spawn(config, host, threads)
    }

    /// Starts the server as a task of the current runtime, on disks and a port that outlive it. For the testkit.
    #[doc(hidden)]
    pub fn spawn_task(
        self,
        disks: Disks,
        port: MemoryPort,
        environment: Environment,
    ) -> Result<Server, Error> {
        let (config, host) = self.in_memory().finish()?;
        let host = Host { port, ..host };
        Ok(Server::spawn_task(config, host, disks, environment))
    }

    /// Validates the settings, and returns them with the state that the server shares with its runs.
    fn finish(self) -> Result<(Config, Host), ServerFailure> {
        if let Some(error) = self.invalid {
            return Err(error.into());
        }

        let peer_address = match &self.peer_listener {
            Some(listener) => Some(listener.local_addr()?),
            None => None,
        };
        let (config, warnings) = self.embedding.load(peer_address, knows_members)?;

        if !warnings.is_empty() && !self.allows_warnings {
            let why = format!(
                "{}. Change these settings, or call `allow_warnings`",
                warnings.join(". ")
            );
            return Err(ConfigError::Refused(why).into());
        }
        for warning in warnings {
            warn!("{warning}");
        }

        let host = Host {
            peer_listener: Mutex::new(self.peer_listener),
            ..Host::default()
        };
        Ok((config, host))
    }

    fn flag<T>(self, flag: Flag<T>, value: &str) -> Self {
        if value.is_empty() {
            // An empty flag would select the default.
            return self.refuse(format!("--{flag} is empty"));
        }
        self.flags([format!("--{flag}={value}")])
    }

    fn path(self, flag: Flag<Text>, path: &Path) -> Self {
        match path.to_str() {
            Some(text) => self.flag(flag, text),
            None => self.refuse(format!("--{flag}: {} is not UTF-8", path.display())),
        }
    }

    fn refuse(mut self, why: String) -> Self {
        self.invalid.get_or_insert(ConfigError::Usage(why));
        self
    }
}

/// Without RocksDB, no data directory can be read.
#[cfg(not(feature = "rocksdb"))]
fn knows_members(_data_dir: &Path, _wal_dir: &Path) -> bool {
    false
}

fn url(address: &str) -> String {
    if address.contains("://") {
        address.to_owned()
    } else {
        format!("http://{address}")
    }
}
