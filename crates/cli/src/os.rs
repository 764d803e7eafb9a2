//! Functions that differ between Unix and Windows.

use std::ffi::OsString;
use std::fs::File;
use std::io;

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

/// Creates a file that disappears when it is closed. On Linux, it needs no writable directory.
pub(crate) fn unnamed_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::memfd_create("stentorctl", rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    return tempfile::tempfile();
}
