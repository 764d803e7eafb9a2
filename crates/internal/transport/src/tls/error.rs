//! TLS configuration errors.

use std::path::PathBuf;

/// Problem with the TLS settings or the files they refer to.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read.
    #[error("can't read {path}: {cause}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        cause: std::io::Error,
    },
    /// A generated certificate can't be stored.
    #[error("can't save the generated certificate in {path}: {cause}")]
    Save {
        /// The directory.
        path: PathBuf,
        /// Error of the operating system.
        cause: std::io::Error,
    },
    /// The contents of a file are invalid.
    #[error("{path} can't be used: {why}")]
    Unusable {
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        why: String,
    },
    /// A certificate authority is required to verify other members.
    #[error(
        "can't verify the certificates of other members: set --peer-trusted-ca-file or --peer-auto-tls"
    )]
    NoAuthority,
    /// rustls doesn't support the requested settings.
    #[error("can't set up TLS: {0}")]
    Settings(String),
}

impl TlsError {
    pub(super) fn settings(cause: impl ToString) -> TlsError {
        TlsError::Settings(cause.to_string())
    }
}
