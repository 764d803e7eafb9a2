//! Tests the program: runs are reproducible, they find the hazards of a journal, and unknown arguments are refused.

use std::io;
use std::process::{Command, Output};

fn program(args: &[&str]) -> io::Result<Output> {
    Command::new(env!("CARGO_BIN_EXE_stentor-simulation")).args(args).output()
}

#[test]
fn runs_are_reproducible() {
    if !cfg!(tokio_unstable) {
        println!("SKIPPED: reproducible runs require --cfg tokio_unstable, which `cargo xtask test` sets");
        return;
    }
    let output = program(&["--seeds", "1", "--from", "3", "--twice", "1"]).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.starts_with("1 runs, 0 failed"), "{text}");
}

/// Asserts that one of the first runs finds this violation if the database hides a hazard.
fn assert_found(hazard: &str, violation: &str) {
    let is_found = (0..30).any(|seed: u64| {
        let flags = ["--journal", "--hide", hazard, "--seeds=1", "--twice=0", "--from", &seed.to_string()];
        program(&flags).is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(violation))
    });
    assert!(is_found, "no run has reported {violation:?}");
}

#[test]
fn cancelled_waits_that_count_as_commits_are_found() {
    assert_found("cancelled-waits", "has all confirmed rows");
}

#[test]
fn applying_unreplicated_rows_is_found() {
    assert_found("unreplicated-rows", "has all confirmed rows");
}

#[test]
fn reads_from_a_deposed_primary_are_found() {
    assert_found("deposed-primary", "was known before the request");
}

#[test]
fn unknown_flags_are_refused() {
    assert!(!program(&["--sedes", "1"]).unwrap().status.success());
}
