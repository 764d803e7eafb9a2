//! Runs a command for each event of a watch, or while a lock is held.

use std::ffi::OsString;
use std::process::{Command, ExitStatus, Stdio};

use stentor_proto::etcdserverpb::WatchResponse;

use crate::failure::{Exit, Failure, Result, io_text};
use crate::go;
use crate::print::event_type;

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

    /// Runs the program once per event, which is described in its environment. Returns an error after the first
    /// failure.
    pub(crate) async fn run(&self, response: &WatchResponse) -> Result<()> {
        let revision = response.header.as_ref().map_or(0, |h| h.revision);
        for event in &response.events {
            let kv = event.kv.clone().unwrap_or_default();
            let env = vec![
                ("ETCD_WATCH_REVISION", revision.to_string().into()),
                ("ETCD_WATCH_EVENT_TYPE", go::quote(event_type(event)).into()),
                ("ETCD_WATCH_KEY", go::quote(&kv.key).into()),
                ("ETCD_WATCH_VALUE", go::quote(&kv.value).into()),
            ];
            let cause = match self.status(env).await {
                Ok(status) if status.success() => continue,
                Ok(status) => ended(status),
                Err(cause) => cause,
            };
            eprintln!("command [{}] error ({cause})", self.quoted());
            return Err(Failure::silent(Exit::Error));
        }
        Ok(())
    }

    /// Runs the program with these environment variables and waits for its end. Fails if it can't be started.
    pub(crate) async fn status(&self, env: Vec<(&str, OsString)>) -> Result<ExitStatus, String> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).stdin(Stdio::null()).envs(env);
        match tokio::task::spawn_blocking(move || command.status()).await {
            Ok(status) => status.map_err(|error| self.not_started(&error)),
            Err(_) => Err("interrupted".to_owned()),
        }
    }

    fn quoted(&self) -> String {
        let words = std::iter::once(&self.program).chain(&self.args);
        words
            .map(|w| go::quote(w.as_encoded_bytes()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn not_started(&self, error: &std::io::Error) -> String {
        let program = self.program.to_string_lossy();
        let cause = io_text(error);
        if program.contains('/') {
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
pub(crate) fn ended(status: ExitStatus) -> String {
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
