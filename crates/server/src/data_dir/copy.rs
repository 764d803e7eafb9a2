//! The data directory of a relay, which holds only a disposable copy of its source.
//!
//! The copy is in the subdirectory [`COPY`]. Only names that begin with it are ever deleted, so a wrong `--data-dir`
//! can't cost the data of a member.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use stentor_conventions::durable;

use super::{Contents, DataDirError, MEMBER, default_log, lock_and_keep_etcd_out};
use crate::config::relay::COPY;
use crate::os::files;

/// Name that a copy has while it is being deleted, so that a partly deleted copy is never opened.
const REMOVED: &str = "relay-copy.removed";

/// Name of the file with the prefix of the copied keys, which is empty if all keys are copied.
const PREFIX: &str = "relay-copy.prefix";

/// The data directory of a relay. It is locked against other processes while this value exists.
pub(crate) struct CopyDir {
    /// The folder [`MEMBER`].
    member: PathBuf,
    _lock: File,
}

impl CopyDir {
    /// Checks that a directory is new, or a relay's. Changes nothing.
    pub(crate) fn check(path: &Path) -> Result<(), DataDirError> {
        match Contents::of(path, &default_log(path)).map(|contents| contents.is_new()) {
            Ok(true) | Err(DataDirError::OfRelay { .. }) => Ok(()),
            Ok(false) | Err(DataDirError::OfJournal { .. }) => Err(DataDirError::OfMember),
            Err(error) => Err(error),
        }
    }

    /// Locks the directory, and creates it if it is missing. Deletes a copy that was made with another prefix.
    pub(crate) fn lock(path: &Path, prefix: &str) -> Result<CopyDir, DataDirError> {
        CopyDir::check(path)?;

        let lock = lock_and_keep_etcd_out(path)
            .map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))?;
        let directory = CopyDir {
            member: path.join(MEMBER),
            _lock: lock,
        };
        files::remove_all(&directory.member.join(REMOVED))
            .map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))?;

        let copied = directory
            .copied_prefix()
            .map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))?;
        if copied.as_deref() != Some(prefix.as_bytes()) {
            // Delete the copy before recording the new prefix. Otherwise a crash could leave the old copy labelled with
            // a prefix whose keys it lacks.
            directory.remove()?;
            durable::replace(&directory.member.join(PREFIX), prefix.as_bytes(), 0o666)
                .map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))?;
        }
        Ok(directory)
    }

    /// Returns the prefix with which the copy was made, if there is a record of it.
    fn copied_prefix(&self) -> io::Result<Option<Vec<u8>>> {
        files::unless_missing(fs::read(self.member.join(PREFIX)))
    }

    /// Deletes the copy, which must be closed.
    pub(crate) fn remove(&self) -> Result<(), DataDirError> {
        files::remove_atomically(&self.member.join(COPY), &self.member.join(REMOVED))
            .map_err(|cause| DataDirError::io(&self.member, cause))
    }
}
