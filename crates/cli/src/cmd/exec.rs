//! Runs a command for each event of a watch, or while a lock is held.

use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitStatus, Stdio};

use crate::failure::io_text;
use crate::go;

/// A program and its arguments.
#[derive(Clone, Debug)]
pub(crate) struct Exec {
    program: OsString,
    args: Vec<OsString>,
}

impl Exec {
    /// Returns `None` if `words` is empty.
    pub(crate) fn new(words: &[OsString]) -> Option<Exec> {
        let (program, args) = words.split_first()?;
        Some(Exec {
            program: program.clone(),
            args: args.to_vec(),
        })
    }

    /// Runs the program with these environment variables and waits for it to exit. Fails if it can't be started.
    pub(crate) async fn status(&self, env: Vec<(&str, OsString)>) -> Result<ExitStatus, String> {
        let status = self.run(env, Stdio::null()).await;
        status.map_err(|error| self.describe_start_failure(&error))
    }

    /// Like [`status`](Self::status), but takes a standard input, and returns the operating system's error unformatted.
    pub(crate) async fn run(
        &self,
        env: Vec<(&str, OsString)>,
        input: Stdio,
    ) -> io::Result<ExitStatus> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).stdin(input).envs(env);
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

/// Formats an exit status like Go.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    #[cfg(unix)]
    let signal = std::os::unix::process::ExitStatusExt::signal(&status);
    #[cfg(windows)]
    let signal = None::<i32>;
    let Some(signal) = signal else {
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
