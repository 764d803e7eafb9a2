//! The files in the folder `member` that have the names of etcd's, but hold no data.
//!
//! Programs that manage etcd look there to find out whether a member has run before: k0s for a `snap/db` that is no
//! directory, and RKE2 for the directory `wal`. etcd can use neither, so it refuses to start instead of serving an empty
//! store.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::durable;
use crate::snapshot::BLOCK;

/// Path of etcd's database. A server replaces the note there by a socket, which can't be copied.
pub const DATABASE: &str = "snap/db";

/// A file that etcd takes for a broken log. It protects a copy made by `tar`, which leaves out sockets.
pub const WAL: &str = "wal/stentor.wal";

const NOTE: &str = "This file keeps etcd out of a data directory of Stentor. It has no data, so a copy is no backup.\n";

/// Returns whether [`DATABASE`] is large enough to be a real database, or a snapshot in either format.
pub fn has_real_database(member: &Path) -> io::Result<bool> {
    let found = metadata(&member.join(DATABASE))?;
    Ok(found.is_some_and(|found| found.is_file() && found.len() >= BLOCK))
}

/// Keeps etcd from starting. Write the file `identity` first, or an interrupted call looks like a loss of files.
pub fn create(member: &Path) -> io::Result<()> {
    write_note(member, DATABASE)
}

/// Like [`create`], and also creates `wal`. RKE2 then omits the flags with which a new member finds its cluster.
pub fn complete(member: &Path) -> io::Result<()> {
    create(member)?;
    write_note(member, WAL)
}

fn write_note(member: &Path, name: &str) -> io::Result<()> {
    let path = member.join(name);
    // etcd would turn an empty file into a database.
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

fn metadata(path: &Path) -> io::Result<Option<fs::Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
