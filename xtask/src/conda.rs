//! Installs packages of conda-forge with micromamba, into the cache and without root.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::machine;

pub(crate) fn is_available() -> bool {
    machine::on_path("micromamba").is_some()
}

/// Returns the prefix with these packages, and installs them the first time.
///
/// The prefix is renamed when it is complete, so the packages must not depend on their own path.
pub(crate) fn install(name: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = machine::cache_dir()?.join("conda").join(name);
    machine::cached(&dir, |dir| {
        println!("installing {} from conda-forge", packages.join(" and "));
        create(&dir.join("env"), packages)
    })?;
    Ok(dir.join("env"))
}

fn create(prefix: &Path, packages: &[&str]) -> Result<()> {
    let mut command = Command::new("micromamba");
    command.args([
        "create",
        "--yes",
        "--quiet",
        "--override-channels",
        "--channel=conda-forge",
    ]);
    // A root of our own keeps the downloads out of the user's environments.
    command
        .arg("--root-prefix")
        .arg(machine::cache_dir()?.join("conda/root"));
    machine::capture(command.arg("--prefix").arg(prefix).args(packages)).map(drop)
}
