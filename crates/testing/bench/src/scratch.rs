//! Temporary data directories and servers that don't outlive this program.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use tempfile::TempDir;

/// Waits for the end of its standard input, which happens when the parent process ends for any reason. Then kills all
/// servers with data in the directory, and removes it.
const CLEANUP_SCRIPT: &str = r#"
read -r _
for process in /proc/[0-9]*; do
    words=$(tr '\0' ' ' 2>/dev/null <"$process/cmdline") || continue
    case "$words" in *"--data-dir $STENTOR_BENCH_SCRATCH"*) kill -9 "${process#/proc/}" ;; esac
done
attempt=0
while ! rm -rf -- "$STENTOR_BENCH_SCRATCH" 2>/dev/null && [ $attempt -lt 50 ]; do
    attempt=$((attempt + 1))
    sleep 0.1
done
"#;

/// A temporary directory with a cleanup process.
pub struct Scratch {
    directory: TempDir,
    guard: Child,
}

impl Scratch {
    /// Creates a directory in `TMPDIR`.
    ///
    /// # Errors
    /// The directory or the cleanup process can't be created.
    pub fn new() -> Result<Scratch> {
        let directory =
            tempfile::Builder::new().prefix("stentor-bench-").tempdir().context("cannot create a directory")?;
        let mut command = Command::new("sh");
        command.args(["-c", CLEANUP_SCRIPT]).env("STENTOR_BENCH_SCRATCH", directory.path());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Use a separate process group, so that signals from the terminal don't reach it.
        command.process_group(0);
        let guard = command.spawn().context("cannot start the cleanup process")?;
        Ok(Scratch { directory, guard })
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Makes it the parent of all temporary directories of this process.
    ///
    /// # Errors
    /// Another directory was chosen before.
    pub fn use_for_all(&self) -> Result<()> {
        let taken = tempfile::env::override_temp_dir(self.path());
        taken.map_err(|other| anyhow::anyhow!("the temporary directory was already set to {}", other.display()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Fails only if the cleanup process has ended already.
        if let Some(mut input) = self.guard.stdin.take() {
            let _ = input.write_all(b"\n");
        }
        let _ = self.guard.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn leftover_processes_and_files_are_removed() {
        let scratch = Scratch::new().unwrap();
        let other = Scratch::new().unwrap();
        let data = |scratch: &Scratch| scratch.path().join("server").join("data");
        // Stands in for a server. Only the argument with its data directory matters.
        let server = |data: &Path| {
            std::fs::create_dir_all(data).unwrap();
            std::fs::write(data.join("log"), "x").unwrap();
            let mut command = Command::new("sh");
            command.args(["-c", "read -r _", "server", "--data-dir"]).arg(data).stdin(Stdio::piped());
            command.spawn().unwrap()
        };
        let (mut left, mut others) = (server(&data(&scratch)), server(&data(&other)));
        let path = scratch.path().to_path_buf();
        drop(scratch);
        assert_eq!(left.wait().unwrap().signal(), Some(9));
        assert!(!path.exists());
        assert!(data(&other).join("log").exists(), "other servers keep running");
        drop(others.stdin.take());
        assert_eq!(others.wait().unwrap().signal(), None);
    }
}
