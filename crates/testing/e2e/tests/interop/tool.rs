//! Runs command-line tools against a server.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

/// Time limit for a command.
const MAX_COMMAND_TIME: Duration = Duration::from_secs(90);
/// Timeout of the tool itself. Its default of 5 s is too short on a busy machine.
const TIMEOUT: &str = "60s";

/// etcdctl or stentorctl with the endpoint of a server.
pub(crate) struct Tool {
    binary: PathBuf,
    /// Empty for commands that only use files.
    endpoint: String,
    flags: Vec<String>,
}

/// Output of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Tool {
    pub(crate) fn new(binary: &Path, endpoint: &str) -> Tool {
        // Keep the scheme: etcdctl 3.4 sends it in `:authority`.
        Tool { binary: binary.to_path_buf(), endpoint: endpoint.to_owned(), flags: Vec::new() }
    }

    /// Creates a tool for commands that only use files.
    pub(crate) fn offline(binary: &Path) -> Tool {
        Tool::new(binary, "")
    }

    /// Adds these flags before every command.
    pub(crate) fn with_flags(self, flags: &[String]) -> Tool {
        Tool { flags: flags.to_vec(), ..self }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        if !self.endpoint.is_empty() {
            command.arg("--endpoints").arg(&self.endpoint);
        }
        command.args(&self.flags).args(arguments);
        command.env("ETCDCTL_API", "3").stdout(Stdio::piped()).stderr(Stdio::piped());
        command.env("ETCDCTL_COMMAND_TIMEOUT", TIMEOUT).env("ETCDCTL_DIAL_TIMEOUT", TIMEOUT);
        command
    }

    /// Runs a command with standard input until it ends.
    pub(crate) fn run_with(&self, arguments: &[&str], input: &str) -> Result<Output> {
        let mut child = self.command(arguments).stdin(Stdio::piped()).spawn()?;
        let mut stdin = child.stdin.take().context("no standard input")?;
        stdin.write_all(input.as_bytes())?;
        drop(stdin);
        let (stdout, stderr) = (lines(child.stdout.take()), lines(child.stderr.take()));
        let deadline = Instant::now() + MAX_COMMAND_TIME;
        // Both streams end with the command.
        let all = |lines: &Receiver<String>| {
            let mut text = String::new();
            while let Ok(line) = lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                text.push_str(&line);
                text.push('\n');
            }
            text
        };
        let (stdout, stderr) = (all(&stdout), all(&stderr));
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            bail!("{arguments:?} took more than {MAX_COMMAND_TIME:?}: {stdout}{stderr}");
        }
        Ok(Output { code: child.wait()?.code(), stdout, stderr })
    }

    /// Runs a command that must succeed. Returns its standard output.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run_with(arguments, "")?;
        ensure!(output.code == Some(0), "{} {arguments:?}: {output:?}", self.binary.display());
        Ok(output.stdout)
    }

    /// Runs a command that must print exactly this.
    pub(crate) fn prints(&self, arguments: &[&str], stdout: &str) -> Result<()> {
        let printed = self.run(arguments)?;
        ensure!(printed == stdout, "{} {arguments:?} printed {printed:?}, not {stdout:?}", self.binary.display());
        Ok(())
    }

    /// Runs a command with `-w json`.
    pub(crate) fn json(&self, arguments: &[&str]) -> Result<serde_json::Value> {
        let text = self.run(&[arguments, &["-w", "json"]].concat())?;
        serde_json::from_str(&text).with_context(|| format!("{arguments:?} printed {text:?}"))
    }

    /// Starts a command that keeps running.
    pub(crate) fn start(&self, arguments: &[&str]) -> Result<Running> {
        let mut child = self.command(arguments).stdin(Stdio::null()).spawn()?;
        let (stdout, stderr) = (lines(child.stdout.take()), lines(child.stderr.take()));
        Ok(Running { child, stdout, stderr })
    }
}

/// A running command, killed when dropped.
pub(crate) struct Running {
    child: Child,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
}

impl Running {
    /// Returns the next line of standard output.
    pub(crate) fn line(&self) -> Result<String> {
        self.stdout.recv_timeout(MAX_COMMAND_TIME).map_err(|error| {
            let errors: Vec<String> = self.stderr.try_iter().collect();
            anyhow!("no further output: {error}; standard error: {errors:?}")
        })
    }

    /// Waits until the command has ended, successfully or not.
    pub(crate) fn wait_for_end(&mut self, time_limit: Duration) -> Result<()> {
        let deadline = Instant::now() + time_limit;
        while self.stdout.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok() {}
        ensure!(Instant::now() < deadline, "the command is still running after {time_limit:?}");
        Ok(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the command has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lines(output: Option<impl std::io::Read + Send + 'static>) -> Receiver<String> {
    let (sender, receiver) = channel();
    if let Some(output) = output {
        std::thread::spawn(move || {
            let read = BufReader::new(output).lines().map_while(Result::ok);
            read.map(|line| sender.send(line)).take_while(Result::is_ok).for_each(drop);
        });
    }
    receiver
}
