//! The data directory of a member on a journal that has no `--data-dir`.
//!
//! The directory itself is locked while it is in use. That tells later members which ones were left by a killed process,
//! and keeps systemd-tmpfiles from cleaning it.
//!
//! The next member on the same journal takes over a directory that was left behind. Without it, that member would not
//! notice that the database has lost writes, or the whole journal.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use tracing::{info, warn};

use super::DataDirError;
use super::files::{names, unless_missing};

/// Beginning of the names of these directories, which end in 16 hexadecimal digits. The first half is a
/// checksum of the journal.
const PREFIX: &str = "stentor-cache-";

/// Name of a file that keeps members on other journals from deleting its directory.
const KEEP: &str = "keep";

/// A locked directory. Dropping this leaves it behind.
pub(crate) struct Temporary {
    pub(crate) path: PathBuf,
    /// True if an earlier member has left it behind.
    pub(crate) is_inherited: bool,
    _lock: File,
}

impl Temporary {
    /// Takes over a directory of `journal` in `parent`, or creates one. Deletes those that this user's killed members of
    /// other journals have left there.
    pub(crate) fn open(parent: &Path, journal: &str) -> Result<Temporary, DataDirError> {
        let prefix = format!("{PREFIX}{:08x}", crc32c::crc32c(journal.as_bytes()));
        for name in names(parent).unwrap_or_default().into_iter().filter(|name| is_temporary(name)) {
            let Ok(Some(left)) = Temporary::lock(parent.join(&name)) else { continue };
            if name.starts_with(&prefix) {
                info!(path = %left.path.display(), "using the cache that an earlier member has left");
                return Ok(Temporary { is_inherited: true, ..left });
            } else if !left.path.join(KEEP).exists() {
                left.remove();
            }
        }
        loop {
            let path = parent.join(format!("{prefix}{:08x}", rand::random::<u32>()));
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
            Ok(()) if path.try_exists()? => Ok(Some(Temporary { path, is_inherited: false, _lock: lock })),
            Ok(()) | Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Leaves the directory to the operator, or to the next member on its journal.
    pub(crate) fn keep(self) {
        let path = self.path.display();
        match File::create(self.path.join(KEEP)) {
            Ok(_) => info!(%path, "keeping the cache, since the database may lack some of its data"),
            Err(error) => warn!(%path, %error, "can't mark a cache to be kept: copy it before the next start"),
        }
    }

    pub(crate) fn remove(self) {
        if let Err(error) = unless_missing(fs::remove_dir_all(&self.path)) {
            warn!(path = %self.path.display(), %error, "can't delete a temporary cache");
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
        let running = Temporary::open(parent, "a").unwrap();
        let lost = Temporary::open(parent, "a").unwrap();
        let kept = lost.path.clone();
        lost.keep();
        let [abandoned, link, other] =
            ["00000000000000aa", "00000000000000bb", "mine"].map(|rest| parent.join(format!("{PREFIX}{rest}")));
        fs::create_dir_all(abandoned.join("store")).unwrap();
        fs::create_dir(&other).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();

        Temporary::open(parent, "b").unwrap().remove();
        assert!(!abandoned.exists() && [&running.path, &kept, &link, &other].iter().all(|path| path.exists()));
        assert_eq!(names(parent).unwrap().len(), 4);
        assert_eq!(Temporary::open(parent, "a").unwrap().path, kept);
    }
}
