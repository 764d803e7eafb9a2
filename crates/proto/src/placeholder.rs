//! The directory `member` in a data directory, which has the shape of etcd's but holds no data.
//!
//! Programs that manage etcd look there to find out whether a member has run before: k0s for the file `snap/db`, and RKE2
//! for the directory `wal`. Since that file is no database, etcd refuses to start, instead of serving an empty store.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::durable;
use crate::snapshot::MEMBER_FILE;

const DATABASE: &str = "member/snap/db";
const NOTE: &str = "This file keeps etcd out of a data directory of Stentor. It has no data, so a copy is no backup.\n";

/// A database of etcd has several pages of at least this size.
const PAGE_BYTES: u64 = 4096;

/// Returns whether a data directory has a `member` that etcd has created.
pub fn is_of_etcd(data_dir: &Path) -> io::Result<bool> {
    let bytes = database_bytes(data_dir)?;
    if bytes >= PAGE_BYTES {
        return Ok(true);
    }
    // If Stentor's member file exists, the directory is Stentor's even though the placeholder is damaged.
    if data_dir.join(MEMBER_FILE).try_exists()? || !data_dir.join("member").try_exists()? {
        return Ok(false);
    }
    Ok(bytes == 0 || fs::read(data_dir.join(DATABASE))? != NOTE.as_bytes())
}

/// Keeps etcd from starting on a data directory. Write [`MEMBER_FILE`] first, or an interrupted call looks like etcd's work.
pub fn create(data_dir: &Path) -> io::Result<()> {
    // etcd would turn an empty file into a database.
    if database_bytes(data_dir)? > 0 {
        return Ok(());
    }
    create_directory(data_dir, "member/snap")?;
    durable::replace(&data_dir.join(DATABASE), NOTE.as_bytes(), 0o600)
}

/// Like [`create`], and also creates `member/wal`. RKE2 then omits the flags with which a new member finds its cluster.
pub fn complete(data_dir: &Path) -> io::Result<()> {
    create(data_dir)?;
    create_directory(data_dir, "member/wal")
}

fn create_directory(data_dir: &Path, name: &str) -> io::Result<()> {
    let path = data_dir.join(name);
    if path.is_dir() {
        return Ok(());
    }
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(&path)?;
    durable::sync(durable::parent(&path))?;
    durable::sync(data_dir)
}

fn database_bytes(data_dir: &Path) -> io::Result<u64> {
    match fs::metadata(data_dir.join(DATABASE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        found => Ok(found?.len()),
    }
}
