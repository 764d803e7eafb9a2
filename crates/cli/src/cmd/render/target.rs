//! The rendered file, with the commands that check it and make its service read it.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use stentor_conventions::durable;
use tokio::time::{sleep, timeout};

use super::source::Pairs;
use super::template::Template;
use crate::cmd::exec::{describe_exit, quote_path, shell};
use crate::failure::{CliFailure, Result};
use crate::go;
use crate::replacement::{Replacement, has_mode, write_failure};

/// Stands for the new file in the command of a check.
pub(super) const FILE_PLACEHOLDER: &str = "{file}";

/// Interval at which a running command is asked whether it has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Target {
    pub(super) file: PathBuf,
    pub(super) mode: Option<u32>,
    /// True while a result without any keys must not replace the file. It ends when the store first has keys.
    pub(super) needs_keys: bool,
    pub(super) check: Option<String>,
    pub(super) reload: Option<String>,
    /// Time limit of each command.
    pub(super) timeout: Duration,
}

impl Target {
    /// Renders the file, and runs the reload if one is due. One may be due from an earlier attempt, even if this one
    /// fails.
    pub(super) async fn update(&mut self, template: &Template, pairs: Result<Pairs>) -> Result<()> {
        let replaced = self.replace(template, pairs).await;
        let reloaded = self.reload_if_due().await;
        replaced.and(reloaded)
    }

    async fn replace(&mut self, template: &Template, pairs: Result<Pairs>) -> Result<()> {
        let pairs = pairs?;
        self.needs_keys &= pairs.is_empty();
        let content = template.render(pairs)?.into_bytes();

        if self.file.is_file() {
            if fs::read(&self.file).is_ok_and(|old| old == content)
                && has_mode(&self.file, self.mode)
            {
                return Ok(());
            }
            if self.needs_keys {
                return Err(CliFailure::error(format!(
                    "the store has no keys with these prefixes, so {} stays as it is. If that is the right store, add \
                     --allow-empty",
                    self.file.display()
                )));
            }
        }

        let replacement = Replacement::prepare(&self.file, &content, self.mode)?;
        if let Some(check) = &self.check {
            let command = check.replace(FILE_PLACEHOLDER, &quote_path(replacement.path()));
            self.run(&command).await.map_err(|cause| {
                CliFailure::error(format!(
                    "the check has failed ({cause}), so {} stays as it is",
                    self.file.display()
                ))
            })?;
        }

        if self.reload.is_some() {
            let marker = self.reload_marker();
            let created =
                File::create(&marker).and_then(|_| durable::sync(durable::parent(&marker)));
            created.map_err(|error| write_failure(&marker, &error))?;
        }
        replacement.commit()?;
        eprintln!("Wrote {}.", self.file.display());
        Ok(())
    }

    async fn reload_if_due(&self) -> Result<()> {
        let marker = self.reload_marker();
        let Some(reload) = self.reload.as_ref().filter(|_| marker.exists()) else {
            return Ok(());
        };

        let reloaded = self.run(reload).await;
        reloaded.map_err(|cause| CliFailure::error(format!("the reload has failed ({cause})")))?;
        eprintln!("Reloaded.");
        fs::remove_file(&marker).map_err(|error| write_failure(&marker, &error))
    }

    /// Returns the file that exists from before a replacement until its reload has succeeded. Without it, a run that
    /// starts after a crash or a failed reload would find the right content, and leave the service with the old one.
    fn reload_marker(&self) -> PathBuf {
        let name = self.file.file_name().unwrap_or_default();
        self.file
            .with_file_name(format!(".{}.needs-reload", name.display()))
    }

    /// Runs a command, and returns why it has failed.
    async fn run(&self, command: &str) -> Result<(), String> {
        let spawned = shell(command).stdin(Stdio::null()).spawn();
        let mut child = KilledOnDrop(spawned.map_err(|error| error.to_string())?);

        match timeout(self.timeout, child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(describe_exit(status)),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("killed after {}", go::duration(self.timeout))),
        }
    }
}

struct KilledOnDrop(Child);

impl KilledOnDrop {
    async fn wait(&mut self) -> io::Result<std::process::ExitStatus> {
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        // A process that can't be killed, such as one of sudo, mustn't be waited for either.
        if self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}
