//! The data directory of a relay, which holds only a disposable copy of its source.
//!
//! The copy is in the subdirectory [`COPY`]. Only names that begin with it are ever deleted, so a wrong `--data-dir`
//! can't cost the data of a member.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use stentor_proto::durable;

use super::{Contents, DataDirError, MEMBER, default_log, keep_etcd_out, lock};
use crate::config::relay::COPY;
use crate::os::files;

/// Name of a copy that is being deleted, so that a part of it is never opened.
const REMOVED: &str = "relay-copy.removed";

/// Name of the file with the prefix of the copied keys, which is empty if all keys are copied.
const PREFIX: &str = "relay-copy.prefix";

/// The data directory of a relay, which no other process can use meanwhile.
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
        let failed = |cause| DataDirError::io(path, cause).or_wrong_owner(&[path]);
        let directory = CopyDir {
            member: path.join(MEMBER),
            _lock: lock(path).map_err(failed)?,
        };
        let member = &directory.member;
        keep_etcd_out(member).map_err(failed)?;

        files::remove_all(&member.join(REMOVED)).map_err(failed)?;
        let copied = files::unless_missing(fs::read(member.join(PREFIX))).map_err(failed)?;
        if copied.as_deref() != Some(prefix.as_bytes()) {
            // The copy goes first. After a crash, the new prefix would otherwise vouch for keys that the copy lacks.
            directory.remove()?;
            durable::replace(&member.join(PREFIX), prefix.as_bytes(), 0o666).map_err(failed)?;
        }
        Ok(directory)
    }

    /// Deletes the copy, which must be closed.
    pub(crate) fn remove(&self) -> Result<(), DataDirError> {
        files::remove_atomically(&self.member.join(COPY), &self.member.join(REMOVED))
            .map_err(|cause| DataDirError::io(&self.member, cause))
    }
}
