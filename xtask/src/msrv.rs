//! Checks that the published crates build with the minimum supported Rust version.
//!
//! Between such checks, clippy reports uses of newer parts of the standard library.

use std::process::Command;

use anyhow::{Context, Result};

use crate::args::Args;
use crate::{cargo, machine};

/// Published crates. RocksDB is excluded: the testkit contains a complete server.
const PACKAGES: [&str; 3] = ["stentor-client", "stentor-cli", "stentor-testkit"];
/// Enables every client feature except aws-lc, which `stentor-cli` adds.
const FEATURES: &str = "--features=stentor-client/raw,stentor-client/tls-ring,stentor-client/tls-native-roots,\
                        stentor-client/tls-webpki-roots,stentor-client/rustls-0_23,stentor-client/dangerous,\
                        stentor-client/json,stentor-client/controller";

pub(crate) fn run(args: Args) -> Result<()> {
    args.finish()?;
    let minimum_version = minimum_version()?;
    let toolchains = match machine::on_path("rustup") {
        Some(_) => machine::capture(Command::new("rustup").args(["toolchain", "list"]))?,
        None => String::new(),
    };
    let toolchain = toolchain(&toolchains, &minimum_version).with_context(|| {
        format!("Rust {minimum_version} is missing: rustup toolchain install {minimum_version}")
    })?;

    let mut check = cargo::in_workspace(Command::new("rustup"));
    check.args(["run", toolchain, "cargo", "check", "--locked", FEATURES]);
    check.args(PACKAGES.map(|package| format!("--package={package}")));
    // Clear the variable, so that this cargo uses its own compiler.
    machine::run(check.env_remove("RUSTC").env_remove("CARGO"))?;
    println!("{} build with Rust {minimum_version}", PACKAGES.join(", "));
    Ok(())
}

/// Returns the minimum supported version.
fn minimum_version() -> Result<String> {
    let metadata = cargo::metadata()?;
    let version = cargo::package(&metadata, PACKAGES[0])?["rust_version"].as_str();
    Ok(version
        .with_context(|| format!("{} has no rust-version", PACKAGES[0]))?
        .to_owned())
}

/// Returns the installed toolchain of a version, such as `1.89.0-x86_64-unknown-linux-gnu`.
fn toolchain<'a>(list: &'a str, version: &str) -> Option<&'a str> {
    let names = list
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let is_it = |name: &&str| {
        name.strip_prefix(version)
            .is_some_and(|rest| rest.starts_with(['.', '-']))
    };
    names.into_iter().find(is_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_toolchain_is_found_by_its_version() {
        let list = "stable-x86_64-unknown-linux-gnu (active, default)\n1.89.1-x86_64-unknown-linux-gnu\n1.9-x\n";
        assert_eq!(
            toolchain(list, "1.89"),
            Some("1.89.1-x86_64-unknown-linux-gnu")
        );
        assert_eq!(toolchain(list, "1.9"), Some("1.9-x"));
        assert_eq!(toolchain(list, "1.8"), None);
    }
}
