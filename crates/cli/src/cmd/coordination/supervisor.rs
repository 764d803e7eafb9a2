//! Ends the command of `lock` when the lock is no longer held.
//!
//! The command is the child of a *supervisor*, a second process of this program, whose standard input is a pipe from
//! the holder of the lock. When that pipe closes, the supervisor ends the command with all that it has started. The
//! holder closes the pipe if it loses the lock, and the operating system closes it if the holder is killed.
//!
//! The command gets no process group of its own, although that would be easier to end. It could then neither read from
//! the terminal nor receive Ctrl-C, and it would miss the signals that a service manager sends to the group.

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use super::descendants;
use crate::cmd::exec::{Exec, describe_exit, killing_signal};
use crate::failure::{CliFailure, Exit, Result};
use crate::go;
use crate::interrupts::Interrupts;

/// The first argument of a supervisor. The time that the command gets to exit follows it, and then the command.
pub(crate) const SUPERVISOR_ARGUMENT: &str = "--supervise-locked-command";

/// Runs a command until it exits, or until `lost` completes. In the latter case, ends the command, waits until it is
/// gone, and returns the output of `lost` as the outer error.
pub(super) async fn run_until<L>(
    command: &Exec,
    variables: Vec<(&str, OsString)>,
    kill_after: Duration,
    lost: impl Future<Output = L>,
) -> Result<Result<()>, L> {
    let prepared = command
        .through_stentorctl(&[SUPERVISOR_ARGUMENT, &go::duration(kill_after)])
        .and_then(|supervisor| Ok((supervisor, io::pipe()?)));
    let (supervisor, (reader, writer)) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return Ok(supervisor_result(Err(error))),
    };

    let mut running = std::pin::pin!(supervisor.run(variables, reader.into()));
    tokio::select! {
        status = &mut running => Ok(supervisor_result(status)),
        loss = lost => {
            drop(writer);
            // The loss is the error to report, however the supervisor ends.
            let _ = running.await;
            Err(loss)
        }
    }
}

fn supervisor_result(status: io::Result<ExitStatus>) -> Result<()> {
    let cause = match status {
        Ok(status) if status.success() => return Ok(()),
        // The supervisor has printed why its command failed.
        Ok(status) if killing_signal(status).is_none() => {
            return Err(CliFailure::silent(exit_of(status)));
        }
        Ok(status) => describe_exit(status),
        Err(error) => error.to_string(),
    };
    Err(CliFailure::error(format!(
        "the process that supervises the command has failed ({cause})"
    )))
}

/// Returns the exit code of a command. Like etcdctl, returns 255 if the command was killed by a signal.
fn exit_of(status: ExitStatus) -> Exit {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Exit::Command(code.unwrap_or(u8::MAX))
}

/// What a supervisor waits for.
enum Event {
    CommandExited(io::Result<ExitStatus>),
    PipeClosed,
}

/// Runs as a supervisor. `words` are the arguments after [`SUPERVISOR_ARGUMENT`].
pub(crate) fn run_supervisor(words: &[OsString]) -> Result<()> {
    let missing = || CliFailure::args("the command is missing");
    let (kill_after, command) = words.split_first().ok_or_else(missing)?;
    let kill_after = go::parse_duration(&kill_after.to_string_lossy()).map_err(CliFailure::args)?;
    let command = Exec::new(command).ok_or_else(missing)?;

    // A signal for the whole process group reaches the command by itself, and the command may survive it.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _entered = runtime.enter();
    let _interrupts = Interrupts::listen()?;

    descendants::adopt_orphans();
    let child = (command.command().stdin(Stdio::null()).spawn())
        .map_err(|error| CliFailure::error(command.describe_start_failure(&error)))?;
    let pid = child.id();

    // This handler comes after the start, because the command would otherwise not inherit the effect of `nohup`.
    #[cfg(unix)]
    let _hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup());

    let (exit_sender, events) = mpsc::channel();
    let pipe_sender = exit_sender.clone();
    std::thread::spawn(move || exit_sender.send(Event::CommandExited(descendants::wait(child))));
    std::thread::spawn(move || {
        // An error of the pipe means the same as its end.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        pipe_sender.send(Event::PipeClosed)
    });

    match events.recv() {
        Ok(Event::CommandExited(Ok(status))) if status.success() => Ok(()),
        Ok(Event::CommandExited(status)) => {
            let status = status?;
            Err(CliFailure::new(exit_of(status), describe_exit(status)))
        }
        Ok(Event::PipeClosed) | Err(_) => {
            descendants::end(pid, kill_after)
                .map_err(|error| CliFailure::from(error).with_context("can't end the command"))?;
            Err(CliFailure::silent(Exit::Error))
        }
    }
}
