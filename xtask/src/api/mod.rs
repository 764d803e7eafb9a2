//! Lists the stable APIs in files, so that reviewers see each change of them. Checks that they can grow, and that changes
//! don't break programs.

mod hazards;
pub(crate) mod rustdoc;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::args::Args;
use crate::{cargo, machine};

pub(crate) const USAGE: &str = "[--check | --semver]

Also fails if a public item couldn't be extended later without breaking programs.

  --check   Check that the lists are up to date
  --semver  Check that the APIs are compatible with the baseline in Cargo.toml";

const CLIENT: &str = "stentor_client";
const SERVER: &str = "stentor_server";
const TESTKIT: &str = "stentor_testkit";
const WATCH: &str = "stentor_watch";

/// The crates with a stable API, and the files that list it.
const LISTS: [(&str, &str); 4] = [
    (CLIENT, "crates/client/api.txt"),
    (SERVER, "crates/server/api.txt"),
    (TESTKIT, "crates/testkit/api.txt"),
    (WATCH, "crates/watch/api.txt"),
];

/// Every feature of the client with public items, except `raw`, which may change at any time.
const CLIENT_FEATURES: &str =
    "--features=admin,backup,controller,discovery,history,json,tls,rustls-0_23,dangerous";

/// Defines the types that the client and the embedded store re-export. Their JSON has only the names, so the client's
/// list gets the definitions from this crate.
const PROTO: &str = "stentor_proto";
const TYPES: [&str; 2] = ["stentor_proto::kv::", "stentor_proto::Revision"];

/// Version of cargo-semver-checks, which must support the format of rustdoc's JSON.
const SEMVER_CHECKS: &str = "0.51.0";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let check = args.flag("--check");
    let semver = args.flag("--semver");
    args.finish()?;

    let target = cargo::target_dir()?;
    document(&machine::workspace_root(), &target)?;
    if semver {
        return check_compatibility(&target);
    }

    let mut problems = Vec::new();
    for (name, file) in LISTS {
        let new = list_api(&target, name)?;
        problems.extend(hazards::find(&new).iter().map(ToString::to_string));

        let path = machine::workspace_root().join(file);
        if !check {
            std::fs::write(path, new).with_context(|| format!("cannot write {file}"))?;
            continue;
        }

        let old = std::fs::read_to_string(path).with_context(|| format!("cannot read {file}"))?;
        let changes = changes(&old, &new);
        if !changes.is_empty() {
            problems.push(format!(
                "{file} is outdated: run `cargo xtask api`, and review the changes:\n{}",
                changes.join("\n")
            ));
        }
    }

    ensure!(
        problems.is_empty(),
        "the API check has failed:\n{}",
        problems.join("\n")
    );
    println!("the lists of the APIs are current");
    Ok(())
}

/// Writes the documentation of the stable crates, and of the types that they share, as JSON.
fn document(workspace: &Path, target: &Path) -> Result<()> {
    // These two are selected alone, because other packages enable their unstable features.
    let client = ["--package=stentor-client", CLIENT_FEATURES];
    rustdoc::document(workspace, target, &client, &[CLIENT])?;
    rustdoc::document(workspace, target, &["--package=stentor-proto"], &[PROTO])?;

    // CI also documents the whole workspace. The same selection gives the dependencies the same features, so they are
    // built only once.
    rustdoc::document(
        workspace,
        target,
        &["--workspace"],
        &[SERVER, TESTKIT, WATCH],
    )
}

/// Returns a line for each public item of a crate.
fn list_api(target: &Path, name: &str) -> Result<String> {
    let mut list = public_items(target, name)?;

    if name == CLIENT {
        for line in public_items(target, PROTO)?.split_inclusive('\n') {
            if TYPES.iter().any(|path| line.contains(path)) {
                list += line;
            }
        }
    }
    Ok(list)
}

fn public_items(target: &Path, name: &str) -> Result<String> {
    let json = rustdoc::json_path(target, name);
    machine::capture(cargo::codegen().arg("api").arg(json))
}

/// Compares the APIs with those of the baseline. Incompatible changes need a new version.
fn check_compatibility(target: &Path) -> Result<()> {
    let metadata = cargo::metadata()?;
    let Some(baseline) = metadata["metadata"]["api"]["baseline"].as_str() else {
        println!("there is no release yet that the APIs must be compatible with");
        return Ok(());
    };

    let sources = api_dir()?.join("baseline");
    extract(baseline, &sources)
        .with_context(|| format!("cannot read {baseline}: try `git fetch --tags`"))?;

    // The baseline needs its own directory, or cargo would reuse its build for the current sources.
    let baseline_target = api_dir()?.join("baseline-target");
    document(&sources, &baseline_target)?;

    for name in LISTS.map(|(name, _)| name).into_iter().chain([PROTO]) {
        let mut check = Command::new(semver_checks()?);
        check
            .args(["semver-checks", "--baseline-rustdoc"])
            .arg(rustdoc::json_path(&baseline_target, name))
            .arg("--current-rustdoc")
            .arg(rustdoc::json_path(target, name));
        machine::run(&mut check).with_context(|| {
            format!("the API of {name} is incompatible with {baseline}: raise the version, or undo the change")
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

/// Returns the directory for the baseline, and for the build of cargo-semver-checks.
fn api_dir() -> Result<PathBuf> {
    Ok(cargo::target_dir()?.join("api"))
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
