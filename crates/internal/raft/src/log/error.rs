//! Errors of the log, with advice on what to do.

use std::io;

use rustix::io::Errno;
#[cfg(unix)]
use rustix::process::{Resource, getrlimit};
use stentor_conventions::invariants::Violation;

/// Errors of opening or changing the log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The log to create exists already. Open it instead.
    #[error("a log already exists")]
    Exists,
    /// Data that may have been acknowledged is unreadable or missing. The member must not continue with this log.
    #[error("the log is damaged: {file} at byte {offset}: {detail}")]
    Corrupt {
        /// File name in the log's directory.
        file: String,
        /// Offset in the file in bytes.
        offset: u64,
        /// Description of the problem.
        detail: &'static str,
    },
    /// The log was written by a newer version of this program. Use that version.
    #[error(
        "{file} has version {found} of the log format, but this program supports only version {supported}: run a newer \
         version"
    )]
    Version {
        /// File name in the log's directory.
        file: String,
        /// Version of the log.
        found: u32,
        /// Newest supported version.
        supported: u32,
    },
    /// The system has no disk space, quota or file descriptor left. Nothing was changed and the log stays
    /// usable: try again later. [`purge`](super::Log::purge) may free some space.
    #[error("the log has run out of disk space or file descriptors ({0}{help})", help = file_limit_advice(.0))]
    Exhausted(#[source] io::Error),
    /// Reading, writing or syncing failed. It is unknown whether the data is on disk, so the log refuses all further
    /// changes ([`LogError::Failed`]). Fix the cause and reopen the log.
    #[error("can't {action} {file}: {source}")]
    Io {
        /// The failed operation.
        action: &'static str,
        /// File name in the log's directory; empty for the directory itself.
        file: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// An earlier write or sync failed: see [`LogError::Io`]. Reopen the log.
    #[error("the log failed earlier ({cause}) and must be reopened")]
    Failed {
        /// The earlier error.
        cause: String,
    },
    /// The log doesn't contain this index, or can't continue at it: a bug in the caller. Nothing was changed.
    #[error("index {index} doesn't match a log with entries {first} to {last}")]
    Misplaced {
        /// Requested index.
        index: u64,
        /// Index of the first entry, or of the next one if the log is empty.
        first: u64,
        /// Index of the last entry; less than `first` if there is none.
        last: u64,
    },
    /// The append exceeds the maximum size of a frame. Nothing was changed.
    #[error("an append of {bytes} bytes exceeds the limit of {most} bytes")]
    TooLarge {
        /// Requested size.
        bytes: u64,
        /// Maximum size.
        most: u64,
    },
    /// An invariant is violated. The member must not continue before it has reopened the log.
    #[error(transparent)]
    Internal(#[from] Violation),
}

/// Reason for a missing entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// The entry was purged, or replaced by a snapshot.
    #[error("the entry was purged")]
    Purged,
    /// The entry was not appended yet.
    #[error("the log doesn't contain the entry yet")]
    Beyond,
}

/// Errors of reading entries.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The entries are not in the log.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The entries are damaged. The member must not continue with this log.
    #[error("the log is damaged: {file} at byte {offset}")]
    Corrupt {
        /// File name in the log's directory.
        file: String,
        /// Offset in the file in bytes.
        offset: u64,
    },
    /// The operating system failed to read them.
    #[error("can't read {file}: {source}")]
    Io {
        /// File name in the log's directory.
        file: String,
        /// Error of the operating system.
        source: io::Error,
    },
}

impl LogError {
    /// Creates an error of the file system. An empty `file` means the directory.
    pub(super) fn io(action: &'static str, file: &str, source: io::Error) -> LogError {
        LogError::Io {
            action,
            file: file.to_owned(),
            source,
        }
    }

    /// Creates the error for a failed read.
    pub(super) fn read(file: &str, source: io::Error) -> LogError {
        if is_bad_sector(&source) {
            LogError::corrupt(file, 0, "the disk can't read all of this file")
        } else {
            LogError::io("read", file, source)
        }
    }

    pub(super) fn corrupt(file: &str, offset: usize, detail: &'static str) -> LogError {
        LogError::Corrupt {
            file: file.to_owned(),
            offset: offset as u64,
            detail,
        }
    }
}

/// Returns [`LogError::io`] as an argument for `map_err`.
pub(super) fn failed_to(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> LogError {
    move |source| LogError::io(action, file, source)
}

/// Returns true if the operation failed for lack of disk space, quota or file descriptors, and may succeed later.
pub(super) fn is_exhausted(error: &io::Error) -> bool {
    #[cfg(unix)]
    if matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    ) {
        return true;
    }

    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns true if the disk can't deliver the data. [`SystemDisk`](super::SystemDisk) has tried twice by then.
pub(super) fn is_bad_sector(error: &io::Error) -> bool {
    #[cfg(unix)]
    return Errno::from_io_error(error) == Some(Errno::IO);
    #[cfg(windows)]
    return error.raw_os_error() == Some(23); // ERROR_CRC
}

/// Explains how to raise the limit of file descriptors, if that is the cause.
fn file_limit_advice(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        #[cfg(unix)]
        Some(Errno::MFILE) => {
            let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            format!(
                "; this process has reached its limit of {limit} open files: raise it with ulimit -n or LimitNOFILE="
            )
        }
        #[cfg(unix)]
        Some(Errno::NFILE) => {
            "; the system has reached its limit of open files: raise the sysctl fs.file-max"
                .to_owned()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_count_as_exhaustion() {
        let is_exhausted = |errno: Errno| is_exhausted(&errno.into());
        assert!(
            [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE]
                .into_iter()
                .all(is_exhausted)
        );
        let error = LogError::Exhausted(Errno::MFILE.into()).to_string();
        assert!(
            error.contains("has reached its limit of ") && error.contains("ulimit -n"),
            "{error}"
        );
        let error = LogError::Exhausted(Errno::NFILE.into()).to_string();
        assert!(error.contains("fs.file-max"), "{error}");
        assert!(
            ![Errno::IO, Errno::ROFS, Errno::FBIG, Errno::NOENT]
                .into_iter()
                .any(is_exhausted)
        );
    }
}
