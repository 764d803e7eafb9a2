//! Tests the program: runs are reproducible, and unknown arguments are refused.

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

#[test]
fn unknown_flags_are_refused() {
    assert!(!program(&["--sedes", "1"]).unwrap().status.success());
}
