//! The directory in which a relay keeps its copy.

use std::borrow::Cow;
use std::io;
use std::path::Path;

use tracing::warn;

use super::{Contents, DataDirError, LOG, holds_data, keep_etcd_out};
use crate::config::relay::COPY;
use crate::config::{Config, RelayConfig};
use crate::{files, private};

/// Name of a copy that is being removed.
const REMOVED: &str = "copy.removed";

/// Name of the last copy that was replaced without knowing whether the source still has its data.
const PREVIOUS: &str = "node.previous";

/// File next to the copy with the prefix of its keys, which is empty if all keys were copied.
const PREFIX: &str = "prefix";

/// Reason why the directory of a copy can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyDirError {
    /// The directory belongs to a normal member.
    #[error("--data-dir contains the data of a cluster member, which is no copy: choose another directory")]
    OfMember,
    /// The old copy can't be removed.
    #[error("can't remove the old copy of the source: {0}")]
    Remove(io::Error),
    /// The copy has other keys than those that `--prefix` selects.
    #[error("the copy in --data-dir was created with --prefix={0:?}: use that prefix, or a new directory")]
    OtherPrefix(String),
    /// The prefix of the copy can't be read or written.
    #[error("can't use the file `{PREFIX}` in --data-dir, which must contain the --prefix of the copy: {0}")]
    PrefixFile(io::Error),
    /// The storage can't be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Returns the configuration with the place of the data, if `stentor relay` has created the data directory.
pub(crate) fn locate_data(config: &Config) -> Result<Cow<'_, Config>, DataDirError> {
    if config.relay.is_some() || Contents::of(&config.data_dir, &config.wal_dir)?.is_of_member() {
        return Ok(Cow::Borrowed(config));
    }
    let data_dir = config.data_dir.join(COPY);
    if Contents::of(&data_dir, &data_dir.join(LOG))?.is_new() {
        return Ok(Cow::Borrowed(config));
    }
    let wal_dir = if config.wal_dir == config.data_dir.join(LOG) { data_dir.join(LOG) } else { config.wal_dir.clone() };
    Ok(Cow::Owned(Config { data_dir, wal_dir, ..config.clone() }))
}

/// Prepares the directory around the copy. An old copy that was being removed is gone afterwards.
pub(crate) fn prepare(config: &Config, relay: &RelayConfig) -> Result<(), CopyDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    if Contents::of(directory, &directory.join(LOG))?.is_of_member() {
        return Err(CopyDirError::OfMember);
    }
    keep_etcd_out(directory)?;
    private::protect(directory, |name| [COPY, PREVIOUS].contains(&name) || holds_data(name));
    files::remove_all(&directory.join(REMOVED)).map_err(CopyDirError::Remove)?;
    let has_copy = Contents::of(&config.data_dir, &config.wal_dir)?.holds_keys();
    let prefix = copied_prefix(directory, &relay.prefix, has_copy).map_err(CopyDirError::PrefixFile)?;
    if prefix == relay.prefix { Ok(()) } else { Err(CopyDirError::OtherPrefix(prefix)) }
}

/// Returns the prefix with which the copy was created. If there is no copy yet, that is `wanted`.
fn copied_prefix(directory: &Path, wanted: &str, has_copy: bool) -> io::Result<String> {
    let path = directory.join(PREFIX);
    if has_copy {
        return std::fs::read_to_string(&path);
    }
    stentor_proto::durable::replace(&path, wanted.as_bytes(), 0o666)?;
    Ok(wanted.to_owned())
}

/// Removes the copy, after its store was closed. If this is interrupted, the next start finishes it.
pub(crate) fn remove_copy(config: &Config, relay: &RelayConfig) -> Result<(), CopyDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    files::remove_atomically(&config.data_dir, &directory.join(REMOVED)).map_err(CopyDirError::Remove)
}

/// Renames the copy to [`PREVIOUS`], and deletes any older copy with that name. Its store must be closed.
pub(crate) fn set_copy_aside(config: &Config, relay: &RelayConfig) -> Result<(), CopyDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    let previous = directory.join(PREVIOUS);
    files::remove_atomically(&previous, &directory.join(REMOVED)).map_err(CopyDirError::Remove)?;
    std::fs::rename(&config.data_dir, &previous).map_err(CopyDirError::Remove)?;
    warn!(path = %previous.display(), "kept the old copy: delete it unless the source has lost data");
    Ok(())
}
