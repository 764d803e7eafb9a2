//! Runs the commands of users, for example for each event of a watch, or while a lock is held.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use crate::failure::io_text;
use crate::{go, os};

/// A program and its arguments.
#[derive(Clone, Debug)]
pub(crate) struct Exec {
    program: OsString,
    /// The name under which `ps` shows the process on Unix, if that isn't `program`.
    #[cfg_attr(windows, expect(dead_code))]
    name: Option<&'static str>,
    args: Vec<OsString>,
}

impl Exec {
    /// Returns `None` if `words` is empty.
    pub(crate) fn new(words: &[OsString]) -> Option<Exec> {
        let (program, args) = words.split_first()?;
        Some(Exec {
            program: program.clone(),
            name: None,
            args: args.to_vec(),
        })
    }

    /// Returns the command line `stentorctl FIRST_ARGUMENTS`, followed by this one.
    pub(crate) fn through_stentorctl(&self, first_arguments: &[&str]) -> io::Result<Exec> {
        let mut args: Vec<_> = first_arguments.iter().map(OsString::from).collect();
        args.push(self.program.clone());
        args.extend_from_slice(&self.args);
        Ok(Exec {
            program: os::this_program()?.into(),
            name: Some("stentorctl"),
            args,
        })
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.args);
        #[cfg(unix)]
        if let Some(name) = self.name {
            std::os::unix::process::CommandExt::arg0(&mut command, name);
        }
        command
    }

    /// Runs the program with these environment variables and waits for it to exit. Fails if it can't be started.
    pub(crate) async fn run(
        &self,
        env: Vec<(&str, OsString)>,
        input: Stdio,
    ) -> io::Result<ExitStatus> {
        let mut command = self.command();
        command.stdin(input).envs(env);
        tokio::task::spawn_blocking(move || command.status()).await?
    }

    pub(crate) fn quoted(&self) -> String {
        let words = std::iter::once(&self.program).chain(&self.args);
        words
            .map(|word| go::quote(word.as_encoded_bytes()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Formats a failure to start the program, in Go's wording.
    pub(crate) fn describe_start_failure(&self, error: &io::Error) -> String {
        let program = self.program.to_string_lossy();
        let cause = io_text(error);

        // Go's search of `PATH` skips files that aren't executable, and so reports them as not found.
        let is_missing = matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
        );
        if program.contains('/') || !is_missing {
            format!("fork/exec {program}: {cause}")
        } else {
            format!(
                "exec: {}: executable file not found in $PATH",
                go::quote(program.as_bytes())
            )
        }
    }
}

/// Returns the command that lets the system's shell run a line. That line must not contain keys or values.
pub(crate) fn shell(line: &str) -> Command {
    let mut command = Command::new(if cfg!(windows) { "cmd" } else { "sh" });
    #[cfg(unix)]
    command.args(["-c", line]);
    #[cfg(windows)]
    std::os::windows::process::CommandExt::raw_arg(&mut command, format!("/S /C \"{line}\""));
    command
}

/// Quotes a path for a line of [`shell`].
pub(crate) fn quote_path(path: &Path) -> String {
    if cfg!(windows) {
        format!("\"{}\"", path.display())
    } else {
        crate::escape::shell(path.as_os_str().as_encoded_bytes())
    }
}

/// Returns the signal that has ended a process, if any.
#[cfg_attr(windows, expect(unused_variables))]
pub(crate) fn killing_signal(status: ExitStatus) -> Option<i32> {
    #[cfg(unix)]
    return std::os::unix::process::ExitStatusExt::signal(&status);
    #[cfg(windows)]
    return None;
}

/// Formats an exit status like Go.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    let Some(signal) = killing_signal(status) else {
        return format!("exit status {}", status.code().unwrap_or(-1));
    };

    let name = match signal {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        6 => "aborted",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        15 => "terminated",
        _ => &signal.to_string(),
    };
    format!("signal: {name}")
}
