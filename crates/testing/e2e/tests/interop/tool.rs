//! Runs command-line tools against a server.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use stentor_harness::process::{Run, Running, ctl_command};
use stentor_harness::programs::{self, Release};

/// Returns stentorctl and each available etcdctl.
pub(crate) fn all_tools() -> Vec<PathBuf> {
    let etcdctls = Release::available()
        .into_iter()
        .map(|release| release.etcdctl);
    [programs::stentorctl().to_owned()]
        .into_iter()
        .chain(etcdctls)
        .collect()
}

/// etcdctl or stentorctl with the endpoint of a server.
pub(crate) struct CtlRunner {
    binary: PathBuf,
    /// Empty for commands that only use files.
    endpoint: String,
    flags: Vec<String>,
}

impl CtlRunner {
    pub(crate) fn new(binary: &Path, endpoint: &str) -> CtlRunner {
        // Keep the scheme: etcdctl 3.4 sends it in `:authority`.
        CtlRunner {
            binary: binary.to_path_buf(),
            endpoint: endpoint.to_owned(),
            flags: Vec::new(),
        }
    }

    /// Creates a tool for commands that only use files.
    pub(crate) fn offline(binary: &Path) -> CtlRunner {
        CtlRunner::new(binary, "")
    }

    /// Adds these flags before every command.
    pub(crate) fn with_flags(self, flags: &[String]) -> CtlRunner {
        CtlRunner {
            flags: flags.to_vec(),
            ..self
        }
    }

    /// Starts a command.
    pub(crate) fn start(&self, arguments: &[&str]) -> Running {
        let mut command = ctl_command(&self.binary);
        if !self.endpoint.is_empty() {
            command.arg("--endpoints").arg(&self.endpoint);
        }
        Running::start(command.args(&self.flags).args(arguments))
    }

    /// Runs a command with standard input until it ends.
    pub(crate) fn run_with(&self, arguments: &[&str], input: &str) -> Run {
        self.start(arguments).finish(input)
    }

    /// Runs a command that must succeed. Returns its standard output.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run_with(arguments, "");
        ensure!(
            output.code == 0,
            "{} {arguments:?}: {output:?}",
            self.binary.display()
        );
        Ok(output.out)
    }

    /// Runs a command that must print exactly this.
    pub(crate) fn prints(&self, arguments: &[&str], stdout: &str) -> Result<()> {
        let printed = self.run(arguments)?;
        ensure!(
            printed == stdout,
            "{} {arguments:?} printed {printed:?}, not {stdout:?}",
            self.binary.display()
        );
        Ok(())
    }

    /// Runs a command with `-w json`.
    pub(crate) fn json(&self, arguments: &[&str]) -> Result<serde_json::Value> {
        let text = self.run(&[arguments, &["-w", "json"]].concat())?;
        serde_json::from_str(&text).with_context(|| format!("{arguments:?} printed {text:?}"))
    }
}
