//! Opens the directory of a store, and refuses directories with other data.

use std::path::Path;
use std::{fs, io};

use stentor_mvcc::engine::EngineError;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};

use super::{Error, Result};

/// Names that identify a server's data: `member` in a data directory of Stentor or etcd, `member.lock` in that folder.
const SERVER_FILES: [&str; 2] = ["member", "member.lock"];

/// Files that identify a database, even a damaged one. The engine checks the rest.
const STORE_FILES: [&str; 3] = ["FORMAT", "FORMAT.tmp", "CURRENT"];

pub(crate) fn open(path: &Path) -> Result<RocksDbEngine> {
    let names = create_and_list(path).map_err(|source| Error::Io {
        doing: format!("open {}", path.display()),
        source,
    })?;

    if contains_any(&names, &SERVER_FILES) {
        return Err(Error::OfServer(path.into()));
    }
    if !contains_any(&names, &STORE_FILES) && !counts_as_empty(&names) {
        return Err(Error::NotEmpty(path.into()));
    }

    RocksDbEngine::open(path, &Options::default()).map_err(|error| match error {
        // A running server's store counts as in use too, because the engine checks the lock before the format.
        EngineError::Locked(_) => Error::InUse(path.into()),
        EngineError::NeedsLog(_) => Error::OfServer(path.into()),
        other => Error::storage(other),
    })
}

fn contains_any(names: &[String], wanted: &[&str]) -> bool {
    names.iter().any(|name| wanted.contains(&name.as_str()))
}

/// Returns whether a directory has only hidden files and `lost+found`, like the root of an empty file system.
fn counts_as_empty(names: &[String]) -> bool {
    names
        .iter()
        .all(|name| name == "lost+found" || name.starts_with('.'))
}

fn create_and_list(path: &Path) -> io::Result<Vec<String>> {
    if !path.try_exists()? {
        create(path)?;
    }

    fs::read_dir(path)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Creates a directory that only its owner can read.
fn create(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(path)?;

    // Without these syncs, a loss of power could remove the directory, with writes that were acknowledged.
    for ancestor in path.canonicalize()?.ancestors().skip(1) {
        // Some ancestors can't be synced, for example on a read-only file system.
        if let Ok(directory) = fs::File::open(ancestor) {
            let _ = directory.sync_all();
        }
    }
    Ok(())
}
