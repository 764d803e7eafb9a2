//! Functions that differ between Unix and Windows.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

/// Converts bytes to a program argument or an environment variable. On Windows, they must be UTF-8.
pub(crate) fn string(bytes: Vec<u8>) -> io::Result<OsString> {
    #[cfg(unix)]
    return Ok(std::os::unix::ffi::OsStringExt::from_vec(bytes));
    #[cfg(windows)]
    return String::from_utf8(bytes)
        .map(OsString::from)
        .map_err(io::Error::other);
}

/// Returns standard output without its buffer.
pub(crate) fn stdout() -> io::Result<File> {
    #[cfg(unix)]
    return std::os::fd::AsFd::as_fd(&io::stdout())
        .try_clone_to_owned()
        .map(File::from);
    #[cfg(windows)]
    return std::os::windows::io::AsHandle::as_handle(&io::stdout())
        .try_clone_to_owned()
        .map(File::from);
}

/// Returns standard input as a file.
pub(crate) fn stdin() -> io::Result<File> {
    #[cfg(unix)]
    return std::os::fd::AsFd::as_fd(&io::stdin())
        .try_clone_to_owned()
        .map(File::from);
    #[cfg(windows)]
    return std::os::windows::io::AsHandle::as_handle(&io::stdin())
        .try_clone_to_owned()
        .map(File::from);
}

/// Returns a path that runs this program. On Linux, it does so even after an upgrade has replaced the program's file.
pub(crate) fn this_program() -> io::Result<PathBuf> {
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return Ok(link.to_owned());
    }
    std::env::current_exe()
}

/// The permissions of a file that only its owner can read and write.
#[cfg(unix)]
const PRIVATE_MODE: u32 = 0o600;

/// Returns options for reading and writing. On Unix, a file that they create is private to its owner.
pub(crate) fn private_file_options() -> OpenOptions {
    let mut options = File::options();
    options.read(true).write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, PRIVATE_MODE);
    options
}

/// Takes all permissions for a file away from other users. Does nothing on Windows.
#[cfg_attr(windows, expect(unused_variables))]
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    std::fs::set_permissions(
        path,
        std::os::unix::fs::PermissionsExt::from_mode(PRIVATE_MODE),
    )?;
    Ok(())
}

/// Creates a temporary folder that only its owner can enter. The caller has to remove it.
pub(crate) fn private_temporary_folder(prefix: &str) -> io::Result<PathBuf> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    Ok(builder.prefix(prefix).tempdir()?.keep())
}

/// Creates a file that disappears when it is closed. On Linux, it needs no writable directory.
pub(crate) fn unnamed_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::memfd_create("stentorctl", rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    return tempfile::tempfile();
}
