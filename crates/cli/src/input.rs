//! Standard input as lines of text.

use std::io::{IsTerminal as _, Stdin, stdin};
use std::sync::LazyLock;

use parking_lot::{Mutex, MutexGuard};
use stentor_conventions::text::LineReader;

use crate::failure::{CliFailure, Exit, Result};

/// There is only one reader, because the encoding is announced only once, even if a password precedes a transaction.
static LINES: LazyLock<Mutex<LineReader<Stdin>>> =
    LazyLock::new(|| Mutex::new(LineReader::new(stdin())));

pub(crate) fn lines() -> MutexGuard<'static, LineReader<Stdin>> {
    LINES.lock()
}

/// Asks a question on the terminal, and fails unless the answer is yes.
pub(crate) async fn confirm(question: &str) -> Result<()> {
    if !stdin().is_terminal() {
        return Err(CliFailure::args(
            "nothing was changed: without a terminal as standard input, confirm with `--yes`",
        ));
    }

    eprint!("{question} [y/N] ");
    // Another thread waits for the answer, so that connections stay alive meanwhile.
    let answer = tokio::task::spawn_blocking(|| stdin().lines().next().transpose());
    let answer = answer
        .await
        .map_err(std::io::Error::other)??
        .unwrap_or_default();

    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliFailure::new(
            Exit::Interrupted,
            "not confirmed; nothing was changed",
        )),
    }
}
