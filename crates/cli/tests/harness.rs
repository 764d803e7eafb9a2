//! Starts servers, runs tools, and captures their output.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use stentor_harness::process::{Peer, Run, Running, Server, TIMEOUT, ctl_command, to_text};
use stentor_harness::programs::{self, Release};

/// Returns the available etcdctl versions, oldest first.
pub(crate) fn available_etcdctls() -> Vec<Tool> {
    let tools = Release::available().into_iter().map(|release| Tool {
        path: release.etcdctl,
        version: release.number,
        ours: false,
    });
    tools.collect()
}

/// Starts the newest etcd, or reports the test as skipped.
pub(crate) fn etcd_or_skip(flags: &[&str]) -> Option<Server> {
    Some(start(&Release::newest_or_skip()?.etcd, flags))
}

/// Starts Stentor, and then the newest etcd if there is one.
pub(crate) fn each_server() -> impl Iterator<Item = Server> {
    programs::stentor_and_etcd().map(|binary| start(&binary, &[]))
}

/// Like [`each_server`], for tests that need etcdctl. Without it, starts nothing and reports the test as skipped.
pub(crate) fn each_server_or_skip() -> impl Iterator<Item = Server> {
    Release::newest_or_skip()
        .into_iter()
        .flat_map(|_| each_server())
}

pub(crate) fn stentor(flags: &[&str]) -> Server {
    start(programs::stentor(), flags)
}

pub(crate) fn start(binary: &Path, flags: &[&str]) -> Server {
    Server::start_with(binary, flags, use_same_ids).unwrap()
}

/// Gives all servers the same advertised peer URL, from which etcd derives its ids.
fn use_same_ids(server: &mut Server) {
    let peer = Peer::alone("default", "http://127.0.0.1:2380");
    server.peer = server.peer.take().map(|own| Peer {
        listen_url: own.listen_url,
        ..peer
    });
}

/// Starts a cluster of two Stentor servers. Neither has a leader without the other.
pub(crate) fn two_stentors() -> Vec<Server> {
    Server::start_cluster(programs::stentor(), 2, &[]).unwrap()
}

/// Starts a Stentor server that joins a cluster with the members `cluster`. Doesn't wait for it.
pub(crate) fn join(name: &str, peer_url: &str, cluster: &str, flags: &[&str]) -> Server {
    let flags = [&["--initial-cluster-state=existing"], flags].concat();
    let mut server = Server::new(programs::stentor(), &flags).unwrap();
    server.peer = Some(Peer {
        cluster: cluster.to_owned(),
        ..Peer::alone(name, peer_url)
    });
    server.spawn().unwrap();
    server
}

/// Splits a command line at each space.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// A command-line client.
#[derive(Clone, Debug)]
pub(crate) struct Tool {
    pub(crate) path: PathBuf,
    /// Version as a number, such as 35 for 3.5. `stentorctl` counts as the newest version.
    pub(crate) version: u32,
    pub(crate) ours: bool,
}

impl Tool {
    pub(crate) fn ours() -> Tool {
        let path = std::env::var_os("STENTOR_TEST_CTL")
            .unwrap_or_else(|| env!("CARGO_BIN_EXE_stentorctl").into());
        Tool {
            path: path.into(),
            version: u32::MAX,
            ours: true,
        }
    }

    pub(crate) fn command(&self, endpoint: &str, args: &[&str]) -> Command {
        let mut command = ctl_command(&self.path);
        // Insert the endpoint before any `--`, so that arguments of commands after it stay unchanged.
        let split = args.iter().position(|a| *a == "--").unwrap_or(args.len());
        command.args(&args[..split]);
        if !endpoint.is_empty() {
            command.arg(format!("--endpoints={endpoint}"));
        }
        command.args(&args[split..]);
        command
    }

    /// Starts a command that keeps running.
    pub(crate) fn start(&self, endpoint: &str, args: &[&str]) -> Running {
        Running::start(&mut self.command(endpoint, args))
    }

    /// Runs a command until it ends.
    pub(crate) fn run(&self, endpoint: &str, args: &[&str], input: &str) -> Run {
        self.start(endpoint, args).finish(input)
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
    let path = ptsname(&terminal, Vec::new())
        .unwrap()
        .into_string()
        .unwrap();
    (File::from(terminal), move || {
        Stdio::from(File::options().read(true).write(true).open(&path).unwrap())
    })
}

/// Reads from a terminal until it shows `text`. Returns all that it has shown.
pub(crate) fn read_until(terminal: &File, text: &str) -> String {
    let mut terminal = terminal.try_clone().unwrap();
    let end = text.as_bytes().to_vec();
    let (send, read) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut shown = Vec::new();
        let mut byte = [0];
        while !shown.ends_with(&end) && terminal.read_exact(&mut byte).is_ok() {
            shown.extend(byte);
        }
        send.send(to_text(&shown)).ok();
    });
    let shown = read
        .recv_timeout(TIMEOUT)
        .unwrap_or_else(|_| panic!("the terminal doesn't show {text:?}"));
    assert!(shown.ends_with(text), "no {text:?} in {shown:?}");
    shown
}
