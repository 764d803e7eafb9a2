//! Protects the data from other users of the machine.
//!
//! Stores and the files of the log are created private, and the program's umask covers all other files. What came from
//! elsewhere, for example from `cp -r`, is made private at the start.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;
use tracing::warn;

/// The permissions of the group and of others.
const SHARED: u32 = 0o077;

/// The umask with which the process was started.
static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Makes everything private that this process creates from now on.
pub(crate) fn set_umask() {
    INHERITED.get_or_init(|| rustix::process::umask(Mode::RWXG | Mode::RWXO));
}

/// Gives a unix socket the permissions that the operator's umask asks for, since they decide who may connect.
pub(crate) fn share_socket(path: &Path) -> io::Result<()> {
    let Some(inherited) = INHERITED.get() else {
        return Ok(());
    };
    Ok(rustix::fs::chmod(
        path,
        (Mode::RWXU | Mode::RWXG | Mode::RWXO).difference(*inherited),
    )?)
}

/// Makes the entries of a directory private that `is_ours` selects by name, and warns if the directory itself isn't.
/// That is left to the operator, who may use it for other things too.
pub(crate) fn protect(directory: &Path, is_ours: impl Fn(&str) -> bool) {
    // An unreadable directory is reported when the data is opened.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(found) = entry.metadata() else {
            continue;
        };
        let mode = found.permissions().mode();
        if mode & SHARED != 0
            && !found.is_symlink()
            && entry.file_name().to_str().is_some_and(&is_ours)
            && let Err(error) =
                fs::set_permissions(entry.path(), Permissions::from_mode(mode & !SHARED))
        {
            warn!(path = %entry.path().display(), %error, "can't make data private: other users may be able to read it");
        }
    }
    let mode = fs::metadata(directory).map_or(0, |found| found.permissions().mode() & 0o777);
    if mode & SHARED != 0 {
        warn!(
            path = %directory.display(),
            mode = format!("{mode:o}"),
            "other users have access to a directory with data: run `chmod 700` on it, unless they need it for other files"
        );
    }
}
