//! Protects the data from other users of the machine.
//!
//! Stores and log files are created private, and the binary's umask covers all other files. Files that came from
//! elsewhere, for example from `cp -r`, are made private at startup.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;
use tracing::warn;

/// The permissions of the group and of others.
const GROUP_AND_OTHERS: u32 = 0o077;

/// The umask with which the process was started.
static INHERITED_UMASK: OnceLock<Mode> = OnceLock::new();

/// Makes everything private that this process creates from now on.
pub(crate) fn set_umask() {
    INHERITED_UMASK.get_or_init(|| rustix::process::umask(Mode::RWXG | Mode::RWXO));
}

/// Gives a unix socket the permissions of the umask that the process was started with, since they decide who may
/// connect.
pub(crate) fn share_socket(path: &Path) -> io::Result<()> {
    let Some(inherited) = INHERITED_UMASK.get() else {
        return Ok(());
    };

    let everyone = Mode::RWXU | Mode::RWXG | Mode::RWXO;
    Ok(rustix::fs::chmod(path, everyone.difference(*inherited))?)
}

/// Makes private the entries of a directory whose names `is_ours` accepts. If the directory itself isn't private, only
/// warns, since the operator may use it for other files too.
pub(crate) fn protect(directory: &Path, is_ours: impl Fn(&str) -> bool) {
    // An unreadable directory is reported when the data is opened.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(&is_ours)
            && let Err(error) = make_private(&entry)
        {
            warn!(path = %entry.path().display(), %error, "can't make data private: other users may be able to read it");
        }
    }

    let mode = fs::metadata(directory).map_or(0, |found| found.permissions().mode() & 0o777);
    if mode & GROUP_AND_OTHERS != 0 {
        warn!(
            path = %directory.display(),
            mode = format!("{mode:o}"),
            "other users have access to a directory with data: run `chmod 700` on it, unless they need it for other files"
        );
    }
}

/// Removes the permissions of the group and of others. Skips links, and entries that can't be examined.
fn make_private(entry: &fs::DirEntry) -> io::Result<()> {
    let Ok(metadata) = entry.metadata() else {
        return Ok(());
    };

    let mode = metadata.permissions().mode();
    if mode & GROUP_AND_OTHERS == 0 || metadata.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(
        entry.path(),
        Permissions::from_mode(mode & !GROUP_AND_OTHERS),
    )
}
