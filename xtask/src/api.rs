//! Lists the public API of the client in a file, so that reviewers see each change of it, and checks that changes don't
//! break programs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::args::Args;
use crate::{cargo, machine};

pub(crate) const USAGE: &str = "[--check | --semver]

  --check   Check that the list is up to date
  --semver  Check that the API is compatible with the baseline in crates/client/Cargo.toml";

const PACKAGE: &str = "stentor-client";
const LIST: &str = "crates/client/api.txt";

/// Every feature with public items, except `raw`, which may change at any time.
const FEATURES: &str =
    "--features=admin,backup,controller,discovery,history,json,tls,rustls-0_23,dangerous";

/// Defines the types that the client re-exports. The client's JSON has only their names.
const TYPES_PACKAGE: &str = "stentor-proto";
const TYPES: [&str; 2] = ["stentor_proto::kv::", "stentor_proto::Revision"];

/// Format of rustdoc's JSON that the crate `public-api` reads. Update the crate when a new Rust has another one.
const FORMAT: u64 = 57;

/// Version of cargo-semver-checks, which must support [`FORMAT`].
const SEMVER_CHECKS: &str = "0.51.0";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let check = args.flag("--check");
    let semver = args.flag("--semver");
    args.finish()?;

    let json = document(&machine::workspace_root(), "current-target")?;
    let format = format_of(&json[0])?;
    ensure!(
        format == FORMAT,
        "this Rust writes format {format} of rustdoc's JSON instead of {FORMAT}: use Rust 1.95, or update the crate \
         public-api and FORMAT in xtask/src/api.rs"
    );
    if semver {
        return check_compatibility(&json);
    }

    let new = list_api(&json)?;
    let list = machine::workspace_root().join(LIST);
    if !check {
        return std::fs::write(&list, new).with_context(|| format!("cannot write {LIST}"));
    }

    let old = std::fs::read_to_string(&list).with_context(|| format!("cannot read {LIST}"))?;
    let changes = changes(&old, &new);
    if !changes.is_empty() {
        bail!(
            "{LIST} is outdated: run `cargo xtask api`, and review the changes:\n{}",
            changes.join("\n")
        );
    }
    println!("{LIST}: current");
    Ok(())
}

/// Returns a line for each public item of the client, including the types that it re-exports.
fn list_api([client, types]: &[PathBuf; 2]) -> Result<String> {
    let mut list = machine::capture(cargo::codegen().arg("api").arg(client))?;

    let types = machine::capture(cargo::codegen().arg("api").arg(types))?;
    for line in types.split_inclusive('\n') {
        if TYPES.iter().any(|path| line.contains(path)) {
            list += line;
        }
    }
    Ok(list)
}

/// Compares the API with that of the baseline. Incompatible changes need a new version of the client.
fn check_compatibility(json: &[PathBuf]) -> Result<()> {
    let metadata = cargo::metadata()?;
    let Some(baseline) =
        cargo::package(&metadata, PACKAGE)?["metadata"]["api"]["baseline"].as_str()
    else {
        println!("{PACKAGE} has no release yet that it must be compatible with");
        return Ok(());
    };

    let sources = api_dir()?.join("baseline");
    extract(baseline, &sources)
        .with_context(|| format!("cannot read {baseline}: try `git fetch --tags`"))?;

    for (old, json) in document(&sources, "baseline-target")?.iter().zip(json) {
        let mut check = Command::new(semver_checks()?);
        check
            .args(["semver-checks", "--baseline-rustdoc"])
            .arg(old)
            .arg("--current-rustdoc")
            .arg(json);
        machine::run(&mut check).with_context(|| {
            format!("the API of {PACKAGE} is incompatible with {baseline}: raise its version, or undo the change")
        })?;
    }
    Ok(())
}

/// Writes the files of a git revision to a directory.
fn extract(revision: &str, to: &Path) -> Result<()> {
    machine::remove_dir(to)?;
    std::fs::create_dir_all(to)?;
    let archive = to.with_extension("tar");
    let mut git = Command::new("git");
    git.current_dir(machine::workspace_root())
        .args(["archive", "--output"])
        .arg(&archive);
    machine::run(git.arg(revision))?;

    // `-m` sets modification times to now, so that cargo rebuilds after the baseline has changed.
    machine::run(
        Command::new("tar")
            .arg("-xmf")
            .arg(&archive)
            .arg("-C")
            .arg(to),
    )
}

/// Returns the program cargo-semver-checks, and installs it the first time.
fn semver_checks() -> Result<PathBuf> {
    let root = machine::cache_dir()?.join(format!("cargo-semver-checks-{SEMVER_CHECKS}"));
    let program = root
        .join("bin/cargo-semver-checks")
        .with_extension(std::env::consts::EXE_EXTENSION);
    if !program.exists() {
        println!("installing cargo-semver-checks, which takes some minutes");
        let mut install = cargo::cargo();
        // Building without optimization takes half the time, and the program runs for seconds only.
        install.args([
            "install",
            "--locked",
            "--debug",
            "cargo-semver-checks",
            "--version",
            SEMVER_CHECKS,
            "--root",
        ]);
        install
            .arg(&root)
            .arg("--target-dir")
            .arg(api_dir()?.join("tool"))
            .env_remove("RUSTFLAGS");
        machine::run(install.env("CARGO_PROFILE_DEV_DEBUG", "0"))?;
    }
    Ok(program)
}

/// Returns the directory for builds of this command, apart from others: a variable for rustdoc also changes how some
/// dependencies are built.
fn api_dir() -> Result<PathBuf> {
    Ok(cargo::target_dir()?.join("api"))
}

/// Writes the documentation of the client and of its types as JSON, and returns the paths. Each workspace needs its own
/// `target` directory, or cargo would reuse the baseline's build for the current sources.
fn document(workspace: &Path, target: &str) -> Result<[PathBuf; 2]> {
    let target = api_dir()?.join(target);

    for package in [&[PACKAGE, FEATURES][..], &[TYPES_PACKAGE]] {
        let mut rustdoc = cargo::cargo();
        rustdoc.current_dir(workspace);
        rustdoc
            .args(["rustdoc", "--locked", "--quiet", "--lib", "--package"])
            .args(package)
            .arg("--target-dir");
        rustdoc.arg(&target).args([
            "--",
            "-Zunstable-options",
            "--output-format=json",
            "--cap-lints=allow",
        ]);
        machine::run(rustdoc.env("RUSTC_BOOTSTRAP", "1"))?;
    }

    Ok([
        target.join("doc/stentor_client.json"),
        target.join("doc/stentor_proto.json"),
    ])
}

fn format_of(json: &Path) -> Result<u64> {
    let text = std::fs::read(json).with_context(|| format!("cannot read {}", json.display()))?;
    let json: Value = serde_json::from_slice(&text)?;
    json["format_version"]
        .as_u64()
        .context("rustdoc's JSON has no format version")
}

/// Returns removed lines, marked with `-`, and then added ones, marked with `+`.
fn changes(old: &str, new: &str) -> Vec<String> {
    let old: BTreeSet<&str> = old.lines().collect();
    let new: BTreeSet<&str> = new.lines().collect();

    let removed = old.difference(&new).map(|line| format!("- {line}"));
    removed
        .chain(new.difference(&old).map(|line| format!("+ {line}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_the_api_are_listed() {
        assert_eq!(changes("a\nb\nc\n", "a\nc\nd\n"), ["- b", "+ d"]);
        assert_eq!(changes("a\n", "a\n"), [""; 0]);
    }
}
