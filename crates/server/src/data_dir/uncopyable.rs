//! Makes `cp member/snap/db` fail, so that a backup job written for etcd doesn't keep useless copies.
//!
//! The placeholder becomes a socket on which nothing listens. No other kind of file works: k0s rejects a directory or a
//! broken link, root can read a file without permissions, and a pipe would make the job hang.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use stentor_conventions::{durable, placeholder};
use tracing::warn;

use super::files::unless_missing;

/// Replaces the placeholder of etcd's database in the folder `member`, if its file system supports sockets.
pub(super) fn replace_placeholder(member: &Path) {
    let path = member.join(placeholder::DATABASE);
    if let Err(error) = replace_by_socket(&path) {
        warn!(
            path = %path.display(),
            %error,
            help = "check that backup jobs use `snapshot save`",
            "can't prevent copies of this file, which has no data"
        );
    }
}

fn replace_by_socket(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.file_type().is_socket() {
        return Ok(());
    }

    // `mknodat` accepts a path of any length, unlike binding a socket.
    let temporary = path.with_extension("tmp");
    unless_missing(fs::remove_file(&temporary))?;
    mknodat(
        CWD,
        &temporary,
        FileType::Socket,
        Mode::RUSR | Mode::WUSR,
        0,
    )?;
    durable::rename(&temporary, path)
}
