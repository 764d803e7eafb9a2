//! Checks that each feature of the client builds alone, TLS in every combination of provider and trusted roots, and all
//! features together. Also checks the server with failpoints.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::args::Args;
use crate::{cargo, machine};

/// The client library. Users choose its features.
const PACKAGE: &str = "stentor-client";
/// The crate with failpoints, which are off by default.
const SERVER: &str = "stentor-server";

/// Crypto providers and sources of trusted roots. Programs that use TLS need at least one of each.
const PROVIDERS: [&str; 3] = ["tls-ring", "tls-aws-lc", "tls-ring,tls-aws-lc"];
const ROOTS: [&str; 3] = [
    "tls-native-roots",
    "tls-webpki-roots",
    "tls-native-roots,tls-webpki-roots",
];

pub(crate) const USAGE: &str = "[--quick | --handshakes]

Also checks TLS with each combination of provider and roots, and the server with failpoints.

  --quick       Only check the client without features and with all of them, and the server with failpoints
  --handshakes  Only run the client's TLS tests, with ring instead of aws-lc";

/// Excludes aws-lc, because the client would prefer it over ring.
const TLS_TEST_FEATURES: &str = "tls-ring,tls-native-roots,tls-webpki-roots,rustls-0_23,dangerous";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let quick = args.flag("--quick");
    let handshakes = args.flag("--handshakes");
    args.finish()?;

    if handshakes {
        let mut tests = cargo::cargo();
        tests.args([
            "test",
            "--locked",
            "--package",
            PACKAGE,
            "--test=main",
            &format!("--features={TLS_TEST_FEATURES}"),
            "tls",
        ]);
        return machine::run(&mut tests);
    }

    check(PACKAGE, &["--no-default-features"])?;
    if !quick {
        check_combinations()?;
    }
    check(PACKAGE, &["--all-features"])?;
    println!("{PACKAGE} builds without features and with all");

    // Check the server both with and without its binary.
    check("stentor-gofail", &["--features=server"])?;
    check(SERVER, &["--no-default-features", "--features=failpoints"])?;
    println!("{SERVER} builds with failpoints");
    Ok(())
}

/// Checks the client with each feature alone, and TLS in every combination.
fn check_combinations() -> Result<()> {
    let features = features()?;
    ensure!(!features.is_empty(), "{PACKAGE} has no features to check");
    for feature in &features {
        check(
            PACKAGE,
            &["--no-default-features", &format!("--features={feature}")],
        )?;
    }

    for provider in PROVIDERS {
        for roots in ROOTS {
            check(
                PACKAGE,
                &[
                    "--no-default-features",
                    &format!("--features={provider},{roots}"),
                ],
            )?;
        }
    }

    let combinations = PROVIDERS.len() * ROOTS.len();
    println!(
        "{PACKAGE} builds with each of {} features alone, and with {combinations} combinations of TLS",
        features.len()
    );
    Ok(())
}

/// Checks the package alone, since other crates of the workspace would enable more features. Warnings are errors,
/// because they show code that only another feature needs.
fn check(package: &str, features: &[&str]) -> Result<()> {
    let mut command = cargo::cargo();
    command.args([
        "check",
        "--locked",
        "--quiet",
        "--package",
        package,
        "--lib",
        "--message-format=json",
    ]);
    command.args(features);
    let output = command
        .output()
        .with_context(|| format!("cannot start {}", machine::show(&command)))?;

    let found = findings(&String::from_utf8_lossy(&output.stdout));
    ensure!(
        output.status.success() && found.is_empty(),
        "{} found:\n{}\n{}",
        machine::show(&command),
        found.join("\n"),
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    Ok(())
}

/// Returns the warnings and errors in this workspace's code. cargo repeats them for packages that are up to date.
fn findings(messages: &str) -> Vec<String> {
    let messages = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let found = messages.filter(|message| message["reason"] == "compiler-message");
    found
        .filter_map(|message| Some(message["message"]["rendered"].as_str()?.to_owned()))
        .collect()
}

/// Returns the names of all features.
fn features() -> Result<Vec<String>> {
    let metadata = cargo::metadata()?;
    let features = cargo::package(&metadata, PACKAGE)?["features"].as_object();
    Ok(features
        .context("cargo metadata has no features")?
        .keys()
        .cloned()
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_found_among_the_messages() {
        let messages = [
            serde_json::json!({ "reason": "compiler-artifact", "target": { "name": "x" } }),
            serde_json::json!({ "reason": "compiler-message", "message": { "rendered": "warning: unused" } }),
            serde_json::json!({ "reason": "build-finished", "success": true }),
        ];
        let text = messages.map(|message| message.to_string()).join("\n");
        assert_eq!(findings(&text), ["warning: unused"]);
    }
}
