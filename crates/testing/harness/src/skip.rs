//! Reports tests that can't run on this machine.

use std::cell::Cell;
use std::fs::File;
use std::io::Write;

/// Reports that the current test returns without testing, because a third-party program or a privilege is missing.
///
/// Rust's test harness counts such a test as passed. This also appends a line to the file `STENTOR_TEST_SKIPS`, from
/// which `cargo xtask test` corrects the totals. Call it on the test's own thread, which has the test's name. Only
/// the first call of a test counts.
///
/// # Panics
/// The file can't be written.
pub fn skip(reason: &str) {
    thread_local!(static IS_SKIPPED: Cell<bool> = const { Cell::new(false) });
    if IS_SKIPPED.replace(true) {
        return;
    }
    let thread = std::thread::current();
    let line = format!("{}: {reason}\n", thread.name().unwrap_or("a test"));
    // Unlike `eprint!`, this isn't captured.
    let _ = write!(std::io::stderr(), "SKIPPED: {line}");
    if let Some(path) = std::env::var_os("STENTOR_TEST_SKIPS") {
        let file = File::options().create(true).append(true).open(&path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    }
}
