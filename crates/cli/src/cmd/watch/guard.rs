//! Keeps a new run of `watch --state` from handling updates while a command of an earlier run is still at work. The
//! old command could otherwise start a task that the new run has just stopped.
//!
//! The standard input of each command is a locked file beside the state file. A lock of `flock` belongs to the open
//! file, so it lasts while any process that has inherited this input is alive, or until one of them unlocks it. A new
//! run waits for that lock.
//!
//! The command is the child of a *guard*, a second process of this program, which outlives a killed watch. When the
//! command exits, the guard unlocks the input, so nothing that the command leaves behind can block a new run.
//!
//! If the command or its guard is killed, nobody unlocks the input, because a child that the command was waiting for
//! may still be at work. That is why the lock is on standard input and not on another descriptor: such a child has
//! inherited it, while a daemon replaces it, and so does a shell for a command that it starts with `&` (POSIX, Shell
//! Command Language, 2.9.3.1).
//!
//! A lock isn't inherited on Windows, so there the command runs without a guard.

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use super::handler::require_success;
use super::holders::{self, Holder};
use crate::cmd::exec::{Exec, describe_exit, killing_signal};
use crate::failure::{CliFailure, Exit, Result};
use crate::interrupts::Interrupts;
use crate::os;

/// The first argument of a guard. The command follows it.
pub(crate) const GUARD_ARGUMENT: &str = "--guard-watch-command";

/// Interval at which a waiting run checks the input again. A guess: each check reads much of `/proc`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fails unless a guard has reported the success of its command.
pub(super) fn require_guard_success(command: &Exec, guard: io::Result<ExitStatus>) -> Result<()> {
    let cause = match guard {
        Ok(status) if status.success() => return Ok(()),
        // The guard has printed why its command failed.
        Ok(status) if killing_signal(status).is_none() => {
            return Err(CliFailure::silent(Exit::Error));
        }
        Ok(status) => describe_exit(status),
        Err(error) => error.to_string(),
    };
    Err(CliFailure::error(format!(
        "the process that guards the command [{}] has failed ({cause})",
        command.quoted()
    )))
}

/// Runs as the guard of the command in `words`, with the locked file as standard input.
pub(crate) fn run_guard(words: &[OsString]) -> Result<()> {
    let command = Exec::new(words).ok_or_else(|| CliFailure::args("the command is missing"))?;
    let input = os::stdin()?;

    // `pkill stentorctl` must end only the watch. A signal for the whole process group reaches the command by itself.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _interrupts = runtime.block_on(async { Interrupts::listen() })?;

    let status = command.command().status();
    if !status.as_ref().is_ok_and(|status| was_killed(*status)) {
        input.unlock()?;
    }
    require_success(&command, status)
}

/// Returns whether a signal has ended a command. The command may be a shell that only wraps the actual handler, and a
/// shell reports its killed child with 128 plus the number of the signal, which is at most 64.
fn was_killed(status: ExitStatus) -> bool {
    killing_signal(status).is_some() || matches!(status.code(), Some(129..=192))
}

/// Blocks until the command whose input was the file at `path` has finished.
pub(super) fn wait_for_command(path: &Path) -> io::Result<()> {
    let input = match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };

    let mut reported = None;
    loop {
        match input.try_lock() {
            Err(TryLockError::WouldBlock) => {}
            locked => return Ok(locked?),
        }

        let (daemons, working) = split_off_daemons(holders::of(path));
        if working.is_empty() && !daemons.is_empty() {
            return Ok(());
        }

        // The children of a script come and go, so report again only when all reported processes have ended.
        let is_reported = reported.as_ref().is_some_and(|reported: &Vec<Holder>| {
            working.is_empty() || working.iter().any(|holder| reported.contains(holder))
        });
        if !is_reported {
            eprintln!(
                "Waiting for the command of an earlier watch to finish: {}",
                holders::describe(&working, path)
            );
            reported = Some(working);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the holders of an input that are daemons, and the others.
///
/// A careless daemon keeps its standard input, like one that Python starts with `start_new_session`. It is known by
/// its session: the watch and the guard never start one, so the leader of a session is a holder only if the command has
/// detached it.
fn split_off_daemons(holders: Vec<Holder>) -> (Vec<Holder>, Vec<Holder>) {
    let pids: Vec<_> = holders.iter().map(|holder| holder.pid).collect();
    holders
        .into_iter()
        .partition(|holder| pids.contains(&holder.session))
}
