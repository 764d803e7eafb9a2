//! Starts any server that has etcd's flags.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{TIMEOUT, free_port, free_url, remove_variables, wrapped_command};
use crate::programs::Release;

/// Log message of a server that is ready.
pub const READY: &str = "ready to serve client requests";
/// Log message of a kine that is ready.
pub const KINE_READY: &str = "Kine available at";
/// Number of attempts with other ports if one is in use.
const PORT_ATTEMPTS: usize = 5;
/// Number of log lines in errors.
const LOG_LINES_IN_ERRORS: usize = 60;
/// Short, because the benchmark measures how long a start takes.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A server on free ports of 127.0.0.1, with a temporary directory. Changes of its fields apply to the next start.
///
/// Every wait ends after [`TIMEOUT`] at the latest, with an error that contains the end of the server's log.
pub struct Server {
    /// Stentor or etcd.
    pub binary: PathBuf,
    /// A command that executes the server's command line, such as `prlimit --nofile=100`.
    pub wrapper: Vec<String>,
    /// Endpoints of the source, which make the server a relay.
    pub source: Option<String>,
    /// Whether the client URL is `https`. The flags must then name a certificate.
    pub https: bool,
    /// Port for clients.
    pub port: u16,
    /// Its place in a cluster. With `None`, the server uses its defaults.
    pub peer: Option<Peer>,
    /// Further flags. They come last, so they override the others.
    pub flags: Vec<String>,
    /// kine has none of etcd's flags.
    is_kine: bool,
    environment: BTreeMap<String, String>,
    data_dir: PathBuf,
    directory: TempDir,
    /// Length of the log file before the latest start.
    log_start: u64,
    child: Option<Child>,
}

/// The place of a server in a cluster.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Name of the member.
    pub name: String,
    /// URL on which it listens for other members.
    pub listen_url: String,
    /// URL at which other members reach it.
    pub url: String,
    /// Value of `--initial-cluster`.
    pub cluster: String,
}

impl Peer {
    /// Returns the place of a member that is alone in its cluster.
    pub fn alone(name: &str, url: &str) -> Peer {
        Peer {
            name: name.to_owned(),
            listen_url: url.to_owned(),
            url: url.to_owned(),
            cluster: format!("{name}={url}"),
        }
    }
}

/// Runs `stentor journal create` for a cluster in the database at `url`.
pub fn create_journal(binary: &Path, url: &str, cluster: &str) -> Result<()> {
    let mut command = Command::new(binary);
    remove_variables(&mut command, &["STENTOR_"]);
    let output = command
        .args(["journal", "create", "--unsafe-no-fsync"])
        .args(["--journal", url])
        .args(["--journal-cluster", cluster])
        .output()
        .with_context(|| format!("cannot start {}", binary.display()))?;

    ensure!(
        output.status.success(),
        "cannot create the journal: {}",
        super::to_text(&output.stderr)
    );
    Ok(())
}

impl Server {
    /// Creates a server named `default` without starting it.
    pub fn new(binary: &Path, flags: &[&str]) -> Result<Server> {
        let directory = tempfile::tempdir().context("cannot create a directory")?;
        Ok(Server {
            binary: binary.to_owned(),
            wrapper: Vec::new(),
            source: None,
            https: false,
            port: free_port(),
            peer: Some(Peer::alone("default", &free_url())),
            flags: flags.iter().map(ToString::to_string).collect(),
            is_kine: false,
            environment: BTreeMap::new(),
            data_dir: directory.path().join("data"),
            directory,
            log_start: 0,
            child: None,
        })
    }

    /// Starts a server and waits until it is ready.
    pub fn start(binary: &Path, flags: &[&str]) -> Result<Server> {
        Server::start_with(binary, flags, |_| {})
    }

    /// Starts `stentor relay` in front of the server at `source`.
    pub fn start_relay(binary: &Path, source: &str, flags: &[&str]) -> Result<Server> {
        Server::start_with(binary, flags, |server| {
            server.source = Some(source.to_owned())
        })
    }

    /// Starts kine on the database at `url`.
    pub fn start_kine(binary: &Path, url: &str, flags: &[&str]) -> Result<Server> {
        let flags = [&["--endpoint", url, "--metrics-bind-address=0"], flags].concat();
        Server::start_with(binary, &flags, |server| server.is_kine = true)
    }

    /// Like [`Server::start`], with changes by `configure`.
    pub fn start_with(
        binary: &Path,
        flags: &[&str],
        configure: impl Fn(&mut Server),
    ) -> Result<Server> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut server = Server::new(binary, flags)?;
            configure(&mut server);

            match server.restart() {
                Ok(()) => return Ok(server),
                Err(_) if attempts < PORT_ATTEMPTS && server.found_port_in_use() => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn found_port_in_use(&self) -> bool {
        self.log().to_lowercase().contains("address already in use")
    }

    /// Creates the members of a new cluster, named m0, m1 and so on, without starting them.
    pub fn new_cluster(binary: &Path, members: usize, flags: &[&str]) -> Result<Vec<Server>> {
        let peers: Vec<_> = (0..members)
            .map(|n| Peer::alone(&format!("m{n}"), &free_url()))
            .collect();
        let cluster = peers
            .iter()
            .map(|peer| peer.cluster.as_str())
            .collect::<Vec<_>>()
            .join(",");

        let mut servers = Vec::new();
        for peer in peers {
            let mut server = Server::new(binary, flags)?;
            server.peer = Some(Peer {
                cluster: cluster.clone(),
                ..peer
            });
            servers.push(server);
        }
        Ok(servers)
    }

    /// Starts a new cluster and waits until all members are ready.
    pub fn start_cluster(binary: &Path, members: usize, flags: &[&str]) -> Result<Vec<Server>> {
        let mut servers = Server::new_cluster(binary, members, flags)?;
        Server::start_all(&mut servers)?;
        Ok(servers)
    }

    /// Starts several members together, since none is ready before most of them run.
    pub fn start_all(servers: &mut [Server]) -> Result<()> {
        servers.iter_mut().try_for_each(Server::spawn)?;
        let ready = servers
            .iter_mut()
            .try_for_each(|server| server.wait_for_log(READY));
        // A member often waits because another one has failed.
        ready.with_context(|| {
            servers
                .iter()
                .map(Server::log_tail)
                .collect::<Vec<_>>()
                .join("\n\n")
        })
    }

    /// Returns the client URL: `http://127.0.0.1:PORT`, or `https`.
    pub fn endpoint(&self) -> String {
        format!(
            "{}://{}",
            if self.https { "https" } else { "http" },
            self.address()
        )
    }

    /// Returns the address for clients: `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the path of a file in the server's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Returns the folder in the data directory that has the member's state.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// Sets the data directory for later starts.
    pub fn set_data_dir(&mut self, path: PathBuf) {
        self.data_dir = path;
    }

    /// Makes the server keep its log in the database at `url`, instead of using Raft. Call this and
    /// [`create_journal`] before the first start.
    pub fn use_journal(&mut self, url: &str) {
        let name = self.peer.take().map(|peer| format!("--name={}", peer.name));
        self.flags
            .splice(..0, name.into_iter().chain([format!("--journal={url}")]));
    }

    /// Sets an environment variable for later starts; `None` removes it.
    pub fn set_variable(&mut self, name: &str, value: Option<&str>) {
        match value {
            Some(value) => self.environment.insert(name.to_owned(), value.to_owned()),
            None => self.environment.remove(name),
        };
    }

    /// Returns the command that starts the server. It inherits no settings from this process.
    pub fn command(&self) -> Command {
        let mut command = wrapped_command(&self.wrapper, &self.binary);
        remove_variables(&mut command, &["ETCD", "STENTOR_", "NOTIFY_SOCKET"]);
        command.envs(&self.environment).stdin(Stdio::null());

        if self.is_kine {
            command.args(["--listen-address", &self.address()]);
        } else {
            self.add_etcd_arguments(&mut command);
        }
        command.args(&self.flags);
        command
    }

    /// Adds the arguments for etcd or Stentor that follow from the fields of this server.
    fn add_etcd_arguments(&self, command: &mut Command) {
        if let Some(source) = &self.source {
            command.args(["relay", "--source", source]);
        }
        command.arg("--data-dir").arg(&self.data_dir);
        command.args(["--listen-client-urls", &self.endpoint()]);
        command.args(["--advertise-client-urls", &self.endpoint()]);

        if let Some(peer) = &self.peer {
            command.args(["--name", &peer.name]);
            command.args(["--initial-cluster", &peer.cluster]);
            command.args(["--listen-peer-urls", &peer.listen_url]);
            command.args(["--initial-advertise-peer-urls", &peer.url]);
        }

        // etcd 3.5.1 can lose an acknowledged write when it is killed (etcd issues 13766 and 14370), which a relay or a
        // watch rightly takes for a restore. With this flag, it commits each write to its database before it responds.
        let is_etcd_35 = Release::available()
            .iter()
            .any(|release| release.number == 35 && release.etcd == self.binary);
        if is_etcd_35 {
            command.arg("--backend-batch-limit=1");
        }
    }

    /// Kills the server if it is running, and starts it without waiting for it.
    pub fn spawn(&mut self) -> Result<()> {
        self.kill();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file())?;
        self.log_start = log.metadata()?.len();
        let mut command = self.command();
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        self.child = Some(
            child.with_context(|| format!("cannot start {}", command.get_program().display()))?,
        );
        Ok(())
    }

    /// Kills the server if it is running, starts it, and waits until it is ready.
    pub fn restart(&mut self) -> Result<()> {
        self.spawn()?;
        self.wait_for_log(if self.is_kine { KINE_READY } else { READY })
    }

    /// Returns the process id, if the server was started and not killed.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the process is not running")?;
        kill_process(Pid::from_child(child), signal)
            .with_context(|| format!("cannot send {signal:?}"))
    }

    /// Sends SIGKILL and waits for the end of the process. Does nothing if it isn't running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM and waits for the end of the process.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.ended().await
    }

    /// Returns the exit status if the process has ended. It is an error if it was not started, or was killed.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        let child = self.child.as_mut().context("the process is not running")?;
        child.try_wait().context("cannot wait for the process")
    }

    /// Waits until the process has ended.
    pub async fn ended(&mut self) -> Result<ExitStatus> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            ensure!(
                Instant::now() < deadline,
                self.failure(&format!("is still running after {TIMEOUT:?}"))
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks until the log of the latest start contains `text`. It is an error if the process ends before.
    pub fn wait_for_log(&mut self, text: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // Read the log last, so that it is complete if the process has ended.
            let status = self.exit_status()?;
            if self.log().contains(text) {
                return Ok(());
            }

            if let Some(status) = status {
                bail!(self.failure(&format!(
                    "has ended with {status} before it logged {text:?}"
                )));
            }
            ensure!(
                Instant::now() < deadline,
                self.failure(&format!("hasn't logged {text:?} within {TIMEOUT:?}"))
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the file with the standard output and standard error of all starts.
    pub fn log_file(&self) -> PathBuf {
        self.path("output.log")
    }

    /// Returns the log of the latest start, which is empty before the first one.
    pub fn log(&self) -> String {
        let mut bytes = Vec::new();
        if let Ok(mut file) = File::open(self.log_file()) {
            let read = file
                .seek(SeekFrom::Start(self.log_start))
                .and_then(|_| file.read_to_end(&mut bytes));
            read.unwrap_or_else(|error| {
                panic!("cannot read {}: {error}", self.log_file().display())
            });
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Counts the lines of [`Server::log`] that contain `text`.
    pub fn logged(&self, text: &str) -> usize {
        self.log()
            .lines()
            .filter(|line| line.contains(text))
            .count()
    }

    /// Returns the last lines of [`Server::log`].
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_IN_ERRORS)..].join("\n")
    }

    fn failure(&self, what: &str) -> String {
        format!(
            "{} {what}; the end of its log:\n{}",
            self.binary.display(),
            self.log_tail()
        )
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a server that runs a shell script.
    fn script(script: &str) -> Server {
        let mut server = Server::new(Path::new("script"), &[]).unwrap();
        server.wrapper = ["sh", "-c", script].map(String::from).into();
        server
    }

    #[test]
    fn the_log_of_an_earlier_start_does_not_count() {
        let mut server = script("echo $SAYS");
        server.set_variable("SAYS", Some(READY));
        server.restart().unwrap();
        server.set_variable("SAYS", Some("no space"));
        let error = server.restart().unwrap_err().to_string();
        assert!(
            error.contains("has ended") && error.ends_with("\nno space"),
            "{error}"
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_server_can_end_with_its_parent() {
        use std::os::unix::process::ExitStatusExt as _;

        use crate::process::ENDS_WITH_PARENT;

        let mut server = script(&format!("echo {READY}; exec sleep 600"));
        server
            .wrapper
            .splice(..0, ENDS_WITH_PARENT.map(String::from));
        std::thread::scope(|scope| scope.spawn(|| server.restart()).join().unwrap()).unwrap();
        assert_eq!(
            server.ended().await.unwrap().signal(),
            Some(Signal::KILL.as_raw())
        );
    }
}
