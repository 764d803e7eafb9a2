//! Starts servers, runs tools, and captures their output.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

/// Maximum time for any step of a test.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Command timeout; etcdctl's default of 5 s is too short on a busy machine.
const TIMEOUT: &str = "60s";
/// Number of attempts with other ports if a server doesn't start.
const PORT_ATTEMPTS: usize = 3;
/// Ports for servers. They are below the ephemeral ports (32768 and above), so that no outgoing connection takes one
/// between its selection and its use, or during a restart.
const PORTS: Range<u16> = 12_000..32_000;

/// Returns the program named by the first of these variables that is set. Prints a message if there is none.
pub(crate) fn program(variables: &[&str]) -> Option<PathBuf> {
    let named = variables.iter().find_map(|v| std::env::var_os(v).filter(|path| !path.is_empty()));
    if named.is_none() {
        // Write to the file descriptor directly, because the test harness hides the output of successful tests.
        writeln!(std::io::stderr().lock(), "SKIPPED: none of {variables:?} is set to a program").ok();
    }
    named.map(PathBuf::from)
}

/// Returns the available etcdctl versions, oldest first.
pub(crate) fn available_etcdctls() -> Vec<Tool> {
    let versions = [("34", 34), ("35", 35), ("36", 36), ("37", 37)];
    let tool = |(suffix, version)| {
        let path = program(&[&format!("STENTOR_TEST_ETCDCTL_{suffix}")])?;
        Some(Tool { path, version, ours: false })
    };
    versions.into_iter().filter_map(tool).collect()
}

/// A server with its own data directory, killed when dropped.
pub(crate) struct Etcd {
    child: Child,
    binary: PathBuf,
    args: Vec<String>,
    _dir: tempfile::TempDir,
    pub(crate) port: u16,
}

/// Environment variables for the path of the server, newest version first.
const SERVERS: &[&str] = &["STENTOR_TEST_ETCD", "STENTOR_TEST_ETCD_37", "STENTOR_TEST_ETCD_35"];

/// Returns an unused port, which is not returned again soon.
pub(crate) fn free_port() -> u16 {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(RandomState::new().hash_one(()) as u16));
    let mut ports = PORTS.map(|_| PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start));
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}

impl Etcd {
    /// Starts an etcd server.
    pub(crate) fn start(extra: &[&str]) -> Option<Etcd> {
        Etcd::start_one_of(SERVERS, extra)
    }

    /// Starts a Stentor server.
    pub(crate) fn start_stentor() -> Option<Etcd> {
        Etcd::start_stentor_with(&[])
    }

    /// Starts a Stentor server with additional flags.
    pub(crate) fn start_stentor_with(extra: &[&str]) -> Option<Etcd> {
        Etcd::start_one_of(&["STENTOR_TEST_SERVER"], extra)
    }

    fn start_one_of(variables: &[&str], extra: &[&str]) -> Option<Etcd> {
        let binary = program(variables)?;
        // Ids are derived from the advertised peer address. Use the same address for all servers, so that their ids are
        // equal.
        let peer = "http://127.0.0.1:2380";
        let start = || Etcd::spawn(&binary, "default", free_port(), peer, &format!("default={peer}"), extra);
        start_until_ready(|| [start()]).map(|[server]| server)
    }

    /// Starts a cluster of two Stentor servers. Neither has a leader without the other.
    pub(crate) fn start_two_stentors() -> Option<[Etcd; 2]> {
        let binary = program(&["STENTOR_TEST_SERVER"])?;
        start_until_ready(|| {
            let ports = [free_port(), free_port()];
            let peers = ports.map(|port| format!("http://127.0.0.1:{port}"));
            let cluster = format!("a={},b={}", peers[0], peers[1]);
            let start = |name, at: usize| Etcd::spawn(&binary, name, ports[at], &peers[at], &cluster, &[]);
            [start("a", 0), start("b", 1)]
        })
    }

    /// Starts another Stentor server that joins a cluster with the members `cluster`.
    pub(crate) fn join_stentors(name: &str, peer_port: u16, cluster: &str) -> Option<Etcd> {
        let binary = program(&["STENTOR_TEST_SERVER"])?;
        let peer = format!("http://127.0.0.1:{peer_port}");
        Some(Etcd::spawn(&binary, name, peer_port, &peer, cluster, &["--initial-cluster-state=existing"]))
    }

    /// Starts a member that listens on `peer_port` and advertises the peer URL `peer`.
    fn spawn(binary: &Path, name: &str, peer_port: u16, peer: &str, cluster: &str, extra: &[&str]) -> Etcd {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let client = format!("http://127.0.0.1:{port}");
        let mut args: Vec<String> = [
            ("--name", name),
            ("--data-dir", dir.path().join("data").to_str().unwrap()),
            ("--listen-client-urls", &client),
            ("--advertise-client-urls", &client),
            ("--listen-peer-urls", &format!("http://127.0.0.1:{peer_port}")),
            ("--initial-advertise-peer-urls", peer),
            ("--initial-cluster", cluster),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()])
        .collect();
        args.extend(extra.iter().map(|e| (*e).to_owned()));
        Etcd { child: spawn(binary, &args), binary: binary.to_owned(), args, _dir: dir, port }
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Waits until the server responds. Returns an error if it has ended.
    fn wait_until_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let run = Tool::ours().run(&self.endpoint(), &["get", "x", "--command-timeout=1s"], "");
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(format!("the server has ended: {status}"));
            }
            if run.code == 0 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(format!("the server doesn't respond: {run:?}"));
            }
        }
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub(crate) fn restart(&mut self) {
        self.child = spawn(&self.binary, &self.args);
        self.wait_until_ready().unwrap();
    }

    /// Restarts the server with additional flags, which may name files in `directory`. Doesn't wait until it responds.
    pub(crate) fn restart_with(&mut self, flags: &str, directory: &Path) {
        self.kill();
        self.args.extend(flags.split(' ').map(str::to_owned));
        if self.args.iter().any(|arg| arg == "--cert-file") {
            let (plain, encrypted) = (format!("http://{}", self.endpoint()), format!("https://{}", self.endpoint()));
            self.args.iter_mut().filter(|arg| **arg == plain).for_each(|arg| arg.clone_from(&encrypted));
        }
        self.child = command(&self.binary, &self.args).current_dir(directory).spawn().unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Waits until all servers respond. If one fails to start, retries with other ports.
fn start_until_ready<const N: usize>(start: impl Fn() -> [Etcd; N]) -> Option<[Etcd; N]> {
    for attempt in 1.. {
        let mut servers = start();
        match servers.iter_mut().try_for_each(Etcd::wait_until_ready) {
            Ok(()) => return Some(servers),
            Err(why) => assert!(attempt < PORT_ATTEMPTS, "{why}"),
        }
    }
    None
}

fn spawn(binary: &Path, args: &[String]) -> Child {
    command(binary, args).spawn().unwrap()
}

fn command(binary: &Path, args: &[String]) -> Command {
    let mut command = Command::new(binary);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// A TCP proxy in front of a server that can simulate failures.
pub(crate) struct FaultyProxy {
    port: u16,
    state: Arc<FaultyProxyState>,
}

#[derive(Default)]
struct FaultyProxyState {
    silent: AtomicBool,
    cut: AtomicBool,
    streams: Mutex<Vec<TcpStream>>,
}

impl FaultyProxy {
    pub(crate) fn to(server: &Etcd) -> FaultyProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = FaultyProxy { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let (state, target) = (proxy.state.clone(), server.endpoint());
        std::thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                let Ok(far) = TcpStream::connect(&target) else { continue };
                let mut streams = state.streams.lock().unwrap();
                if state.cut.load(Ordering::SeqCst) {
                    continue;
                }
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let (from, to, state) = (from.try_clone().unwrap(), to.try_clone().unwrap(), state.clone());
                    std::thread::spawn(move || state.forward(from, to));
                }
                streams.extend([near, far]);
            }
        });
        proxy
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Closes all connections, as if the server were killed.
    pub(crate) fn cut(&self) {
        let streams = self.state.streams.lock().unwrap();
        self.state.cut.store(true, Ordering::SeqCst);
        // Ignore errors, since some connections have already ended.
        streams.iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
    }

    /// Stops forwarding but keeps the connections open, as if the server were frozen.
    pub(crate) fn silence(&self) {
        self.state.silent.store(true, Ordering::SeqCst);
    }
}

impl FaultyProxyState {
    fn forward(&self, mut from: TcpStream, mut to: TcpStream) {
        let mut piece = [0; 4096];
        while let Ok(n @ 1..) = from.read(&mut piece) {
            if !self.silent.load(Ordering::SeqCst) && to.write_all(&piece[..n]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both).ok();
    }
}

/// A command-line client.
#[derive(Clone, Debug)]
pub(crate) struct Tool {
    pub(crate) path: PathBuf,
    /// Version as a number, such as 35 for 3.5. `stentorctl` counts as the newest version.
    pub(crate) version: u32,
    pub(crate) ours: bool,
}

/// Result of a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Tool {
    pub(crate) fn ours() -> Tool {
        Tool { path: env!("CARGO_BIN_EXE_stentorctl").into(), version: u32::MAX, ours: true }
    }

    pub(crate) fn command(&self, endpoint: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        // Insert the endpoint before any `--`, so that arguments of commands after it stay unchanged.
        let split = args.iter().position(|a| *a == "--").unwrap_or(args.len());
        command.args(&args[..split]);
        if !endpoint.is_empty() {
            command.arg(format!("--endpoints={endpoint}"));
        }
        command.args(&args[split..]);
        for (name, _) in std::env::vars_os().filter(|(n, _)| n.to_string_lossy().starts_with("ETCDCTL_")) {
            command.env_remove(name);
        }
        command.env("ETCDCTL_COMMAND_TIMEOUT", TIMEOUT).env("ETCDCTL_DIAL_TIMEOUT", TIMEOUT);
        if self.version == 34 {
            command.env("ETCDCTL_API", "3");
        }
        command
    }

    /// Runs a command until it ends. Kills it after a timeout, which fails the test.
    pub(crate) fn run(&self, endpoint: &str, args: &[&str], input: &str) -> Run {
        let mut command = self.command(endpoint, args);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Ignore errors: the command may end without reading its input.
        child.stdin.take().unwrap().write_all(input.as_bytes()).ok();
        let id = child.id();
        let done = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let watchdog = {
            let done = done.clone();
            std::thread::spawn(move || {
                let deadline = Instant::now() + STEP_TIMEOUT;
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    if Instant::now() > deadline {
                        Command::new("kill").args(["-9", &id.to_string()]).status().ok();
                        return;
                    }
                    std::thread::park_timeout(STEP_TIMEOUT);
                }
            })
        };
        let output = child.wait_with_output().unwrap();
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        watchdog.thread().unpark();
        watchdog.join().unwrap();
        let code = output.status.code().unwrap_or_else(|| panic!("{args:?} has not ended: {output:?}"));
        Run { code, out: to_text(&output.stdout), err: to_text(&output.stderr) }
    }

    /// Runs a command that must succeed. Returns its output.
    pub(crate) fn ok(&self, endpoint: &str, args: &[&str]) -> String {
        let run = self.run(endpoint, args, "");
        assert_eq!(run.code, 0, "{args:?}: {run:?}");
        run.out
    }
}

/// Opens a pseudo terminal. Returns the user's end, and a function that opens the end for programs.
pub(crate) fn terminal() -> (File, impl Fn() -> Stdio) {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&terminal).unwrap();
    unlockpt(&terminal).unwrap();
    let path = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
    (File::from(terminal), move || Stdio::from(File::options().read(true).write(true).open(&path).unwrap()))
}

/// Reads from a terminal until it shows `text`. Returns all that it has shown.
pub(crate) fn read_until(terminal: &File, text: &str) -> String {
    let (mut terminal, end) = (terminal.try_clone().unwrap(), text.as_bytes().to_vec());
    let (send, read) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let (mut shown, mut byte) = (Vec::new(), [0]);
        while !shown.ends_with(&end) && terminal.read_exact(&mut byte).is_ok() {
            shown.extend(byte);
        }
        send.send(to_text(&shown)).ok();
    });
    let shown = read.recv_timeout(STEP_TIMEOUT).unwrap_or_else(|_| panic!("the terminal doesn't show {text:?}"));
    assert!(shown.ends_with(text), "no {text:?} in {shown:?}");
    shown
}

/// Converts bytes to text without losing information.
pub(crate) fn to_text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}
