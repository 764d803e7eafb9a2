//! The files of the backup at `member/snap/db`, and the room that they may take. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use stentor_conventions::db_backup::{self, Database, Label};
use stentor_conventions::layout::MEMBER;
use stentor_conventions::placeholder::DATABASE;

use super::Error;
use super::files::{Partial, RESERVED_BYTES, file_error, free_bytes, remove};
use crate::os::files::unless_missing;

/// The backup that is being written. The dot hides it from scripts that copy `snap/*`.
const PARTIAL: &str = "snap/.db.part";

/// A smaller backup stays on a full disk, since its room would be of no use to the member.
const MIN_USEFUL_BYTES: u64 = 1 << 20;

/// Returns the free space that a backup of this size leaves to the member: enough to receive or rewrite its store, and
/// to keep its history. A small backup leaves less, so that it fits on a small disk.
fn reserve(bytes: u64) -> u64 {
    bytes
        .saturating_mul(8)
        .min(bytes.saturating_add(RESERVED_BYTES))
}

/// The folder `member` of a running member.
pub(super) struct DbFolder {
    path: PathBuf,
    /// Kept open, so that no other folder can get its inode.
    opened: File,
}

impl DbFolder {
    /// Returns `None` if there is no such folder.
    pub(super) fn open(data_dir: &Path) -> Option<DbFolder> {
        let path = data_dir.join(MEMBER);
        let opened = File::open(&path).ok()?;
        Some(DbFolder { path, opened })
    }

    /// Returns what is at `member/snap/db`.
    pub(super) fn inspect(&self) -> Result<Database, Error> {
        self.ensure_in_place()?;
        db_backup::inspect(&self.path).map_err(self.error("read"))
    }

    /// Fails if the operator has moved, deleted or replaced the folder without waiting for the server to exit.
    fn ensure_in_place(&self) -> Result<(), Error> {
        let id = |folder: fs::Metadata| (folder.dev(), folder.ino());
        let opened = self.opened.metadata().map_err(self.error("read"))?;
        let found = unless_missing(fs::metadata(&self.path)).map_err(self.error("read"))?;

        if found.map(id) != Some(id(opened)) {
            return Err(Error::FolderMoved);
        }
        Ok(())
    }

    /// Returns whether the member needs the room of its backup, which has this size.
    pub(super) fn is_crowded_by(&self, bytes: u64) -> bool {
        bytes >= MIN_USEFUL_BYTES
            && free_bytes(&self.opened).is_some_and(|free| free < reserve(bytes))
    }

    /// Creates the file for a new backup of about this size.
    pub(super) fn create(&self, bytes: u64) -> Result<Partial, Error> {
        let held_bytes = match self.inspect()? {
            Database::None => 0,
            Database::Own { bytes, .. } => bytes,
            Database::Foreign => return Err(Error::ForeignDatabase),
        };
        self.remove_partial()?;

        // Even the first backup needs room for two, or it could never be replaced.
        let needed = bytes.saturating_mul(2).saturating_add(reserve(bytes));
        let free = free_bytes(&self.opened).unwrap_or(u64::MAX);
        match needed.saturating_sub(free.saturating_add(held_bytes)) {
            0 => Partial::create(&self.path.join(PARTIAL), reserve(bytes)),
            missing => Err(Error::NoSpaceBesideData { missing }),
        }
    }

    /// Puts the finished file in place.
    pub(super) fn commit(&self, label: &Label) -> Result<(), Error> {
        if self.inspect()? == Database::Foreign {
            return Err(Error::ForeignDatabase);
        }
        db_backup::install(&self.path, &self.path.join(PARTIAL), label)
            .map_err(self.error("replace"))
    }

    pub(super) fn remove_partial(&self) -> Result<(), Error> {
        self.ensure_in_place()?;
        remove(&self.path.join(PARTIAL))
    }

    /// Replaces the backup by a placeholder, if there is a backup.
    pub(super) fn withdraw(&self) -> Result<(), Error> {
        match self.inspect()? {
            Database::Own { .. } => db_backup::withdraw(&self.path).map_err(self.error("replace")),
            Database::None | Database::Foreign => Ok(()),
        }
    }

    fn error(&self, action: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |cause| file_error(action, &self.path.join(DATABASE))(cause)
    }
}
