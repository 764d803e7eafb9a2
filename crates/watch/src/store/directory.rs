//! Opens the directory of a store, and refuses directories with other data.

use std::path::Path;
use std::{fs, io};

use stentor_mvcc::engine::EngineError;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};

use super::{Error, Result};

/// A data directory of Stentor or etcd has the first of these names, and its folder `member` has the second.
const OF_SERVER: [&str; 2] = ["member", "member.lock"];

/// Files that show a database, even a damaged one. The engine checks the rest.
const OF_STORE: [&str; 3] = ["FORMAT", "FORMAT.tmp", "CURRENT"];

pub(crate) fn open(path: &Path) -> Result<RocksDbEngine> {
    let names = create_and_list(path).map_err(|source| Error::Io {
        doing: format!("open {}", path.display()),
        source,
    })?;
    let has = |wanted: &[&str]| names.iter().any(|name| wanted.contains(&name.as_str()));
    if has(&OF_SERVER) {
        return Err(Error::OfServer(path.into()));
    }
    // The root of a file system is not quite empty.
    if !has(&OF_STORE)
        && names
            .iter()
            .any(|name| name != "lost+found" && !name.starts_with('.'))
    {
        return Err(Error::NotEmpty(path.into()));
    }
    RocksDbEngine::open(path, &Options::default()).map_err(|error| match error {
        // A running server's store counts as in use too, because the engine checks the lock before the format.
        EngineError::Locked(_) => Error::InUse(path.into()),
        EngineError::NeedsLog(_) => Error::OfServer(path.into()),
        other => Error::storage(other),
    })
}

fn create_and_list(path: &Path) -> io::Result<Vec<String>> {
    if !path.try_exists()? {
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(path)?;
        // Otherwise a loss of power could remove the directory, with writes that were acknowledged.
        for parent in path
            .canonicalize()?
            .ancestors()
            .skip(1)
            .filter_map(|parent| fs::File::open(parent).ok())
        {
            // Some ancestors can't be synced, for example on a read-only file system.
            let _ = parent.sync_all();
        }
    }
    fs::read_dir(path)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}
