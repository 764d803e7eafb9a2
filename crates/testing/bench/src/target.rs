//! The server under test.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use stentor_e2e::peers::Version;
use stentor_e2e::process::Server;
use tokio_rustls::rustls::ClientConfig;

use crate::account::{self, Cpu};
use crate::certificates::Certificates;
use crate::deployment::Deployment;
use crate::endpoint::Endpoint;
use crate::users::{Administrator, PASSWORD};

/// Flags for etcd: no quota or snapshot may interfere.
const ETCD_FLAGS: &[&str] = &["--quota-backend-bytes", "8589934592"];
const STENTOR_FLAGS: &[&str] = &["--quota-backend-bytes", "8589934592"];

/// Environment variable that limits the number of log entries before both servers flush them into the store.
const SNAPSHOT_COUNT: &str = "ETCD_SNAPSHOT_COUNT";

/// User and role of clients, if authentication is enabled.
const USER: &str = "app";

/// A server or cluster, with its processes.
pub struct Target {
    /// Name for the output.
    pub name: String,
    /// Endpoint for most clients.
    endpoint: Endpoint,
    /// Endpoints to spread many clients over. The first equals `endpoint`.
    endpoints: Vec<Endpoint>,
    /// Process ids of the members. Empty if they run elsewhere or belong to another user.
    pids: Vec<u32>,
    stentor: bool,
    /// Servers started by this program, in the order of `endpoints`.
    servers: Vec<Server>,
    /// Certificates of these servers, if they use TLS.
    certificates: Option<Certificates>,
    /// Stentor's binary, for relays in front of this server.
    pub relay_binary: Option<PathBuf>,
}

impl Target {
    /// Uses a running server, which can't be restarted. Its processes are found by their listening sockets. If any is
    /// on another machine, none is measured.
    ///
    /// # Errors
    /// There is no address.
    pub fn running(name: &str, addresses: Vec<SocketAddr>, pid: Option<u32>) -> Result<Target> {
        let listening = |a: &SocketAddr| a.ip().is_loopback().then(|| account::listening(a.port())).flatten();
        let found = || addresses.iter().map(listening).collect::<Option<Vec<_>>>().unwrap_or_default();
        let mut pids = pid.map_or_else(found, |pid| vec![pid]);
        pids.dedup();
        let endpoints: Vec<Endpoint> = addresses.into_iter().map(Endpoint::from).collect();
        Ok(Target {
            name: name.to_owned(),
            endpoint: endpoints.first().context("no address")?.clone(),
            endpoints,
            pids,
            stentor: false,
            servers: Vec::new(),
            certificates: None,
            relay_binary: None,
        })
    }

    /// Starts `members` servers with empty data directories as one cluster. They are killed when this is dropped.
    ///
    /// # Errors
    /// A server fails to start, or refuses to enable authentication.
    pub async fn start(binary: &Path, members: usize, deployment: Deployment) -> Result<Target> {
        let version = Version::of(binary)?;
        let (name, flags) = if version.stentor { ("Stentor", STENTOR_FLAGS) } else { ("etcd", ETCD_FLAGS) };
        let certificates = deployment.tls.then(Certificates::new).transpose()?;
        let tls_flags = certificates.as_ref().map(Certificates::server_flags).unwrap_or_default();
        let flags: Vec<&str> = flags.iter().copied().chain(tls_flags.iter().map(String::as_str)).collect();
        let servers = match (members, deployment.tls) {
            (0..=1, false) => vec![Server::start(binary, &flags)?],
            (0..=1, true) => vec![Server::start_https(binary, &flags)?],
            (_, false) => Server::start_cluster(binary, members, &flags)?,
            (_, true) => Server::start_https_cluster(binary, members, &flags)?,
        };
        let mut target = Target::of_servers(name, servers)?;
        target.encrypt(certificates.as_ref().map(Certificates::client));
        (target.stentor, target.certificates) = (version.stentor, certificates);
        target.relay_binary = version.stentor.then(|| binary.to_owned());
        if deployment.auth {
            target.authenticate().await?;
        }
        Ok(target)
    }

    /// Starts relays of this server that keep their copies in memory. They are killed when the result is dropped.
    ///
    /// # Errors
    /// Stentor's binary is unknown, the server needs TLS or a login, or a relay fails to start.
    pub fn start_relays(&self, count: usize) -> Result<Target> {
        let binary = self.relay_binary.as_ref().context("this workload starts relays: run `stentor-bench compare`")?;
        ensure!(
            self.endpoint.tls.is_none() && self.endpoint.token.is_none(),
            "relays are measured without --tls and --auth"
        );
        let source = format!("http://{}", self.endpoint.address);
        let relays = (0..count).map(|_| Server::start_relay(binary, &source, &["--data-dir="]));
        Target::of_servers("relay", relays.collect::<Result<_>>()?)
    }

    fn of_servers(name: &str, servers: Vec<Server>) -> Result<Target> {
        let addresses = servers
            .iter()
            .map(|server| Ok(server.endpoint().trim_start_matches(|c: char| !c.is_ascii_digit()).parse()?))
            .collect::<Result<Vec<SocketAddr>>>()?;
        let mut target = Target { servers, ..Target::running(name, addresses, None)? };
        target.find_processes()?;
        Ok(target)
    }

    /// Uses TLS for all connections, or none.
    pub fn encrypt(&mut self, tls: Option<Arc<ClientConfig>>) {
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.tls.clone_from(&tls));
        self.put_first(0);
    }

    /// Calls on behalf of a user from now on.
    ///
    /// # Errors
    /// The server refused the login.
    pub async fn log_in(&mut self, user: &str, password: &str) -> Result<()> {
        for endpoint in &mut self.endpoints {
            // A member knows the tokens that it has issued itself at once.
            endpoint.token = Some(Administrator::connect(endpoint).await?.log_in(user, password).await?);
        }
        self.put_first(0);
        Ok(())
    }

    /// Enables authentication, and logs in as a user with access to all keys.
    async fn authenticate(&mut self) -> Result<()> {
        let administrator = Administrator::connect(&self.endpoint).await?;
        administrator.add_root().await?;
        administrator.add_role(USER).await?;
        administrator.grant(USER, b"\0", vec![0]).await?;
        administrator.add_user(USER, true, USER).await?;
        administrator.enable().await?;
        self.log_in(USER, PASSWORD).await
    }

    fn find_processes(&mut self) -> Result<()> {
        let pids = self.servers.iter().map(|server| server.pid().context("a server has no process"));
        self.pids = pids.collect::<Result<_>>()?;
        Ok(())
    }

    /// Returns the endpoint for most clients.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the endpoints of all members.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns the certificates of servers that were started with TLS.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_ref()
    }

    /// Returns whether the processes can be measured.
    pub fn is_accounted(&self) -> bool {
        !self.pids.is_empty()
    }

    /// Returns whether the server is known to be Stentor.
    pub fn is_stentor(&self) -> bool {
        self.stentor
    }

    /// Returns whether [`Target::restart`] is possible.
    pub fn restarts(&self) -> bool {
        !self.servers.is_empty()
    }

    /// Moves a member to the front, so that clients with a single address use it.
    pub fn put_first(&mut self, member: usize) {
        if member < self.endpoints.len() {
            self.endpoints.swap(0, member);
            if self.servers.len() > member {
                self.servers.swap(0, member);
                self.pids.swap(0, member);
            }
        }
        self.endpoint = self.endpoints.first().unwrap_or(&self.endpoint).clone();
    }

    /// Kills and restarts the first member.
    ///
    /// # Errors
    /// It was not started by this program, or fails to restart.
    pub fn restart(&mut self) -> Result<()> {
        self.first()?.restart()?;
        self.find_processes()
    }

    /// Like [`Target::restart`], and makes the server flush its log into the store: both servers do so after a number
    /// of entries, here after one.
    ///
    /// # Errors
    /// As [`Target::restart`].
    pub fn restart_flushing(&mut self) -> Result<()> {
        self.first()?.set_variable(SNAPSHOT_COUNT, Some("1"));
        let restarted = self.restart();
        self.first()?.set_variable(SNAPSHOT_COUNT, None);
        restarted
    }

    /// Like [`Target::restart`], and evicts its data from the page cache, so that it is read from disk.
    ///
    /// # Errors
    /// As [`Target::restart`], or the data can't be read.
    pub fn restart_cold(&mut self) -> Result<()> {
        let server = self.first()?;
        server.kill();
        account::forget(&server.data_dir())?;
        self.restart()
    }

    /// Kills the first member. [`Target::restart`] brings it back; nothing can be measured in between.
    ///
    /// # Errors
    /// It was not started by this program.
    pub fn kill(&mut self) -> Result<()> {
        self.first()?.kill();
        Ok(())
    }

    fn first(&mut self) -> Result<&mut Server> {
        ensure!(
            self.endpoint.token.is_none(),
            "with authentication, no server can be restarted: it forgets the tokens"
        );
        let Some(server) = self.servers.first_mut() else { bail!("{} was not started by this program", self.name) };
        Ok(server)
    }

    /// Disk usage of its data in bytes.
    ///
    /// # Errors
    /// It was not started by this program.
    pub fn on_disk(&self) -> Result<u64> {
        if self.servers.is_empty() {
            bail!("{} was not started by this program", self.name);
        }
        self.servers.iter().map(|server| account::on_disk(&server.data_dir())).sum()
    }

    /// CPU time of each member so far. Empty if the processes are unknown.
    ///
    /// # Errors
    /// A process has ended.
    pub fn cpu(&self) -> Result<Vec<Cpu>> {
        let cpu = |pid: &u32| Cpu::of(*pid).with_context(|| format!("{} has ended", self.name));
        self.pids.iter().map(cpu).collect()
    }

    /// Resident memory of all members in bytes; 0 if the processes are unknown.
    ///
    /// # Errors
    /// A process has ended.
    pub fn resident(&self) -> Result<u64> {
        let resident = |pid: &u32| account::resident(*pid).with_context(|| format!("{} has ended", self.name));
        self.pids.iter().map(resident).sum()
    }

    /// Starts a measurement.
    ///
    /// # Errors
    /// A process has ended.
    pub fn meter(&self) -> Result<Meter<'_>> {
        Ok(Meter { target: self, servers: self.cpu()?, own: Cpu::own()?, start: std::time::Instant::now() })
    }
}

/// A measurement in progress.
pub struct Meter<'a> {
    target: &'a Target,
    servers: Vec<Cpu>,
    own: Cpu,
    start: std::time::Instant,
}

/// Usage during a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Used {
    /// CPU time of all members.
    pub server: Duration,
    /// CPU time of this program.
    pub own: Duration,
    /// Elapsed time.
    pub elapsed: Duration,
}

impl Used {
    /// Average number of CPUs used by this program.
    pub fn own_share(&self) -> f64 {
        self.own.as_secs_f64() / self.elapsed.as_secs_f64().max(1e-9)
    }
}

impl Meter<'_> {
    /// CPU time of each member since the start.
    ///
    /// # Errors
    /// A process has ended.
    pub fn members(&self) -> Result<Vec<Duration>> {
        Ok(self.target.cpu()?.iter().zip(&self.servers).map(|(now, before)| now.since(before)).collect())
    }

    /// Usage since the start.
    ///
    /// # Errors
    /// A process has ended.
    pub fn read(&self) -> Result<Used> {
        let server = self.members()?.iter().sum();
        Ok(Used { server, own: Cpu::own()?.since(&self.own), elapsed: self.start.elapsed() })
    }
}

/// Raises the file descriptor limit of this process and its servers to the maximum. Thousands of connections exceed the
/// usual default.
pub fn raise_open_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If the limit is too low, opening connections reports it.
    let _ = setrlimit(Resource::Nofile, limit);
}
