//! Standard input as lines of text.

use std::io::{Stdin, stdin};
use std::sync::LazyLock;

use parking_lot::{Mutex, MutexGuard};
use stentor_conventions::text::LineReader;

/// There is only one reader, because the encoding is announced only once, even if a password precedes a transaction.
static LINES: LazyLock<Mutex<LineReader<Stdin>>> =
    LazyLock::new(|| Mutex::new(LineReader::new(stdin())));

pub(crate) fn lines() -> MutexGuard<'static, LineReader<Stdin>> {
    LINES.lock()
}
