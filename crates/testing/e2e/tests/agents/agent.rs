//! Runs the agents of `docs/guides/agents.md` as processes, and reads their tasks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use stentor_harness::process::ctl_command;
use stentor_harness::programs;
use tempfile::TempDir;

pub(super) const PREFIX: &str = "/task/17/";

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/guides/agents");

/// Runs its arguments, and kills their process group when its input ends, so that they can't outlive a killed test.
const SUPERVISE: &str = r#"exec 3<&0; (read -r _ <&3; kill -9 0) & exec "$@" </dev/null"#;

/// Values by their keys.
pub(super) type Tasks = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Language {
    Rust,
    Python,
    Go,
    JavaScript,
    Shell,
}

pub(super) struct AgentProcess {
    pub(super) language: Language,
    command: Command,
    child: Option<Child>,
    directory: TempDir,
}

impl AgentProcess {
    /// Prepares an agent without starting it.
    pub(super) fn new(
        language: Language,
        endpoints: &str,
        chromium: &Path,
    ) -> Result<AgentProcess> {
        let directory = TempDir::new()?;
        let dir = directory.path();
        let mut command = ctl_command(Path::new("sh"));
        command
            .args(["-c", SUPERVISE, "sh"])
            .current_dir(SOURCES)
            .stdin(Stdio::piped())
            .process_group(0);

        match language {
            Language::Rust => command.arg(programs::agent()),
            Language::Python => command.args(["python3", "-u", "agent.py"]),
            Language::Go => command.arg(build_go(dir)?),
            Language::JavaScript => add_browser_flags(command.arg(chromium), dir),
            Language::Shell => command.arg("./agent.sh").env("PATH", search_path()?),
        };
        match language {
            Language::JavaScript => {
                command.arg(format!("file://{SOURCES}/agent.html?endpoints={endpoints}"))
            }
            _ => command.arg(endpoints).arg(dir),
        };

        Ok(AgentProcess {
            language,
            command,
            child: None,
            directory,
        })
    }

    /// Kills the agent if it runs, and starts it with an empty log.
    pub(super) fn restart(&mut self) -> Result<()> {
        self.check_alive()?;
        self.kill();

        let log = File::create(self.directory.path().join("log"))?;
        self.child = Some(self.command.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    pub(super) fn kill(&mut self) {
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

    /// Fails if the agent has ended by itself.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait()?
        {
            bail!(
                "the {:?} agent has ended with {status}:\n{}",
                self.language,
                self.log()
            );
        }
        Ok(())
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Returns the agent's tasks; `None` if it hasn't shown any yet, or is just changing them.
    pub(super) fn tasks(&self) -> Option<Tasks> {
        if self.language == Language::JavaScript {
            let log = self.log();
            let (_, last) = log.rsplit_once("\"tasks ")?;
            return serde_json::Deserializer::from_str(last)
                .into_iter()
                .next()?
                .ok();
        }

        let mut tasks = Tasks::new();
        for file in fs::read_dir(self.directory.path().join("tasks")).ok()? {
            let file = file.ok()?;
            let key = format!("{PREFIX}{}", file.file_name().display());
            tasks.insert(key, fs::read_to_string(file.path()).ok()?);
        }
        Some(tasks)
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Builds the Go agent with the settings of `cargo xtask peers`, which has compiled the same libraries for etcdctl.
fn build_go(dir: &Path) -> Result<PathBuf> {
    let program = dir.join("agent");
    let output = Command::new("go")
        .args(["build", "-trimpath", "-buildvcs=false", "-ldflags=-s", "-o"])
        .arg(&program)
        .env("CGO_ENABLED", "0")
        .current_dir(format!("{SOURCES}/go"))
        .output()?;
    ensure!(
        output.status.success(),
        "cannot build the Go agent: {output:?}"
    );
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
