//! The file `boot`, which says that the files of a member were current in this boot of the machine.
//!
//! A virtual machine or a volume returns to a snapshot with a reboot, and a directory returns to a copy with new or
//! overwritten files. So the marker names the boot, and a file that the member never writes. Neither it nor its removal
//! needs to be synced, since a power failure is followed by another boot.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use stentor_conventions::layout::MEMBER;
use stentor_node::BootMarker;
use stentor_raft::log::END_MARKER;

use super::LOCK;

/// Name of the marker in [`MEMBER`].
const BOOT: &str = "boot";

/// The boot marker of a locked data directory.
pub(super) struct BootFile {
    data_dir: PathBuf,
    member: PathBuf,
}

impl BootFile {
    /// Removes a marker that no longer holds. Call it before anything writes to the directory, which would wipe out the
    /// traces of other programs.
    pub(super) fn check(data_dir: &Path) -> io::Result<BootFile> {
        let marker = BootFile {
            data_dir: data_dir.to_path_buf(),
            member: data_dir.join(MEMBER),
        };

        if marker.is_set() && !marker.holds().unwrap_or(false) {
            fs::remove_file(marker.path())?;
        }
        Ok(marker)
    }

    fn path(&self) -> PathBuf {
        self.member.join(BOOT)
    }

    fn holds(&self) -> io::Result<bool> {
        if fs::read_to_string(self.path())? != self.content()? {
            return Ok(false);
        }

        // A directory that was moved back has its old files. And rsync leaves the lock alone, but replaces the end
        // marker, which changes with every write.
        let set_at = changed_at(&fs::metadata(self.path())?);
        for path in [&self.data_dir, &self.member, &self.member.join(END_MARKER)] {
            if was_handled_since(&fs::metadata(path)?, set_at) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn content(&self) -> io::Result<String> {
        let lock = fs::metadata(self.member.join(LOCK))?;
        let (seconds, nanoseconds) = changed_at(&lock);
        Ok(format!(
            "{} {} {seconds}.{nanoseconds:09}\n",
            boot_id()?.trim(),
            lock.ino()
        ))
    }
}

impl BootMarker for BootFile {
    fn is_set(&self) -> bool {
        self.path().exists()
    }

    fn set(&self) -> io::Result<()> {
        fs::write(self.path(), self.content()?)
    }
}

/// Returns when a file or its metadata last changed, in seconds and nanoseconds. No program can set this time.
fn changed_at(file: &Metadata) -> (i64, i64) {
    (file.ctime(), file.ctime_nsec())
}

/// Returns whether the last change of a file came after `time`, and was no write: it was moved, for example, or was given
/// the modification time of a copy.
fn was_handled_since(file: &Metadata, time: (i64, i64)) -> bool {
    changed_at(file) > time && changed_at(file) != (file.mtime(), file.mtime_nsec())
}

/// Returns a text that differs in each boot of this machine.
#[cfg(not(target_os = "macos"))]
fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

/// Returns a text that differs in each boot of this machine.
#[cfg(target_os = "macos")]
fn boot_id() -> io::Result<String> {
    let output = std::process::Command::new("/usr/sbin/sysctl")
        .args(["-n", "kern.bootsessionuuid"])
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other("sysctl doesn't know the id of this boot"));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}
