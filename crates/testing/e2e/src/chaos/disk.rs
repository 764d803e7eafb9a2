//! Small in-memory file systems that can be filled. They are mounted in a private namespace, so that none outlives the
//! run.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Name of the file that fills the disk.
const FILLER: &str = "filler";
/// Commands that create a private mount namespace, as root or with a user namespace.
const UNSHARE: [&[&str]; 2] =
    [&["--mount", "--propagation", "private"], &["--mount", "--propagation", "private", "--user", "--map-root-user"]];

/// Re-executes this program with `arguments` in a private mount namespace, so that its mounts end with it. Returns if
/// that is not permitted.
pub fn enter_mount_namespace(arguments: impl IntoIterator<Item = OsString>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let can_mount = |flags: &&&[&str]| {
        let mut command = Command::new("unshare");
        command.args(**flags).args(["mount", "-t", "tmpfs", "stentor-chaos"]).arg(directory.path());
        command.stderr(Stdio::null()).status().is_ok_and(|status| status.success())
    };
    let Some(flags) = UNSHARE.iter().find(can_mount) else { return Ok(()) };
    directory.close()?;
    let failed = Command::new("unshare").args(*flags).arg(std::env::current_exe()?).args(arguments).exec();
    Err(failed).context("cannot start unshare")
}

/// A mounted disk.
pub(super) struct Disk(PathBuf);

impl Disk {
    /// Mounts a disk of this size at a new directory.
    pub(super) fn mount(at: &Path, size: &str) -> Result<Disk> {
        fs::create_dir(at)?;
        let size = format!("size={size}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "stentor-chaos"]).arg(at).status()?;
        ensure!(mounted.success(), "cannot mount a disk at {}: {mounted}", at.display());
        Ok(Disk(at.to_path_buf()))
    }

    /// Fills the disk completely, including space freed since the last call.
    pub(super) fn fill(&self) -> Result<()> {
        let mut filler = OpenOptions::new().create(true).append(true).open(self.0.join(FILLER))?;
        let mut piece = &[0; 256 << 10][..];
        while !piece.is_empty() {
            match filler.write(piece) {
                Ok(1..) => {}
                // A smaller piece may still fit.
                Err(error) if error.kind() == ErrorKind::StorageFull => piece = &piece[..piece.len() / 2],
                Ok(_) => piece = &[],
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
        Ok(())
    }

    /// Frees the space.
    pub(super) fn free(&self) -> Result<()> {
        fs::remove_file(self.0.join(FILLER)).context("cannot free the disk")
    }

    /// Copies the content to a place that outlives the run.
    pub(super) fn keep(&self, to: &Path) {
        // Best effort: this must not hide the actual failure.
        let _ = Command::new("cp").arg("-a").arg(&self.0).arg(to).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If this fails, the mount still ends with the namespace of this process.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
