//! Provides protoc for the build script of raft-proto, which accepts only versions 3.x.
//!
//! The script panics if `PROTOC` names a later version, and on systems for which it bundles no compiler, such as Macs
//! with Apple silicon.

use std::path::PathBuf;

use anyhow::Result;

use crate::{cargo, machine};

const IS_BUNDLED: bool = cfg!(any(
    all(
        target_os = "linux",
        any(target_arch = "x86_64", target_arch = "aarch64")
    ),
    all(target_os = "macos", target_arch = "x86_64"),
));

/// Returns the path of our own protoc, if this system needs it.
pub(crate) fn substitute() -> Option<PathBuf> {
    if IS_BUNDLED {
        None
    } else {
        Some(machine::cache_dir().ok()?.join("protoc/protoc"))
    }
}

/// Installs the [`substitute`], once per machine.
pub(crate) fn ensure() -> Result<()> {
    let Some(mut dir) = substitute() else {
        return Ok(());
    };
    dir.pop();
    machine::cached(&dir, |dir| {
        std::fs::copy(build()?, dir.join("protoc"))?;
        Ok(())
    })
}

/// Builds our own protoc.
pub(crate) fn build() -> Result<PathBuf> {
    let mut command = cargo::cargo();
    command.args([
        "build",
        "--locked",
        "--config=profile.dev.opt-level=0",
        "--package=xtask-codegen",
        "--bin=protoc",
    ]);
    cargo::programs_of(&mut command)?.get("protoc")
}
