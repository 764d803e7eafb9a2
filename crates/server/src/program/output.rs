//! What commands write to the terminal.

use std::io::Write as _;

/// The text that a command prints, or why it has failed.
pub(super) type CommandResult = Result<String, Box<dyn std::error::Error>>;

/// Writes to standard output. `print!` would panic if the reader has gone.
pub(super) fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Reports a problem on standard error, which may be closed.
pub(super) fn complain(problem: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "stentor: {problem}");
}
