//! The data directory of a member on a journal that has no `--data-dir`.
//!
//! The directory itself is locked while it is in use. That tells later members which ones were left by a killed process,
//! and keeps systemd-tmpfiles from cleaning it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use tracing::warn;

use super::DataDirError;
use super::files::{names, unless_missing};

/// Beginning of the names of these directories, which end in 16 hexadecimal digits.
const PREFIX: &str = "stentor-cache-";

/// Name of a file that prevents the deletion of its directory.
const KEEP: &str = "keep";

/// A directory that is deleted when this is dropped.
pub(crate) struct Temporary {
    path: PathBuf,
    _lock: File,
}

impl Temporary {
    /// Creates a directory in `parent`, and deletes those that this user's killed processes have left there.
    pub(crate) fn create(parent: &Path) -> Result<Temporary, DataDirError> {
        for name in names(parent).unwrap_or_default().into_iter().filter(|name| is_temporary(name)) {
            // Dropping it deletes it. If it can't be locked, it isn't ours to delete.
            drop(Temporary::lock(parent.join(name)));
        }
        loop {
            let path = parent.join(format!("{PREFIX}{:016x}", rand::random::<u64>()));
            match DirBuilder::new().mode(0o700).create(&path).and_then(|()| Temporary::lock(path)) {
                Ok(Some(temporary)) => return Ok(temporary),
                // A member that is starting too has taken it for a leftover.
                Ok(None) => {}
                Err(cause) => return Err(DataDirError::Temporary { path: parent.to_path_buf(), cause }),
            }
        }
    }

    /// Returns `None` if the directory is in use or gone.
    fn lock(path: PathBuf) -> io::Result<Option<Temporary>> {
        let Some(found) = unless_missing(fs::symlink_metadata(&path))? else { return Ok(None) };
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("its directories belong to another user"));
        }
        let Some(lock) = unless_missing(File::open(&path))? else { return Ok(None) };
        match lock.try_lock() {
            Ok(()) if path.try_exists()? => Ok(Some(Temporary { path, _lock: lock })),
            Ok(()) | Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Leaves it to the operator to delete the directory.
    pub(crate) fn keep(self) {
        if let Err(error) = File::create(self.path.join(KEEP)) {
            warn!(path = %self.path.display(), %error, "can't mark a cache to be kept: copy it before the next start");
            std::mem::forget(self);
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.path.join(KEEP).exists()
            && let Err(error) = unless_missing(fs::remove_dir_all(&self.path))
        {
            warn!(path = %self.path.display(), %error, "can't delete a temporary cache: the next start tries again");
        }
    }
}

fn is_temporary(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|rest| rest.len() == 16 && rest.chars().all(|c| c.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_are_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let parent = folder.path();
        let (running, lost) = (Temporary::create(parent).unwrap(), Temporary::create(parent).unwrap());
        let kept = lost.path().to_path_buf();
        lost.keep();
        let [abandoned, link, other] =
            ["00000000000000aa", "00000000000000bb", "mine"].map(|rest| parent.join(format!("{PREFIX}{rest}")));
        fs::create_dir_all(abandoned.join("store")).unwrap();
        fs::create_dir(&other).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();

        drop(Temporary::create(parent).unwrap());
        assert!(!abandoned.exists() && [running.path(), &kept, &link, &other].iter().all(|path| path.exists()));
        assert_eq!(names(parent).unwrap().len(), 4);
    }
}
