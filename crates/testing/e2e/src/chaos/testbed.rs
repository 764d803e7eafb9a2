//! Three server processes, the links between them, and their disks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{ENDS_WITH_PARENT, Processes, Server, free_port};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::Options;
use super::database::ReplicatedPostgres;
use super::disk::Disk;
use crate::client::Client;

/// Number of members.
pub(super) const MEMBERS: usize = 3;
/// Timeout for events that must happen eventually. It only determines when a run is given up.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Log messages of a member that has stopped writing, by cause.
const STOPPED_MESSAGES: [&str; 2] = ["can't write to the log", "can't apply writes to the store"];
const FULL_DISK_MESSAGES: [&str; 3] = ["no space left", "no room on the disk", "No space left"];

/// Options for starting members.
pub(super) struct TestbedSetup {
    /// Flags in addition to names, addresses and directories.
    pub(super) flags: &'static [&'static str],
    /// Serves clients with TLS on an additional port, with a generated certificate.
    pub(super) has_tls: bool,
    /// Limit of open files; `None` keeps the limit of this process.
    pub(super) open_files: Option<u64>,
    /// Size of each member's disk, in the notation of tmpfs.
    pub(super) disk_size: &'static str,
}

impl TestbedSetup {
    /// Sets the limits and the ports of a server. Returns its client URL with TLS, if that is enabled.
    pub(super) fn apply(&self, server: &mut Server) -> Option<String> {
        server.wrapper = ENDS_WITH_PARENT.map(String::from).into();
        if let Some(limit) = self.open_files {
            // This sets the hard limit as well, so that the server can't raise its own limit.
            server
                .wrapper
                .extend(["prlimit".to_owned(), format!("--nofile={limit}")]);
        }

        if !self.has_tls {
            return None;
        }
        let url = format!("https://127.0.0.1:{}", free_port());
        let flag = format!("--listen-client-urls={},{url}", server.endpoint());
        server.flags.extend([flag, "--auto-tls".to_owned()]);
        Some(url)
    }
}

/// A member of the cluster.
pub(super) struct TestbedMember {
    pub(super) name: String,
    pub(super) client: Client,
    /// Client URL: `http://HOST:PORT`.
    pub(super) endpoint: String,
    /// Client URL with TLS, if enabled.
    pub(super) tls_endpoint: Option<String>,
    /// Actual peer address, behind the proxy.
    pub(super) peer_endpoint: String,
    disk: Option<Arc<Disk>>,
}

/// A cluster, with the disks and the database that faults can hit.
pub(super) struct Testbed {
    /// Dropped first, before their disks.
    pub(super) processes: Processes,
    pub(super) members: Vec<TestbedMember>,
    /// Missing if the members use Raft.
    pub(super) database: Option<ReplicatedPostgres>,
    /// Observed leaders by term.
    pub(super) leaders: BTreeMap<u64, u64>,
}

impl Testbed {
    /// Creates the cluster with data in `directory`, without starting it.
    pub(super) fn new(
        options: &Options,
        setup: &TestbedSetup,
        directory: &Path,
    ) -> Result<Testbed> {
        let mut processes = Processes::new(&options.server, MEMBERS, setup.flags)?;
        let database = match &options.postgres {
            Some(programs) => Some(ReplicatedPostgres::start(programs, &options.server)?),
            None => None,
        };
        if database.is_none() {
            processes = processes.with_network()?;
        }

        let mut members = Vec::new();
        for (member, server) in processes.servers.iter_mut().enumerate() {
            members.push(TestbedMember::new(server, options, setup, directory)?);
            if let Some(database) = &database {
                server.use_journal(&database.url(member));
            }
        }
        processes.tokens = members
            .iter()
            .map(|member| member.client.token.clone())
            .collect();

        Ok(Testbed {
            processes,
            members,
            database,
            leaders: BTreeMap::new(),
        })
    }

    /// Returns a client of each member.
    pub(super) fn clients(&self) -> Vec<Client> {
        self.members
            .iter()
            .map(|member| member.client.clone())
            .collect()
    }

    /// Returns the client URL of each member.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.endpoint.clone())
            .collect()
    }

    /// Starts all members, and waits until they are healthy.
    pub(super) async fn start(&mut self) -> Result<()> {
        for member in 0..MEMBERS {
            self.processes.spawn(member)?;
        }
        self.wait_until_healthy().await
    }

    /// Stops all members, and copies the logs and data that would otherwise be deleted at the end of the run.
    pub(super) fn keep(&mut self, directory: &Path) {
        if let Some(database) = &self.database {
            database.keep_logs(directory);
        }

        for (member, server) in self.members.iter().zip(&mut self.processes.servers) {
            server.kill();
            // Best effort: this must not hide the actual failure.
            let _ = std::fs::copy(
                server.log_file(),
                directory.join(format!("{}.log", member.name)),
            );
            if let Some(disk) = &member.disk {
                disk.keep(&directory.join(format!("{}.kept", member.name)));
            }
        }
    }

    /// Waits until every member serves a linearizable read.
    pub(super) async fn wait_until_healthy(&mut self) -> Result<()> {
        self.wait_until_healthy_within(TIMEOUT).await
    }

    /// Like [`Testbed::wait_until_healthy`], with another time limit.
    pub(super) async fn wait_until_healthy_within(&mut self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        for member in 0..MEMBERS {
            while !is_serving(&self.members[member].client).await {
                self.is_alive(member)?;
                ensure!(
                    Instant::now() < deadline,
                    "m{member} doesn't respond {limit:?} after the last fault"
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        self.leader().await.map(drop)
    }

    /// Returns the leader, and records its term. All members must be reachable.
    pub(super) async fn leader(&mut self) -> Result<usize> {
        let leader = self.processes.leader(&self.processes.members()).await?;
        if let Ok(status) = self.processes.status(leader).await
            && status.leader != 0
        {
            self.leaders.insert(status.raft_term, status.leader);
        }
        Ok(leader)
    }

    pub(super) fn database(&self) -> Result<&ReplicatedPostgres> {
        self.database
            .as_ref()
            .context("the cluster has no database")
    }

    /// Returns an error if the process of a member is not running.
    pub(super) fn is_alive(&mut self, member: usize) -> Result<()> {
        let ended = self.processes[member].exit_status()?;
        ensure!(
            ended.is_none(),
            "m{member} has ended unexpectedly: {ended:?}"
        );
        Ok(())
    }

    /// Counts the matching log lines of all members, in all their starts.
    pub(super) fn logged(&self, what: &str) -> Result<u64> {
        let mut count = 0;
        for server in &self.processes.servers {
            let log = std::fs::read_to_string(server.log_file())?;
            count += log.lines().filter(|line| line.contains(what)).count() as u64;
        }
        Ok(count)
    }

    /// Returns how often a member has logged that its disk is full, since its latest start.
    pub(super) fn full_disk_reports(&self, member: usize) -> usize {
        let log = self.processes[member].log();
        log.lines().filter(|line| reports_full_disk(line)).count()
    }
}

/// Returns whether a log line says that the member has stopped writing because its disk is full.
fn reports_full_disk(line: &str) -> bool {
    STOPPED_MESSAGES.iter().any(|text| line.contains(text))
        && FULL_DISK_MESSAGES.iter().any(|text| line.contains(text))
}

impl TestbedMember {
    /// Gives a server its place in `directory`, on a private disk if possible, and applies the setup to it.
    fn new(
        server: &mut Server,
        options: &Options,
        setup: &TestbedSetup,
        directory: &Path,
    ) -> Result<TestbedMember> {
        let peer = server.peer.clone().context("no peer URL")?;
        let endpoint = server.endpoint();

        let place = directory.join(&peer.name);
        let disk = if options.own_mounts {
            Some(Arc::new(Disk::mount(&place, setup.disk_size)?))
        } else {
            None
        };
        server.set_data_dir(place.join("data"));
        let tls_endpoint = setup.apply(server);

        Ok(TestbedMember {
            name: peer.name,
            client: Client::lazy(&endpoint)?,
            endpoint,
            tls_endpoint,
            peer_endpoint: peer.listen_url,
            disk,
        })
    }

    /// Returns the disk of the member.
    pub(super) fn disk(&self) -> Result<&Arc<Disk>> {
        self.disk.as_ref().context("the member has no private disk")
    }
}

/// Returns the physical memory used by a server, in bytes.
pub(super) fn memory(server: &Server) -> Result<u64> {
    let process = server.pid().context("the process is not running")?;
    Ok(process_status(process, "VmRSS:")? << 10)
}

/// Returns a number from the status of a process in /proc.
pub(super) fn process_status(process: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let number = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(number
        .with_context(|| format!("process {process} has no {field}"))?
        .parse()?)
}

/// A response of /metrics.
#[derive(Default)]
pub(super) struct Metrics(pub(super) String);

impl Metrics {
    /// Asks the server at `HOST:PORT`, for at most [`TIMEOUT`].
    pub(super) async fn fetch(address: &str) -> Result<Metrics> {
        let mut socket = TcpStream::connect(address).await?;
        socket
            .write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
            .await?;
        let mut text = String::new();
        timeout(TIMEOUT, socket.read_to_string(&mut text)).await??;
        Ok(Metrics(text))
    }

    /// Returns the value of a metric, whose name includes any labels.
    pub(super) fn get(&self, name: &str) -> Option<f64> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?
            .parse()
            .ok()
    }

    /// Returns the upper bound and the count of each bucket of a histogram, whatever its other labels are.
    pub(super) fn buckets(&self, histogram: &str) -> impl Iterator<Item = (f64, usize)> {
        self.0.lines().filter_map(move |line| {
            let (_, rest) = line.strip_prefix(histogram)?.split_once("le=\"")?;
            let (bound, rest) = rest.split_once('"')?;
            let (_, count) = rest.rsplit_once(' ')?;
            Some((bound.parse().ok()?, count.parse().ok()?))
        })
    }
}

/// Returns whether a server serves a linearizable read.
pub(super) async fn is_serving(client: &Client) -> bool {
    matches!(
        timeout(Duration::from_secs(2), client.revision()).await,
        Ok(Ok(_))
    )
}

/// Polls a condition, for at most [`TIMEOUT`].
pub(super) async fn until(what: &str, condition: impl AsyncFn() -> bool) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        ensure!(Instant::now() < deadline, "waited {TIMEOUT:?} for {what}");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
