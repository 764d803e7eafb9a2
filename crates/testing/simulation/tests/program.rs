//! Tests the program: runs are reproducible, they find the hazards of a journal, and unknown arguments are refused.

use std::io;
use std::process::{Command, Output};

fn program(args: &[&str]) -> io::Result<Output> {
    Command::new(env!("CARGO_BIN_EXE_stentor-simulation"))
        .args(args)
        .output()
}

#[test]
fn runs_are_reproducible() {
    if !cfg!(tokio_unstable) {
        return stentor_harness::skip(
            "RUSTFLAGS has replaced the --cfg tokio_unstable of .cargo/config.toml",
        );
    }
    let output = program(&["--seeds", "1", "--from", "3", "--twice", "1"]).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.starts_with("1 runs, 0 failed"), "{text}");
}

/// Members that were misled apply rows which the database drops, or find that it lacks theirs.
#[test]
fn each_hazard_is_found_if_the_database_hides_it() {
    for hazard in ["cancelled-waits", "unreplicated-rows", "deposed-primary"] {
        let is_found = (0..20).any(|seed: u64| {
            let flags = [
                "--journal",
                "--hide",
                hazard,
                "--seeds=1",
                "--twice=0",
                "--from",
                &seed.to_string(),
            ];
            String::from_utf8_lossy(&program(&flags).unwrap().stdout)
                .contains("has all confirmed rows")
        });
        assert!(is_found, "no run has found {hazard}");
    }
}

#[test]
fn unknown_flags_are_refused() {
    assert!(!program(&["--sedes", "1"]).unwrap().status.success());
}
