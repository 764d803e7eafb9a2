//! Server processes on free ports of 127.0.0.1, which are killed when dropped.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Maximum time to start on a busy machine.
const START: Duration = Duration::from_secs(120);
/// Number of attempts with other ports if one is in use.
const PORT_ATTEMPTS: usize = 5;
/// Ports for servers. They are below the ephemeral ports (32768 and above), so that no outgoing connection takes one
/// between its selection and its use, or during a restart.
const PORTS: Range<u16> = 12_000..32_000;
/// Number of log lines in errors.
const LOG_LINES_IN_ERRORS: usize = 60;
/// Polling interval for the end of the process.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Log message of a server that is ready.
const READY: &str = "ready to serve client requests";

/// A server with etcd's flags and its own data directory.
pub struct Server {
    binary: PathBuf,
    directory: TempDir,
    name: String,
    scheme: &'static str,
    client_port: u16,
    peer_port: u16,
    /// Value of `--initial-cluster`; empty for a single server.
    initial_cluster: String,
    /// Endpoint of its source, for `stentor relay`.
    source: Option<String>,
    flags: Vec<String>,
    environment: BTreeMap<String, String>,
    running: Option<Running>,
}

struct Running {
    child: Child,
    tail: Arc<Mutex<VecDeque<String>>>,
    /// Threads that read the server's output, and end with it.
    readers: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts `binary` with an empty data directory, and these flags in addition to the addresses.
    ///
    /// # Errors
    /// It can't be started or isn't ready in time. The error contains the end of its log.
    pub fn start(binary: &Path, flags: &[&str]) -> Result<Server> {
        Self::start_by(binary, "http", flags)
    }

    /// Starts a server with `https` URLs for clients. The flags must name its certificate.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_https(binary: &Path, flags: &[&str]) -> Result<Server> {
        Self::start_by(binary, "https", flags)
    }

    /// Starts a new cluster with members named m0, m1 and so on, each with these flags. Returns when all are ready.
    ///
    /// # Errors
    /// As [`Server::start`]. A port taken by another process in the meantime is an error.
    pub fn start_cluster(binary: &Path, members: usize, flags: &[&str]) -> Result<Vec<Server>> {
        let mut servers = Server::new_cluster(binary, members, flags)?;
        Server::start_all(&mut servers)?;
        Ok(servers)
    }

    /// Like [`Server::start_cluster`], with `https` URLs for clients. The flags must name the members' certificate.
    ///
    /// # Errors
    /// As [`Server::start_cluster`].
    pub fn start_https_cluster(binary: &Path, members: usize, flags: &[&str]) -> Result<Vec<Server>> {
        let mut servers = Server::new_cluster(binary, members, flags)?;
        servers.iter_mut().for_each(|server| server.scheme = "https");
        Server::start_all(&mut servers)?;
        Ok(servers)
    }

    /// Creates the members of a new cluster without starting them.
    ///
    /// # Errors
    /// No port is free, or a directory can't be created.
    pub fn new_cluster(binary: &Path, members: usize, flags: &[&str]) -> Result<Vec<Server>> {
        let stopped = |n| Server::stopped(binary, &format!("m{n}"), "http", flags);
        let mut servers = (0..members).map(stopped).collect::<Result<Vec<_>>>()?;
        let places: Vec<String> = servers.iter().map(|s| format!("{}={}", s.name, s.peer_url())).collect();
        servers.iter_mut().for_each(|server| server.initial_cluster = places.join(","));
        Ok(servers)
    }

    /// Starts several members together, since none is ready before most of them run.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_all(servers: &mut [Server]) -> Result<()> {
        let starting = servers.iter_mut().map(Server::spawn).collect::<Result<Vec<_>>>()?;
        servers.iter_mut().zip(starting).try_for_each(|(server, is_ready)| server.wait_ready(&is_ready))
    }

    /// Starts `stentor relay` in front of the server at `source`.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_relay(binary: &Path, source: &str, flags: &[&str]) -> Result<Server> {
        let mut server = Server::stopped(binary, "relay", "http", flags)?;
        server.source = Some(source.to_owned());
        server.restart()?;
        Ok(server)
    }

    fn stopped(binary: &Path, name: &str, scheme: &'static str, flags: &[&str]) -> Result<Server> {
        Ok(Server {
            binary: binary.to_path_buf(),
            directory: tempfile::tempdir().context("cannot create a data directory")?,
            name: name.to_owned(),
            scheme,
            client_port: free_port()?,
            peer_port: free_port()?,
            initial_cluster: String::new(),
            source: None,
            flags: flags.iter().map(ToString::to_string).collect(),
            environment: BTreeMap::new(),
            running: None,
        })
    }

    fn start_by(binary: &Path, scheme: &'static str, flags: &[&str]) -> Result<Server> {
        let mut server = Server::stopped(binary, "interop", scheme, flags)?;
        for _ in 1..PORT_ATTEMPTS {
            match server.restart() {
                Err(error) if error.to_string().to_lowercase().contains("address already in use") => {
                    (server.client_port, server.peer_port) = (free_port()?, free_port()?);
                }
                started => return started.map(|()| server),
            }
        }
        server.restart()?;
        Ok(server)
    }

    /// Returns the client URL: `http://127.0.0.1:PORT`, or `https`.
    pub fn endpoint(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.client_port)
    }

    /// Returns the member's name and its value of `--initial-cluster`, which is empty for a single server.
    pub fn place(&self) -> (&str, &str) {
        (&self.name, &self.initial_cluster)
    }

    /// Returns the peer URL.
    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Sends SIGKILL and waits for the end of the process. Does nothing if it isn't running.
    pub fn kill(&mut self) {
        if let Some(mut running) = self.running.take() {
            // Both fail only if the process has already ended.
            let _ = running.child.kill();
            let _ = running.child.wait();
        }
    }

    /// Returns the process id, if the server is running.
    pub fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(|running| running.child.id())
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        self.running.as_ref().map(|running| joined(&running.tail)).unwrap_or_default()
    }

    /// Sets the endpoint of the source for later starts; `None` starts a normal member.
    pub fn set_source(&mut self, source: Option<String>) {
        self.source = source;
    }

    /// Sets an environment variable for later starts; `None` removes it.
    pub fn set_variable(&mut self, name: &str, value: Option<&str>) {
        match value {
            Some(value) => drop(self.environment.insert(name.to_owned(), value.to_owned())),
            None => drop(self.environment.remove(name)),
        }
    }

    /// Stops the server gracefully with SIGTERM.
    ///
    /// # Errors
    /// As [`Server::ended`].
    pub async fn stop(&mut self, time_limit: Duration) -> Result<()> {
        let running = self.running.as_ref().context("the process is not running")?;
        kill_process(Pid::from_child(&running.child), Signal::TERM).context("cannot send SIGTERM")?;
        self.ended(time_limit).await.map(drop)
    }

    /// Waits until the process ends. Returns its exit status and the end of its log.
    ///
    /// # Errors
    /// It isn't running, or doesn't end in time; then it continues to run.
    pub async fn ended(&mut self, time_limit: Duration) -> Result<(ExitStatus, String)> {
        let deadline = Instant::now() + time_limit;
        loop {
            let running = self.running.as_mut().context("the process is not running")?;
            if let Some(status) = running.child.try_wait().context("cannot wait for the process")? {
                running.readers.drain(..).for_each(|reader| drop(reader.join()));
                let log = joined(&running.tail);
                self.running = None;
                return Ok((status, log));
            }
            if Instant::now() >= deadline {
                bail!("{} has not ended after {time_limit:?}; the end of its log:\n{}", self.name, self.log_tail());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the process has ended by itself.
    ///
    /// # Errors
    /// It was not started, or was killed.
    pub fn has_ended(&mut self) -> Result<bool> {
        let running = self.running.as_mut().context("the process is not running")?;
        Ok(running.child.try_wait().context("cannot wait for the process")?.is_some())
    }

    /// Starts or restarts the server without waiting for it.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn begin(&mut self) -> Result<()> {
        self.kill();
        self.spawn().map(drop)
    }

    /// Restarts the server with the same data and addresses.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let is_ready = self.spawn()?;
        self.wait_ready(&is_ready)
    }

    /// Starts the process. The returned channel reports when it is ready.
    fn spawn(&mut self) -> Result<Receiver<()>> {
        let mut command = Command::new(&self.binary);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("ETCD") || text.starts_with("STENTOR_") {
                command.env_remove(&name);
            }
        }
        let (client, peer) = (self.endpoint(), self.peer_url());
        let alone = format!("{}={peer}", self.name);
        let initial = if self.initial_cluster.is_empty() { &alone } else { &self.initial_cluster };
        if let Some(source) = &self.source {
            command.args(["relay", "--source", source]);
        }
        command.arg("--data-dir").arg(self.data_dir());
        command.args(["--name", &self.name, "--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", initial]);
        command.args(&self.flags).envs(&self.environment);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot start {}", self.binary.display()))?;
        let tail = Arc::new(Mutex::new(VecDeque::new()));
        let (ready, is_ready) = channel();
        let readers =
            [read_log(child.stdout.take(), &tail, ready.clone()), read_log(child.stderr.take(), &tail, ready)];
        self.running = Some(Running { child, tail, readers: readers.into_iter().flatten().collect() });
        Ok(is_ready)
    }

    fn wait_ready(&mut self, is_ready: &Receiver<()>) -> Result<()> {
        let Err(error) = is_ready.recv_timeout(START) else { return Ok(()) };
        let why = match error {
            RecvTimeoutError::Timeout => format!("not ready after {START:?}"),
            RecvTimeoutError::Disconnected => "the process has ended before it was ready".to_owned(),
        };
        let log = self.log_tail();
        self.kill();
        bail!("{}: {why}; the end of its log:\n{log}", self.binary.display());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Reads the log until it ends, so that the server never blocks on a full pipe.
fn read_log(
    output: Option<impl Read + Send + 'static>,
    tail: &Arc<Mutex<VecDeque<String>>>,
    ready: Sender<()>,
) -> Option<JoinHandle<()>> {
    let output = output?;
    let tail = Arc::clone(tail);
    Some(std::thread::spawn(move || {
        let mut ready = Some(ready);
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if line.contains(READY)
                && let Some(ready) = ready.take()
            {
                // The receiver is gone if the start was aborted.
                let _ = ready.send(());
            }
            let mut tail = tail.lock().unwrap_or_else(PoisonError::into_inner);
            if tail.len() == LOG_LINES_IN_ERRORS {
                tail.pop_front();
            }
            tail.push_back(line);
        }
    }))
}

fn joined(tail: &Mutex<VecDeque<String>>) -> String {
    let tail = tail.lock().unwrap_or_else(PoisonError::into_inner);
    tail.iter().map(String::as_str).collect::<Vec<_>>().join("\n")
}

/// Returns an unused port, which is not returned again soon.
///
/// # Errors
/// All ports are in use.
pub fn free_port() -> Result<u16> {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(RandomState::new().hash_one(()) as u16));
    for _ in PORTS {
        let port = PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start);
        // Test by connecting. A listener could be inherited by a process that is being started, and stay open for a
        // moment.
        if TcpStream::connect(("127.0.0.1", port)).is_err() {
            return Ok(port);
        }
    }
    bail!("no free port in {PORTS:?}")
}
