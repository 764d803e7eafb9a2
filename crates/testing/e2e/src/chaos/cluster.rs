//! Three server processes, the links between them, and their disks.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use stentor_proto::etcdserverpb::{RangeRequest, StatusRequest};
use tokio::time::{Instant, sleep, timeout};

use super::Options;
use super::disk::Disk;
use super::links::Links;
use crate::client::Client;
use crate::launch;
use crate::process::free_port;

/// Number of members.
pub(super) const MEMBERS: usize = 3;
/// Timeout for events that must happen eventually. It only determines when a run is given up.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Log messages of a member that has stopped writing, by cause.
const STOPPED_MESSAGES: [&str; 2] = ["can't write to the log", "can't apply writes to the store"];
const FULL_DISK_MESSAGES: [&str; 3] = ["no space left", "no room on the disk", "No space left"];

/// Options for starting members.
pub(super) struct Setup {
    /// Flags in addition to names, addresses and directories.
    pub(super) flags: &'static [(&'static str, &'static str)],
    /// Serves clients with TLS on an additional port, with a generated certificate.
    pub(super) has_tls: bool,
    /// Limit of open files; `None` keeps the limit of this process.
    pub(super) open_files: Option<u64>,
    /// Size of each member's disk, in the notation of tmpfs.
    pub(super) disk_size: &'static str,
}

/// A member of the cluster.
pub(super) struct Member {
    pub(super) name: String,
    pub(super) client: Client,
    /// Client URL: `http://HOST:PORT`.
    pub(super) endpoint: String,
    /// Client URL with TLS, if enabled.
    pub(super) tls_endpoint: Option<String>,
    /// Actual peer address, behind the proxy.
    pub(super) peer_endpoint: String,
    arguments: Vec<String>,
    open_files: Option<u64>,
    log: PathBuf,
    child: Option<Child>,
    disk: Option<Arc<Disk>>,
}

/// Cluster of three members.
pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    pub(super) links: Links,
    /// Observed leaders by term.
    pub(super) leaders: BTreeMap<u64, u64>,
    server: PathBuf,
    launcher: PathBuf,
}

impl Cluster {
    /// Creates the cluster with data and logs in `directory`, without starting it.
    pub(super) async fn new(options: &Options, setup: &Setup, directory: &Path) -> Result<Cluster> {
        let listen = || Ok(format!("http://127.0.0.1:{}", free_port()?));
        let listens = (0..MEMBERS).map(|_| listen()).collect::<Result<Vec<_>>>()?;
        let links = Links::start(&listens).await?;
        let initial: Vec<_> = (0..MEMBERS).map(|n| format!("m{n}={}", links.endpoint(n))).collect();
        let initial = initial.join(",");
        let mut members = Vec::new();
        for (n, listen) in listens.into_iter().enumerate() {
            let name = format!("m{n}");
            let at = directory.join(&name);
            let disk = match options.own_mounts {
                true => Some(Arc::new(Disk::mount(&at, setup.disk_size)?)),
                false => None,
            };
            let client = format!("http://127.0.0.1:{}", free_port()?);
            let tls_client = match setup.has_tls {
                true => Some(format!("https://127.0.0.1:{}", free_port()?)),
                false => None,
            };
            let client_urls: Vec<_> = [Some(client.clone()), tls_client.clone()].into_iter().flatten().collect();
            let own = [
                ("name", name.clone()),
                ("data-dir", at.join("data").display().to_string()),
                ("listen-client-urls", client_urls.join(",")),
                ("advertise-client-urls", client.clone()),
                ("listen-peer-urls", listen.clone()),
                ("initial-advertise-peer-urls", links.endpoint(n)),
                ("initial-cluster", initial.clone()),
                ("auto-tls", setup.has_tls.to_string()),
            ];
            let own = own.into_iter().map(|(flag, value)| format!("--{flag}={value}"));
            let flags = setup.flags.iter().map(|(flag, value)| format!("--{flag}={value}"));
            members.push(Member {
                client: Client::lazy(&client)?,
                endpoint: client,
                tls_endpoint: tls_client,
                peer_endpoint: listen,
                arguments: own.chain(flags).collect(),
                open_files: setup.open_files,
                log: directory.join(format!("{name}.log")),
                child: None,
                disk,
                name,
            });
        }
        let (server, launcher) = (options.server.clone(), options.launcher.clone());
        Ok(Cluster { members, links, leaders: BTreeMap::new(), server, launcher })
    }

    /// Starts a member on its existing data, without waiting for it.
    pub(super) fn spawn(&mut self, member: usize) -> Result<()> {
        let place = self.members.get_mut(member).context("no such member")?;
        let process = place.spawn(&self.launcher, &self.server)?;
        self.links.register(member, process);
        Ok(())
    }

    /// Sends SIGKILL and waits for the end of the process.
    pub(super) fn kill(&mut self, member: usize) {
        self.members.get_mut(member).into_iter().for_each(Member::kill);
    }

    /// Stops all members, and copies the data that would otherwise be deleted at the end of the run.
    pub(super) fn keep(&mut self, directory: &Path) {
        for member in &mut self.members {
            member.kill();
            if let Some(disk) = &member.disk {
                disk.keep(&directory.join(format!("{}.kept", member.name)));
            }
        }
    }

    /// Waits until every member answers a linearizable read.
    pub(super) async fn wait_until_healthy(&mut self) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for member in &mut self.members {
            while !answers(&member.client).await {
                member.is_alive()?;
                ensure!(Instant::now() < deadline, "{} doesn't respond {TIMEOUT:?} after the last fault", member.name);
                sleep(POLL_INTERVAL).await;
            }
        }
        self.leader().await?;
        Ok(())
    }

    /// Returns the leader.
    pub(super) async fn leader(&mut self) -> Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for (n, member) in self.members.iter().enumerate() {
                let mut client = member.client.maintenance.clone();
                let Ok(Ok(status)) = timeout(Duration::from_secs(1), client.status(StatusRequest {})).await else {
                    continue;
                };
                let status = status.into_inner();
                if status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader) {
                    self.leaders.insert(status.raft_term, status.leader);
                    return Ok(n);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("no leader for {TIMEOUT:?}")
    }

    /// Counts the matching log lines of all members.
    pub(super) fn logged(&self, what: &str) -> Result<u64> {
        let mut count = 0;
        for member in &self.members {
            let log = std::fs::read_to_string(&member.log)?;
            count += log.lines().filter(|line| line.contains(what)).count() as u64;
        }
        Ok(count)
    }
}

impl Member {
    /// Starts the process and returns its id.
    fn spawn(&mut self, launcher: &Path, server: &Path) -> Result<u32> {
        let log: File = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = launch::command(launcher, server, self.open_files);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("ETCD") || text.starts_with("STENTOR_") {
                command.env_remove(&name);
            }
        }
        command.args(&self.arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {}", launcher.display()))?;
        Ok(self.child.insert(child).id())
    }

    /// Sends SIGKILL and waits for the end of the process.
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the process is not running")?;
        let process = Pid::from_child(child);
        kill_process(process, signal).with_context(|| format!("cannot send {signal:?} to {}", self.name))
    }

    /// Waits for a graceful stop.
    pub(super) async fn wait_for_exit(&mut self) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let mut child = self.child.take().context("the process is not running")?;
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait()? {
                ensure!(status.success(), "{} ended with {status} after SIGTERM", self.name);
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        self.child = Some(child);
        bail!("{} is still running {TIMEOUT:?} after SIGTERM", self.name)
    }

    /// Returns an error if the process is not running.
    pub(super) fn is_alive(&mut self) -> Result<()> {
        let ended = self.child.as_mut().context("the process is not running")?.try_wait()?;
        ensure!(ended.is_none(), "{} has ended unexpectedly: {ended:?}", self.name);
        Ok(())
    }

    /// Returns the disk of the member.
    pub(super) fn disk(&self) -> Result<&Arc<Disk>> {
        self.disk.as_ref().context("the member has no private disk")
    }

    /// Returns the physical memory used by the process, in bytes.
    pub(super) fn memory(&self) -> Result<u64> {
        let process = self.child.as_ref().context("the process is not running")?.id();
        let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line
            .and_then(|line| line.split_whitespace().next())
            .context("the memory usage of the process is unavailable")?;
        Ok(kib.parse::<u64>()? << 10)
    }

    /// Returns the size of the log file, in bytes.
    pub(super) fn log_size(&self) -> Result<u64> {
        Ok(std::fs::metadata(&self.log)?.len())
    }

    /// Returns how often the member has logged that its disk is full.
    pub(super) fn full_disk_reports(&self) -> Result<usize> {
        let log = std::fs::read_to_string(&self.log)?;
        let halts = |line: &&str| {
            STOPPED_MESSAGES.iter().any(|halt| line.contains(halt))
                && FULL_DISK_MESSAGES.iter().any(|no| line.contains(no))
        };
        Ok(log.lines().filter(halts).count())
    }
}

/// Returns whether a server answers a linearizable read.
pub(super) async fn answers(client: &Client) -> bool {
    let mut client = client.kv.clone();
    let range = RangeRequest { key: bytes::Bytes::from_static(b"none"), ..RangeRequest::default() };
    matches!(timeout(Duration::from_secs(2), client.range(range)).await, Ok(Ok(_)))
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
