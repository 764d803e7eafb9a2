//! Errors of commands, with etcdctl's exit codes, because scripts depend on them.

use std::fmt::Display;
use std::io;

use stentor_client::ErrorKind;
use stentor_client::raw::Error;
use stentor_client::raw::settings::SettingsError;
use stentor_proto::EtcdError;

use crate::go;

/// An exit code of etcdctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The server refused the request or didn't respond in time.
    Error,
    /// No endpoint is available.
    BadConnection,
    /// Standard input is invalid.
    InvalidInput,
    /// The value is valid, but not supported.
    BadFeature,
    /// The command was interrupted, or an operation was aborted.
    Interrupted,
    /// A file can't be read or written.
    Io,
    /// A dry run has found differences. etcdctl doesn't have this code.
    Differs,
    /// The arguments are invalid.
    BadArgs,
    /// Exit code of a command that was run.
    Command(u8),
}

impl Exit {
    pub(crate) fn code(self) -> i32 {
        match self {
            Exit::Error => 1,
            Exit::BadConnection => 2,
            Exit::InvalidInput => 3,
            Exit::BadFeature => 4,
            Exit::Interrupted => 5,
            Exit::Io => 6,
            Exit::Differs => 7,
            Exit::BadArgs => 128,
            Exit::Command(code) => code.into(),
        }
    }
}

/// Error that ends a command. Without a message, nothing more is printed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CliFailure {
    pub(crate) exit: Exit,
    pub(crate) message: Option<String>,
}

pub(crate) type Result<T, E = CliFailure> = std::result::Result<T, E>;

impl CliFailure {
    pub(crate) fn new(exit: Exit, message: impl Display) -> CliFailure {
        // The alternate form of the client's errors includes their cause.
        CliFailure {
            exit,
            message: Some(add_tls_flag_advice(format!("{message:#}"))),
        }
    }

    pub(crate) fn error(message: impl Display) -> CliFailure {
        CliFailure::new(Exit::Error, message)
    }

    pub(crate) fn unsupported(message: impl Display) -> CliFailure {
        CliFailure::new(Exit::BadFeature, message)
    }

    pub(crate) fn args(message: impl Display) -> CliFailure {
        CliFailure::new(Exit::BadArgs, message)
    }

    /// Reports the invalid value of a global flag in etcdctl's wording.
    pub(crate) fn invalid_flag(name: &str, text: &str, cause: impl Display) -> CliFailure {
        let quoted = go::quote(text);
        CliFailure::error(format!(
            "invalid argument {quoted} for \"--{name}\" flag: {cause}"
        ))
    }

    pub(crate) fn input(message: impl Display) -> CliFailure {
        CliFailure::new(Exit::InvalidInput, message)
    }

    pub(crate) fn silent(exit: Exit) -> CliFailure {
        CliFailure {
            exit,
            message: None,
        }
    }

    /// Adds context in front of the message: `context (message)`.
    pub(crate) fn with_context(mut self, context: &str) -> CliFailure {
        self.message = self.message.map(|message| format!("{context} ({message})"));
        self
    }
}

impl From<Error> for CliFailure {
    fn from(error: Error) -> CliFailure {
        let exit = match &error {
            Error::NoEndpoint | Error::Etcd(EtcdError::AuthFailed) => Exit::BadConnection,
            Error::InvalidEndpoint { .. } | Error::Settings(_) => Exit::BadArgs,
            _ => Exit::Error,
        };
        CliFailure::new(exit, text(&error))
    }
}

impl From<stentor_client::Error> for CliFailure {
    fn from(error: stentor_client::Error) -> CliFailure {
        match error.server_message() {
            None if error.kind() == ErrorKind::Unsupported => CliFailure::unsupported(error),
            None => CliFailure::error(error),
            Some(message) => match EtcdError::from_text(message) {
                Some(known) => Error::Etcd(known).into(),
                // Show only the server's message, like etcdctl.
                None => CliFailure::error(message),
            },
        }
    }
}

/// Names the flags, while the library's messages name the variables.
impl From<SettingsError> for CliFailure {
    fn from(error: SettingsError) -> CliFailure {
        match error {
            SettingsError::InvalidBoolean { name, text } => {
                CliFailure::invalid_flag(name, &text, go::bool_error(&text))
            }
            SettingsError::InvalidDuration { name, text, cause } => {
                CliFailure::invalid_flag(name, &text, go::duration_error(&text, &cause))
            }
            SettingsError::Discovery { name } => CliFailure::unsupported(format!(
                "--{name} is not supported yet: use --endpoints instead"
            )),
            SettingsError::IncompleteIdentity => {
                CliFailure::args("--cert and --key must be used together")
            }
            SettingsError::DirectoryOfCa(dir) => CliFailure::args(format!(
                "--cert-dir: {} is the directory of the CA. Name that of a user, such as {}",
                dir.display(),
                dir.join("root").display()
            )),
            SettingsError::NoPassword => CliFailure::args("empty password"),
            SettingsError::NotText { .. } | SettingsError::MissingFeature { .. } => {
                CliFailure::error(error)
            }
        }
    }
}

impl From<io::Error> for CliFailure {
    fn from(error: io::Error) -> CliFailure {
        CliFailure::new(Exit::Io, error)
    }
}

/// Formats an error of the operating system like Go, without its number.
pub(crate) fn io_text(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();

    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_lowercase().chain(chars).collect(),
        None => String::new(),
    }
}

/// Advice for users without a login. The server only says that the user name is empty.
const LOG_IN: &str = " (log in with --user NAME)";

/// Formats an error in etcdctl's wording.
pub(crate) fn text(error: &Error) -> String {
    match error {
        Error::DeadlineExceeded => "context deadline exceeded".to_owned(),
        Error::Etcd(EtcdError::UserEmpty) => format!("{error}{LOG_IN}"),
        Error::NoEndpoint => "etcdclient: no available endpoints".to_owned(),
        other => add_tls_flag_advice(other.to_string()),
    }
}

/// Returns a hint on what to do about an error. It is separate from the message, which must match etcdctl's.
pub(crate) fn advice(message: &str) -> Option<&'static str> {
    let advice = [
        (
            EtcdError::NoSpace.text(),
            "The quota is full, and it counts history too. `top` shows what fills it.",
        ),
        (
            EtcdError::Compacted.text(),
            "`history KEY` shows which versions are kept.",
        ),
        (
            EtcdError::Timeout.text(),
            "A write may still be applied, for example a large delete. Check before repeating it.",
        ),
        (
            "compaction command needs",
            "It takes a revision or a time: `compaction 1h` keeps the last hour of history.",
        ),
        (
            "get command needs",
            "`ls` lists the keys, and `get --prefix ''` reads all of them.",
        ),
        (
            "bad number of arguments",
            "Name a key or a prefix. `watch --prefix` watches all keys.",
        ),
    ];

    advice
        .into_iter()
        .find(|(error, _)| message.contains(error))
        .map(|(_, advice)| advice)
}

/// Adds the relevant flag to a TLS error of the client library, which doesn't know this program's flags.
fn add_tls_flag_advice(message: String) -> String {
    const FLAGS: &str = " (pass your certificates with --cert-dir)";
    if message.contains("expects TLS") && !message.contains(FLAGS) {
        message + FLAGS
    } else {
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_about_tls_names_the_flag_once() {
        let once = CliFailure::args("the server expects TLS: use https://")
            .message
            .unwrap();
        assert!(once.contains("--cert-dir"), "{once}");
        assert_eq!(CliFailure::args(&once).message.unwrap(), once);
    }
}
