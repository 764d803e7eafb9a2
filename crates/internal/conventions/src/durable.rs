//! File operations whose result survives a power failure.
//!
//! Syncing a file doesn't sync its name, which is part of its directory: see fsync(2).

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Syncs a directory or a file. Does nothing on Windows, which can sync only files that are open for writing.
pub fn sync(path: &Path) -> io::Result<()> {
    if cfg!(windows) {
        Ok(())
    } else {
        File::open(path)?.sync_all()
    }
}

/// Returns the directory that contains a path, which is `.` for a bare name.
pub fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Renames a file or a directory, and syncs the new name. Sync the content first, or a crash may leave that name on
/// an incomplete file.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync(parent(to))
}

/// Creates or replaces a file atomically, by writing and renaming `PATH.tmp`. On Unix, the file gets the permissions
/// `mode`, restricted by the umask.
#[cfg_attr(not(unix), expect(unused_variables))]
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut temporary = path.to_owned();
    temporary.as_mut_os_string().push(".tmp");
    // Don't reuse a temporary file that a crash left, since it would keep its old permissions. If it can't be removed,
    // `create_new` fails below.
    let _ = fs::remove_file(&temporary);

    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let mut file = options.write(true).create_new(true).open(&temporary)?;

    file.write_all(content)?;
    file.sync_all()?;
    rename(&temporary, path)
}
