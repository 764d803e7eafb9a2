//! Starts a program that is killed when its parent process ends for any reason.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use rustix::process::{Pid, Resource, Rlimit, Signal, getppid, set_parent_process_death_signal, setrlimit};

/// Returns a command that starts `program` through this program, which is at `launcher`. The kernel kills it with
/// SIGKILL when the calling thread ends. `open_files` limits its number of open files.
pub fn command(launcher: &Path, program: &Path, open_files: Option<u64>) -> Command {
    let mut command = Command::new(launcher);
    command.args(["launch", "--parent", &std::process::id().to_string()]);
    if let Some(limit) = open_files {
        command.args(["--open-files", &limit.to_string()]);
    }
    command.arg("--").arg(program);
    command
}

/// Replaces this process by the program. Does nothing if the parent has already ended, since the program would never be
/// stopped.
///
/// # Errors
/// Always: it only returns if the program can't be started.
pub fn launch(parent: u32, open_files: Option<u64>, program: &[OsString]) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let is_parent = |pid: Pid| u32::try_from(pid.as_raw_nonzero().get()).is_ok_and(|pid| pid == parent);
    if !getppid().is_some_and(is_parent) {
        bail!("the parent process has already ended");
    }
    if let Some(limit) = open_files {
        // Set the hard limit as well, so that the program can't raise its own limit.
        setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum: Some(limit) })?;
    }
    let [program, arguments @ ..] = program else { bail!("no program") };
    Err(Command::new(program).args(arguments).exec().into())
}
