//! The directory in which a relay keeps its copy.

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
pub(super) const PREFIX: &str = "prefix";

/// Points the configuration to the place of the data, if `stentor relay` has created the data directory.
pub(crate) fn locate_data(config: &mut Config) -> Result<(), DataDirError> {
    let copy = config.data_dir.join(COPY);
    if config.relay.is_none()
        && !Contents::of(&config.data_dir, &config.wal_dir)?.is_of_member()
        && !Contents::of(&copy, &copy.join(LOG))?.is_new()
    {
        if config.wal_dir == config.data_dir.join(LOG) {
            config.wal_dir = copy.join(LOG);
        }
        config.data_dir = copy;
    }
    Ok(())
}

/// Prepares the directory around the copy. An old copy that was being removed is gone afterwards.
pub(crate) fn prepare(config: &Config, relay: &RelayConfig) -> Result<(), DataDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    if Contents::of(directory, &directory.join(LOG))?.is_of_member() {
        return Err(DataDirError::OfMember);
    }
    keep_etcd_out(directory)?;
    private::protect(directory, |name| [COPY, PREVIOUS].contains(&name) || holds_data(name));
    files::remove_all(&directory.join(REMOVED)).map_err(DataDirError::RemoveCopy)?;
    let has_copy = Contents::of(&config.data_dir, &config.wal_dir)?.holds_keys();
    let prefix = copied_prefix(directory, &relay.prefix, has_copy).map_err(DataDirError::PrefixFile)?;
    if prefix == relay.prefix { Ok(()) } else { Err(DataDirError::OtherPrefix(prefix)) }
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
pub(crate) fn remove_copy(config: &Config, relay: &RelayConfig) -> Result<(), DataDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    files::remove_atomically(&config.data_dir, &directory.join(REMOVED)).map_err(DataDirError::RemoveCopy)
}

/// Renames the copy to [`PREVIOUS`], and deletes any older copy with that name. Its store must be closed.
pub(crate) fn set_copy_aside(config: &Config, relay: &RelayConfig) -> Result<(), DataDirError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    let previous = directory.join(PREVIOUS);
    files::remove_atomically(&previous, &directory.join(REMOVED)).map_err(DataDirError::RemoveCopy)?;
    std::fs::rename(&config.data_dir, &previous).map_err(DataDirError::RemoveCopy)?;
    warn!(path = %previous.display(), "kept the old copy: delete it unless the source has lost data");
    Ok(())
}
