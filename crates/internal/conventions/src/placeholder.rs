//! Placeholder files in the folder `member`, which are named like etcd's files but hold no data.
//!
//! Programs that manage etcd look for these names to find out whether a member has run before: k0s checks that
//! `snap/db` exists and isn't a directory, and RKE2 checks for the directory `wal`. etcd can use neither placeholder,
//! so it refuses to start instead of serving an empty store. A member that serves replaces the first one by
//! [a backup](crate::db_backup), which etcd can't use either.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::durable;

/// Path of etcd's database. The placeholder is a plain file with a short text, because kubeadm copies every file of the
/// data directory before an upgrade, and fails at any other kind.
pub const DATABASE: &str = "snap/db";

/// A file that looks like a broken log to etcd. It protects a directory from which [`DATABASE`] was deleted.
pub const WAL: &str = "wal/stentor.wal";

const NOTE: &str = "This file keeps etcd out of a data directory of Stentor. It has no data, so a copy is no backup.\n";

/// Every database and snapshot has at least this size, while [`NOTE`] is smaller.
pub(crate) const MIN_DATABASE_BYTES: u64 = 512;
const _: () = assert!((NOTE.len() as u64) < MIN_DATABASE_BYTES);

/// Returns whether this is the content of a placeholder.
pub fn is_note(content: &[u8]) -> bool {
    content == NOTE.as_bytes()
}

/// Creates the [`DATABASE`] placeholder, which keeps etcd from starting. Write the file `identity` first, or a crash in
/// between would look like a loss of files.
pub fn create(member: &Path) -> io::Result<()> {
    write_note(member, DATABASE)
}

/// Like [`create`], and also creates `wal`. RKE2 then omits the flags with which a new member finds its cluster.
pub fn complete(member: &Path) -> io::Result<()> {
    create(member)?;
    write_note(member, WAL)
}

pub(crate) fn write_note(member: &Path, name: &str) -> io::Result<()> {
    let path = member.join(name);
    // Keep whatever is there, except for an empty file, which etcd would turn into a database.
    if metadata(&path)?.is_some_and(|found| !found.is_file() || found.len() > 0) {
        return Ok(());
    }

    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(durable::parent(&path))?;
    durable::sync(member)?;

    durable::replace(&path, NOTE.as_bytes(), 0o600)
}

pub(crate) fn metadata(path: &Path) -> io::Result<Option<fs::Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
