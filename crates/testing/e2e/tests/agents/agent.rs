//! Runs the agents of `docs/guides/agents.md` as processes, and reads their tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use stentor_harness::process::{ctl_command, to_text};
use stentor_harness::{programs, skip};
use tempfile::TempDir;

use super::fleet::FOREIGN_TASK;
use super::store::{PREFIX, Tasks, Variables, task_name};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/guides/agents");
const COPY_TEMPLATE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/agents/copies/copy.j2");
const GO_LIBRARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../go");

/// Runs its arguments, and kills their process group when its input ends, so that they can't outlive a killed test.
/// With this umask, files are private only if the agent makes them so.
const SUPERVISE: &str =
    r#"umask 022; exec 3<&0; (read -r _ <&3; kill -9 0) & exec "$@" </dev/null"#;

const CHROMIUM: &str = "STENTOR_TEST_CHROMIUM";

/// Names an interpreter that has the package `stentor`.
const PYTHON: &str = "STENTOR_TEST_PYTHON";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Agent {
    Rust,
    Shell,
    Python,
    PythonPackage,
    Go,
    /// The same program, with the oldest version of clientv3 that the library supports.
    GoOldest,
    Browser,
    Render,
    RustCopy,
    PythonCopy,
    GoCopy,
}

impl Agent {
    pub(super) const ALL: [Agent; 11] = [
        Agent::Rust,
        Agent::Shell,
        Agent::Python,
        Agent::PythonPackage,
        Agent::Go,
        Agent::GoOldest,
        Agent::Browser,
        Agent::Render,
        Agent::RustCopy,
        Agent::PythonCopy,
        Agent::GoCopy,
    ];

    /// Returns the name that the guide's tables use.
    pub(super) fn name(self) -> &'static str {
        match self {
            Agent::Rust => "Rust",
            Agent::Shell => "shell",
            Agent::Python => "Python over HTTP",
            Agent::PythonPackage => "Python",
            Agent::Go | Agent::GoOldest => "Go",
            Agent::Browser => "JavaScript",
            Agent::Render => "render",
            Agent::RustCopy => "Rust's copy",
            Agent::PythonCopy => "Python's copy",
            Agent::GoCopy => "Go's copy",
        }
    }

    /// Returns whether the agent has a copy in memory. It writes a single file, with a line for each key: the key without
    /// the prefix, and the value, both in base64.
    ///
    /// A copy has no position, so a new process would know nothing of the scene. It is therefore paused where the other
    /// agents are killed.
    pub(super) fn is_copy(self) -> bool {
        matches!(
            self,
            Agent::Render | Agent::RustCopy | Agent::PythonCopy | Agent::GoCopy
        )
    }

    /// Returns whether the agent uses `/watch`. It then prints a line with the endpoint's address after each failed
    /// attempt.
    pub(super) fn uses_http(self) -> bool {
        matches!(self, Agent::Python | Agent::Browser)
    }

    pub(super) fn is_go(self) -> bool {
        matches!(self, Agent::Go | Agent::GoOldest)
    }
}

/// Returns whether the programs that run the agents are installed, and reports a skip otherwise.
pub(super) fn are_installed_or_skip() -> bool {
    for variable in [CHROMIUM, PYTHON] {
        if programs::third_party_or_skip(variable).is_none() {
            return false;
        }
    }
    for (program, argument) in [("go", "version"), ("python3", "--version")] {
        if Command::new(program).arg(argument).output().is_err() {
            skip(&format!("{program} is not installed"));
            return false;
        }
    }
    true
}

pub(super) struct AgentProcess {
    pub(super) agent: Agent,
    command: Command,
    child: Option<Child>,
    directory: TempDir,
    /// The positions that [`AgentProcess::check_private`] has found in the agent's file.
    positions: BTreeSet<String>,
}

impl AgentProcess {
    /// Prepares an agent without starting it.
    pub(super) fn new(agent: Agent, endpoints: &str, user: &Variables) -> Result<AgentProcess> {
        let directory = TempDir::new()?;
        let dir = directory.path();
        let mut command = ctl_command(Path::new("sh"));
        command
            .args(["-c", SUPERVISE, "sh"])
            .env("ETCDCTL_ENDPOINTS", endpoints)
            .envs(user)
            .current_dir(SOURCES)
            .stdin(Stdio::piped())
            .process_group(0);

        match agent {
            Agent::Rust => command.arg(programs::agent()),
            Agent::Shell => command.arg("./agent.sh").env("PATH", search_path()?),
            Agent::Python => command.args(["python3", "-u", "agent.py"]),
            Agent::PythonPackage => command
                .arg(std::env::var_os(PYTHON).context(PYTHON)?)
                .arg("../../../crates/python/examples/agent.py"),
            Agent::Go => command.arg(build_go("examples", "agent", "go-agent")?),
            Agent::GoOldest => command.arg(build_go(".", "agent", "go-agent-oldest")?),
            Agent::Browser => {
                let chromium = std::env::var_os(CHROMIUM).context(CHROMIUM)?;
                add_browser_flags(command.arg(chromium), dir)
            }
            Agent::Render => command.arg(programs::stentorctl()).args([
                "render",
                PREFIX,
                "--settle=20ms",
                "--template",
                COPY_TEMPLATE,
                "--output",
            ]),
            Agent::RustCopy => command.arg(env!("CARGO_BIN_EXE_copy-agent")),
            Agent::PythonCopy => command
                .arg(std::env::var_os(PYTHON).context(PYTHON)?)
                .arg("../../../crates/python/tests/copy_agent.py"),
            Agent::GoCopy => command.arg(build_go("examples", "copyagent", "go-copy-agent")?),
        };
        match agent {
            Agent::Browser => {
                command.arg(format!("file://{SOURCES}/agent.html?endpoints={endpoints}"))
            }
            _ => command.arg(dir.join("state")),
        };

        Ok(AgentProcess {
            agent,
            command,
            child: None,
            directory,
            positions: BTreeSet::new(),
        })
    }

    /// Kills the agent if it runs, and starts it with an empty log.
    pub(super) fn restart(&mut self) -> Result<()> {
        self.check_alive()?;
        if self.agent.is_copy() && self.child.is_some() {
            return self.signal(Signal::CONT);
        }
        self.end();

        let log = File::create(self.directory.path().join("log"))?;
        self.child = Some(self.command.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    /// Kills the agent, or pauses it if it [is a copy](Agent::is_copy).
    pub(super) fn kill(&mut self) {
        if self.agent.is_copy() {
            // It fails only if the agent isn't running.
            let _ = self.signal(Signal::STOP);
        } else {
            self.end();
        }
    }

    fn end(&mut self) {
        // Both fail only if the agent has already ended.
        let _ = self.signal(Signal::KILL);
        if let Some(mut child) = self.child.take() {
            let _ = child.wait();
        }
    }

    /// Sends a signal to the agent and to the processes that it has started.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the agent isn't running")?;
        Ok(kill_process_group(Pid::from_child(child), signal)?)
    }

    /// Starts the agent again if it has ended with an error that contains `text`, as a supervisor would. Returns whether
    /// it has.
    pub(super) fn restart_after(&mut self, text: &str) -> Result<bool> {
        let child = self.child.as_mut().context("the agent isn't running")?;
        if child.try_wait()?.is_none() || self.logged(text) == 0 {
            return Ok(false);
        }

        self.end();
        self.restart()?;
        Ok(true)
    }

    /// Fails if the agent has ended by itself.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait()?
        {
            bail!(
                "the {:?} agent has ended with {status}:\n{}",
                self.agent,
                self.log()
            );
        }
        Ok(())
    }

    /// Fails if the agent has started the task of another cluster.
    pub(super) fn check_own_cluster(&self) -> Result<()> {
        // This runs at each poll, so it doesn't decode a copy's file.
        let encoded = BASE64_STANDARD.encode(FOREIGN_TASK);
        let has_task = self.agent.is_copy()
            && fs::read_to_string(self.state()).is_ok_and(|file| file.contains(&encoded));
        ensure!(
            !has_task && self.logged(FOREIGN_TASK) == 0,
            "the {:?} agent has started the task of another cluster:\n{}",
            self.agent,
            self.log()
        );
        Ok(())
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Counts the lines of the log that contain `text`.
    pub(super) fn logged(&self, text: &str) -> usize {
        let log = self.log();
        log.lines().filter(|line| line.contains(text)).count()
    }

    /// Returns the agent's tasks; `None` if it hasn't shown any yet, or is just changing them.
    pub(super) fn tasks(&self) -> Option<Tasks> {
        if self.agent == Agent::Browser {
            return self.tasks_of_browser();
        }
        if self.agent.is_copy() {
            return self.tasks_of_copy();
        }

        let mut tasks = Tasks::new();
        for file in fs::read_dir(self.state().join("tasks")).ok()? {
            let file = file.ok()?;
            let value = fs::read(file.path()).ok()?;
            tasks.insert(file.file_name().display().to_string(), to_text(&value));
        }
        Some(tasks)
    }

    fn tasks_of_copy(&self) -> Option<Tasks> {
        let mut tasks = Tasks::new();
        for line in fs::read_to_string(self.state()).ok()?.lines() {
            let (rest, value) = line.split_once(' ')?;
            if let Some(name) = task_name(&BASE64_STANDARD.decode(rest).ok()?) {
                tasks.insert(name, to_text(&BASE64_STANDARD.decode(value).ok()?));
            }
        }
        Some(tasks)
    }

    fn tasks_of_browser(&self) -> Option<Tasks> {
        let log = self.log();
        let (_, last) = log.rsplit_once("\"tasks ")?;
        let encoded: BTreeMap<String, String> = serde_json::Deserializer::from_str(last)
            .into_iter()
            .next()?
            .ok()?;

        encoded
            .into_iter()
            .map(|(name, value)| Some((name, to_text(&BASE64_STANDARD.decode(value).ok()?))))
            .collect()
    }

    /// Returns whether the agent would still have a position if it were killed now.
    pub(super) fn has_position(&self) -> bool {
        if self.agent.is_copy() {
            return true;
        }
        if self.agent != Agent::Browser {
            // The position of a reset would only begin that reset again.
            let position = fs::read_to_string(self.state().join("position"));
            return position.is_ok_and(|position| !position.contains(".reset."));
        }

        // The browser writes localStorage to its profile some time after the page has changed it.
        let storage = self.directory.path().join("profile/Default/Local Storage");
        paths_below(&storage)
            .iter()
            .filter_map(|file| fs::read(file).ok())
            .any(|bytes| String::from_utf8_lossy(&bytes).contains(r#"{"position":"#))
    }

    /// Fails if other users have access to the agent's state, or if it has printed a position.
    pub(super) fn check_private(&mut self) -> Result<()> {
        let agent = self.agent;
        if agent.is_copy() && agent != Agent::Render {
            // These write their file only for the test.
            return Ok(());
        }

        for path in paths_below(&self.state()) {
            // The agent may have renamed the file meanwhile.
            if let Ok(metadata) = path.metadata() {
                let mode = metadata.permissions().mode() & 0o777;
                ensure!(
                    mode & 0o077 == 0,
                    "the {agent:?} agent has created {} with the mode {mode:o}",
                    path.display()
                );
            }
        }

        if let Ok(position) = fs::read_to_string(self.state().join("position")) {
            self.positions.insert(position.trim().to_owned());
        }
        let log = self.log();
        ensure!(
            !self.positions.iter().any(|position| log.contains(position)),
            "the {agent:?} agent has printed a position:\n{log}"
        );
        Ok(())
    }

    /// Returns the directory that the agent creates for its tasks and its position, or the file of a copy.
    fn state(&self) -> PathBuf {
        self.directory.path().join("state")
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns a path and all that are below it.
fn paths_below(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        paths.extend(paths_below(&entry.path()));
    }
    paths
}

/// Builds an example in Go with the dependencies of a module in `go/`. The settings are those of `cargo xtask peers`, which
/// has compiled the newest dependencies for etcdctl.
fn build_go(module: &str, example: &str, name: &str) -> Result<PathBuf> {
    // All tests share the program, so that only the first one has to link it.
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let lock = File::create(program.with_extension("lock"))?;
    lock.lock()?;

    let library = Path::new(GO_LIBRARY).canonicalize()?;
    let output = Command::new("go")
        .args(["build", "-trimpath", "-buildvcs=false", "-ldflags=-s", "-o"])
        .args([
            &program,
            &library.join(format!("examples/{example}/main.go")),
        ])
        .env("CGO_ENABLED", "0")
        .current_dir(library.join(module))
        .output()?;
    ensure!(output.status.success(), "cannot build {name}: {output:?}");
    Ok(program)
}

fn add_browser_flags<'a>(command: &'a mut Command, dir: &Path) -> &'a mut Command {
    command
        .args([
            "--headless",
            "--enable-logging=stderr",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--no-first-run",
            // Otherwise, localStorage would seldom reach the disk between two kills.
            "--enable-aggressive-domstorage-flushing",
        ])
        .args(geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}/profile", dir.display()))
        .env("TMPDIR", dir)
}

/// Returns a `PATH` that leads to our stentorctl.
fn search_path() -> Result<String> {
    let own = programs::stentorctl()
        .parent()
        .context("stentorctl has no directory")?;
    Ok(format!("{}:{}", own.display(), std::env::var("PATH")?))
}
