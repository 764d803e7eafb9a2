//! Configuration errors.

/// Configuration error: describes in one line what is wrong and how to fix it, and determines the exit status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The command line, the environment or the file is malformed: exit status 2.
    #[error("{0}")]
    Usage(String),
    /// The settings are valid, but starting with them would be unsafe or can't work: exit status 1.
    #[error("{0}")]
    Refused(String),
}

/// Formats a [`ConfigError::Usage`].
macro_rules! usage {
    ($($message:tt)*) => { ConfigError::Usage(format!($($message)*)) };
}

/// Formats a [`ConfigError::Refused`].
macro_rules! refused {
    ($($message:tt)*) => { ConfigError::Refused(format!($($message)*)) };
}

pub(super) use {refused, usage};

impl ConfigError {
    /// Removes the password of a connection string that the message quotes.
    pub(super) fn without_secrets(self) -> ConfigError {
        match self {
            ConfigError::Usage(text) => ConfigError::Usage(super::secrets::hide(&text)),
            ConfigError::Refused(text) => ConfigError::Refused(super::secrets::hide(&text)),
        }
    }

    /// Returns the exit status of the process.
    pub fn exit_code(&self) -> u8 {
        match self {
            ConfigError::Usage(_) => 2,
            ConfigError::Refused(_) => 1,
        }
    }
}
