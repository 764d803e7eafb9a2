use std::io;

/// Errors of an engine.
///
/// Cloneable, so that all writes of a group can return the same error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The disk has no space left. A buffered write changed nothing and may be retried. If the engine can't recover,
    /// the retry fails with [`EngineError::Failed`].
    #[error(
        "no space left on the disk ({0}): free some space, and restart if writes are still refused"
    )]
    Full(String),
    /// The process or the system has no file descriptor left. Retry as after [`EngineError::Full`].
    #[error(
        "out of file descriptors ({0}): raise the limit (ulimit -n, LimitNOFILE=), and restart"
    )]
    TooManyFiles(String),
    /// A read, write or sync failed.
    #[error("the disk failed ({0}): check the disk and the system's log, then restart")]
    Io(String),
    /// Stored data is corrupt or missing. It must be replaced by another copy.
    #[error("stored data is damaged ({0})")]
    Corrupt(String),
    /// The data is open in another engine, in this or another process.
    #[error("the data is in use ({0}): stop the other process")]
    Locked(String),
    /// The data was written without a write-ahead log, and needs an external log to recover.
    #[error(
        "the data needs its separate log ({0}): open it with the program that maintains this log"
    )]
    NeedsLog(String),
    /// The data was written with a write-ahead log, and can't continue without it.
    #[error("the data has its own log ({0}): open it with the program that wrote it")]
    HasLog(String),
    /// The data was written by a later version.
    #[error(
        "the data has format {found}, but this version supports only format {supported}: use the version that wrote it"
    )]
    TooNew {
        /// Format version of the data.
        found: u32,
        /// Format version that this version supports.
        supported: u32,
    },
    /// The data was written by an earlier version, whose format is no longer supported.
    #[error(
        "the data has format {found}, but this version supports only format {supported}: save a snapshot with the \
         version that wrote it, and restore that"
    )]
    TooOld {
        /// Format version of the data.
        found: u32,
        /// Format version that this version supports.
        supported: u32,
    },
    /// An earlier write or sync failed, so this one was not attempted.
    #[error("writes are refused, because an earlier one failed ({0}): fix the cause, then restart")]
    Failed(String),
}

impl EngineError {
    /// Converts an error of the file system. `doing` says which operation failed.
    pub fn from_io(doing: &str, error: &io::Error) -> EngineError {
        let text = format!("{doing}: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::FileTooLarge => EngineError::Full(text),
            // `ErrorKind` has no variant for this error.
            _ if text.contains(TOO_MANY_FILES) => EngineError::TooManyFiles(text),
            _ => EngineError::Io(text),
        }
    }
}

/// Text of EMFILE and ENFILE.
pub(crate) const TOO_MANY_FILES: &str = "Too many open files";
