//! File operations that survive a crash, and that tell a missing file from an unreadable one.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use stentor_conventions::durable;

/// Turns the error for a missing file into `None`.
pub(crate) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the names in a directory, in order. A missing directory has none.
pub(crate) fn names(directory: &Path) -> io::Result<Vec<String>> {
    let Some(entries) = unless_missing(fs::read_dir(directory))? else {
        return Ok(Vec::new());
    };

    let mut names = Vec::new();
    for entry in entries {
        // Skip names that aren't UTF-8, since the server creates no such files.
        names.extend(entry?.file_name().into_string().ok());
    }

    names.sort_unstable();
    Ok(names)
}

/// Deletes a directory, unless it is missing.
pub(crate) fn remove_all(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir_all(path)).map(drop)
}

/// Like [`remove_all`], but a crash leaves the directory either complete, or under the name `removed`.
pub(crate) fn remove_atomically(path: &Path, removed: &Path) -> io::Result<()> {
    remove_all(removed)?;
    // The new name must be on disk before any file is deleted, or the next start could open half a store.
    unless_missing(durable::rename(path, removed))?;
    remove_all(removed)
}

/// Free space in bytes below which the store's disk is nearly full. The archive then stops growing, and slow readers may
/// lose their history.
pub(crate) const LOW_BYTES: u64 = 768 << 20;

/// Returns the free space of the disk with this path, if it is known.
pub(crate) fn free_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Creates a directory that only its owner can read, unless it exists.
pub(crate) fn create_private(path: &Path) -> io::Result<()> {
    if path.try_exists()? {
        return Ok(());
    }

    DirBuilder::new().mode(0o700).recursive(true).create(path)?;
    // Sync the parent, or a crash could lose the new directory along with data that is later acknowledged.
    durable::sync(durable::parent(path))
}
