//! Small in-memory file systems that can be filled. They are mounted in a private namespace, so that none outlives the
//! run.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use stentor_harness::process::disk;

/// Re-executes this program with `arguments` in a private mount namespace, so that its mounts end with it. If that is
/// not permitted, reports full disks as skipped and returns.
pub fn enter_mount_namespace(arguments: impl IntoIterator<Item = OsString>) -> Result<()> {
    let flags = match disk::unshare_flags() {
        Ok(flags) => flags,
        Err(error) => {
            stentor_harness::skip(&format!("full disks: {error:#}"));
            return Ok(());
        }
    };
    let failed = Command::new("unshare")
        .args(flags)
        .arg(std::env::current_exe()?)
        .args(arguments)
        .exec();
    Err(failed).context("cannot start unshare")
}

/// A mounted disk.
pub(super) struct Disk(PathBuf);

impl Disk {
    /// Mounts a disk of this size at a new directory.
    pub(super) fn mount(at: &Path, size: &str) -> Result<Disk> {
        fs::create_dir(at)?;
        let size = format!("size={size}");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "stentor-chaos"])
            .arg(at)
            .status()?;
        ensure!(
            mounted.success(),
            "cannot mount a disk at {}: {mounted}",
            at.display()
        );
        Ok(Disk(at.to_path_buf()))
    }

    /// Fills the disk completely, including space freed since the last call.
    pub(super) fn fill(&self) -> Result<()> {
        disk::fill(&self.0).context("cannot fill the disk")
    }

    /// Frees the space.
    pub(super) fn free(&self) -> Result<()> {
        disk::free(&self.0).context("cannot free the disk")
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
