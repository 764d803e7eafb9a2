//! Replaces a file atomically, so that its readers see either the old or the new content.

use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use stentor_conventions::durable;
use tempfile::NamedTempFile;

use crate::failure::{CliFailure, Exit, Result, io_text};

/// The new content of a file, in a temporary file beside it. Dropping it leaves the old file as it is.
pub(crate) struct Replacement {
    temporary: NamedTempFile,
    target: PathBuf,
}

impl Replacement {
    /// Writes the new content, with the owner of the old file. Without a `mode`, it has that of the old file, or is
    /// private. If `path` is a link, its target is replaced.
    pub(crate) fn prepare(path: &Path, content: &[u8], mode: Option<u32>) -> Result<Replacement> {
        Replacement::try_prepare(path, content, mode).map_err(|error| write_failure(path, &error))
    }

    fn try_prepare(path: &Path, content: &[u8], mode: Option<u32>) -> io::Result<Replacement> {
        let (target, old) = match fs::metadata(path) {
            Ok(old) if old.is_file() => (fs::canonicalize(path)?, Some(old)),
            Ok(_) => return Err(io::Error::other("it isn't an ordinary file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (std::path::absolute(path)?, None)
            }
            Err(error) => return Err(error),
        };

        // The leading dot hides it from patterns such as `*.conf`. A check may need the extension.
        let extension = target
            .extension()
            .map(|extension| format!(".{}", extension.display()));
        let mut temporary = tempfile::Builder::new()
            .prefix(".stentorctl-")
            .suffix(&extension.unwrap_or_default())
            .tempfile_in(durable::parent(&target))?;

        temporary.write_all(content)?;
        set_access(temporary.as_file(), old.as_ref(), mode)?;
        temporary.as_file().sync_all()?;
        Ok(Replacement { temporary, target })
    }

    /// Returns the temporary file.
    pub(crate) fn path(&self) -> &Path {
        self.temporary.path()
    }

    /// Puts the new file in the place of the old one.
    pub(crate) fn commit(self) -> Result<()> {
        let Replacement { temporary, target } = self;
        let renamed = temporary.persist(&target).map_err(io::Error::from);
        renamed
            .and_then(|_| durable::sync(durable::parent(&target)))
            .map_err(|error| write_failure(&target, &error))
    }
}

#[cfg(unix)]
fn set_access(file: &File, old: Option<&Metadata>, mode: Option<u32>) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};

    if let Some(old) = old {
        // The owner comes first, since changing it can clear bits of the mode.
        let new = file.metadata()?;
        if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
            fchown(file, Some(old.uid()), Some(old.gid())).map_err(|error| {
                io::Error::other(format!("its owner can't be kept ({})", io_text(&error)))
            })?;
        }
    }

    match mode.or(old.map(Metadata::mode)) {
        Some(mode) => file.set_permissions(fs::Permissions::from_mode(mode)),
        None => Ok(()),
    }
}

/// A new file inherits the permissions of its folder.
#[cfg(windows)]
fn set_access(_: &File, _: Option<&Metadata>, _: Option<u32>) -> io::Result<()> {
    Ok(())
}

/// Returns whether a file has a mode, if one is given. Windows has no modes.
#[cfg_attr(windows, expect(unused_variables))]
pub(crate) fn has_mode(path: &Path, mode: Option<u32>) -> bool {
    #[cfg(unix)]
    return mode.is_none_or(|mode| {
        fs::metadata(path)
            .is_ok_and(|file| std::os::unix::fs::MetadataExt::mode(&file) & 0o777 == mode)
    });
    #[cfg(windows)]
    return true;
}

pub(crate) fn write_failure(path: &Path, error: &io::Error) -> CliFailure {
    CliFailure::new(
        Exit::Io,
        format!("can't write {}: {}", path.display(), io_text(error)),
    )
}
