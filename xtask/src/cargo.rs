//! Runs cargo in this workspace, and finds the built programs.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::{machine, native, protoc};

/// Makes a whole build faster, at the cost of the rebuild after an edit. `serve` and `test` both use these flags, so
/// that the tests link the libraries that were compiled for the server.
pub(crate) const NOT_INCREMENTAL: [&str; 3] = [
    "--config=profile.dev.incremental=false",
    "--config=profile.dev.codegen-units=1",
    // The server is compiled last, when the other cores are idle.
    "--config=profile.dev.package.stentor-server.codegen-units=4",
];

/// Returns a command for the cargo that runs this program, in the workspace.
pub(crate) fn cargo() -> Command {
    in_workspace(Command::new(
        std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()),
    ))
}

/// Gives a command the directory and the environment in which cargo builds this workspace.
pub(crate) fn in_workspace(mut command: Command) -> Command {
    command.current_dir(machine::workspace_root());

    // Cargo has put the values of `.cargo/native.toml` into our environment, where they would override the file after
    // we have changed it.
    command.envs(native::variables());
    command.env(native::DEVELOPMENT_ROCKSDB, "");
    match protoc::substitute() {
        Some(protoc) => command.env("PROTOC", protoc),
        None => command.env_remove("PROTOC"),
    };

    // Remove variables that describe this program's own package.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|n| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Makes a build ignore the compiler flags in `.cargo/config.toml`, which only the simulation needs.
pub(crate) fn without_simulation_flags(command: &mut Command) {
    // Even an empty variable replaces them.
    let chosen_by_user = std::env::var_os("RUSTFLAGS").unwrap_or_default();
    command.env("RUSTFLAGS", chosen_by_user);
}

/// Returns the command for the generators in `xtask/codegen`.
pub(crate) fn codegen() -> Command {
    let mut command = cargo();
    command.args(["run", "--locked", "--quiet", "--package=xtask-codegen"]);
    command.args(["--bin=xtask-codegen", "--"]);
    command
}

/// Returns the target triple of this machine.
pub(crate) fn host() -> Result<String> {
    let version = machine::capture(cargo().args(["--version", "--verbose"]))?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("cargo names no platform")?.to_owned())
}

/// Returns the output of `cargo metadata`. Downloads the dependencies for this platform.
pub(crate) fn metadata() -> Result<Value> {
    let text = machine::capture(cargo().args([
        "metadata",
        "--format-version=1",
        "--locked",
        "--filter-platform",
        &host()?,
    ]))?;
    serde_json::from_str(&text).context("cargo metadata printed no JSON")
}

/// Finds a package in the output of [`metadata`].
pub(crate) fn package<'a>(metadata: &'a Value, name: &str) -> Result<&'a Value> {
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    packages
        .find(|package| package["name"] == name)
        .with_context(|| format!("{name} is not in Cargo.lock"))
}

fn workspace() -> Result<Value> {
    let text = machine::capture(cargo().args(["metadata", "--format-version=1", "--no-deps"]))?;
    serde_json::from_str(&text).context("cargo metadata printed no JSON")
}

pub(crate) fn target_dir() -> Result<PathBuf> {
    Ok(workspace()?["target_directory"]
        .as_str()
        .context("cargo metadata has no target directory")?
        .into())
}

/// Returns the package and the name of each integration test in the workspace.
pub(crate) fn integration_tests() -> Result<Vec<(String, String)>> {
    let mut tests = Vec::new();
    for package in workspace()?["packages"].as_array().into_iter().flatten() {
        for target in package["targets"].as_array().into_iter().flatten() {
            if target["kind"][0] == "test" {
                tests.push((name_of(package)?, name_of(target)?));
            }
        }
    }
    Ok(tests)
}

fn name_of(item: &Value) -> Result<String> {
    let name = item["name"]
        .as_str()
        .context("cargo metadata lacks a name")?;
    Ok(name.to_owned())
}

/// The workspace's programs that a cargo command has built.
pub(crate) struct Programs(BTreeMap<String, PathBuf>);

impl Programs {
    pub(crate) fn get(&self, name: &str) -> Result<PathBuf> {
        self.0
            .get(name)
            .cloned()
            .with_context(|| format!("cargo has not built the program {name}"))
    }
}

/// Builds the programs of some packages.
pub(crate) fn build(profile: &str, packages: &[&str]) -> Result<Programs> {
    let mut command = cargo();
    command.args(["build", "--locked", "--bins", "--profile", profile]);
    programs_of(command.args(packages.iter().flat_map(|package| ["--package", package])))
}

/// Runs a cargo command that builds, and returns the workspace's programs by name.
///
/// The command must not set the message format.
pub(crate) fn programs_of(command: &mut Command) -> Result<Programs> {
    command
        .arg("--message-format=json-render-diagnostics")
        .stdout(Stdio::piped());
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot start {}", machine::show(command)))?;
    let output = child.stdout.take().context("cargo has no output")?;

    let mut programs = BTreeMap::new();
    for line in BufReader::new(output).lines() {
        let Ok(message) = serde_json::from_str::<Value>(&line?) else {
            continue;
        };
        if let Some((name, path)) = program(&message) {
            programs.insert(name, path);
        }
    }

    let status = child.wait()?;
    if !status.success() {
        bail!("{} failed: {status}", machine::show(command));
    }
    Ok(Programs(programs))
}

/// Returns the program in a message of cargo, if it is one and not a test.
fn program(message: &Value) -> Option<(String, PathBuf)> {
    let target = &message["target"];
    let is_program = target["kind"]
        .as_array()?
        .iter()
        .any(|kind| kind == "bin" || kind == "example");
    if message["reason"] != "compiler-artifact" || !is_program || message["profile"]["test"] == true
    {
        return None;
    }

    Some((
        target["name"].as_str()?.to_owned(),
        PathBuf::from(message["executable"].as_str()?),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_programs_but_not_their_tests() {
        let message = |kind: &str, test: bool| {
            serde_json::json!({
                "reason": "compiler-artifact",
                "target": { "kind": [kind], "name": "stentor" },
                "profile": { "test": test },
                "executable": "/target/debug/stentor",
            })
        };
        assert_eq!(
            program(&message("bin", false)),
            Some(("stentor".into(), "/target/debug/stentor".into()))
        );
        assert_eq!(
            program(&message("bin", true)),
            None,
            "unit tests don't count as a program"
        );
        assert_eq!(program(&message("test", false)), None);
    }
}
