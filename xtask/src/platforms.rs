//! Checks that the Rust code compiles for other systems. Nothing is linked or run, so their SDKs aren't needed.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::args::Args;
use crate::{cargo, machine, native, packages};

pub(crate) const USAGE: &str = "[TARGET]

Checks the workspace for aarch64-apple-darwin, and the client and stentorctl for x86_64-pc-windows-msvc.
`rustup target add` installs what this needs.";

const TARGETS: [(&str, &[&str]); 2] = [
    ("aarch64-apple-darwin", &["--workspace", "--all-targets"]),
    (
        "x86_64-pc-windows-msvc",
        &["--package=stentor-client", "--package=stentor-cli"],
    ),
];

/// The crates whose build scripts compile C, and what replaces the output of each script.
const BUILD_SCRIPTS: [(&str, &[&str]); 6] = [
    ("aws-lc-sys", &["rustc-cfg=['universal']", "include='none'"]),
    ("bzip2-sys", NOTHING),
    ("libz-sys", NOTHING),
    ("lz4-sys", NOTHING),
    ("ring", NOTHING),
    ("tikv-jemalloc-sys", NOTHING),
];
const NOTHING: &[&str] = &["rustc-cfg=[]"];

pub(crate) fn run(mut args: Args) -> Result<()> {
    let only = args.word()?;

    args.finish()?;
    let mut targets = TARGETS.to_vec();
    targets.retain(|(target, _)| only.as_deref().is_none_or(|only| only == *target));
    ensure!(!targets.is_empty(), "unsupported target: see --help");

    packages::install_libclang()?;
    let metadata = cargo::metadata()?;
    targets
        .into_iter()
        .try_for_each(|(target, selection)| check(&metadata, target, selection))
}

fn check(metadata: &Value, target: &str, selection: &[&str]) -> Result<()> {
    let mut command = cargo::cargo();
    command
        .args(["check", "--locked", "--keep-going", "--target", target])
        .args(selection);

    for (name, outputs) in BUILD_SCRIPTS {
        let links = cargo::package(metadata, name)?["links"]
            .as_str()
            .context("the crate links no library")?;
        command.args(
            outputs
                .iter()
                .map(|output| format!("--config=target.{target}.{links}.{output}")),
        );
    }

    // The script of librocksdb-sys has to generate the bindings, for which clang's own headers are enough.
    command
        .env(native::ROCKSDB, "none")
        .env("BINDGEN_EXTRA_CLANG_ARGS", "-ffreestanding");
    machine::run(&mut command)
}
