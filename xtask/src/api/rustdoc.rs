//! Writes the documentation of crates as JSON.
//!
//! Stable rustdoc writes JSON only if `RUSTC_BOOTSTRAP` is set. Build scripts react to that variable too, so with it
//! cargo would build all dependencies again. Therefore cargo runs this program in place of rustdoc, and only the real
//! rustdoc gets the variable. That way, the API check shares the dependencies that `cargo doc` needs anyway.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{cargo, machine};

/// Format of rustdoc's JSON that the crate `public-api` reads. Update the crate when a new Rust has another one.
const FORMAT: u64 = 61;

/// Names the crates to document, with commas between them. It is set only while this program stands in for rustdoc.
const CRATES_VARIABLE: &str = "XTASK_RUSTDOC_CRATES";

/// Documents some crates. `selection` has the arguments of cargo that choose packages and features.
pub(super) fn document(
    workspace: &Path,
    target: &Path,
    selection: &[&str],
    crates: &[&str],
) -> Result<()> {
    // Cargo would take pages that are up to date as a sign that rustdoc needn't run.
    for name in crates {
        machine::remove_dir(&target.join("doc").join(name))?;
    }

    let mut doc = cargo::cargo();
    doc.current_dir(workspace)
        .args(["doc", "--locked", "--quiet", "--lib", "--no-deps"])
        .args(selection)
        .arg("--target-dir")
        .arg(target);
    doc.env("RUSTDOC", std::env::current_exe()?)
        .env(CRATES_VARIABLE, crates.join(","));
    // This setting would enable the features that other packages need, and add their items to the list.
    doc.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    machine::run(&mut doc)?;

    for name in crates {
        check_format(&json_path(target, name))?;
    }
    Ok(())
}

/// Returns the file that [`document`] writes for a crate.
pub(super) fn json_path(target: &Path, name: &str) -> PathBuf {
    target.join("doc").join(name).with_extension("json")
}

/// Returns whether cargo has started this program in place of rustdoc.
pub(crate) fn is_standing_in() -> bool {
    std::env::var_os(CRATES_VARIABLE).is_some()
}

/// Runs the real rustdoc with the arguments of this program, unless they name a crate that isn't wanted.
pub(crate) fn stand_in() -> Result<()> {
    let wanted = std::env::var(CRATES_VARIABLE)?;
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();

    let crate_name = args.iter().skip_while(|arg| *arg != "--crate-name").nth(1);
    if let Some(name) = crate_name
        && !wanted.split(',').any(|wanted| name == wanted)
    {
        return Ok(());
    }

    let mut rustdoc = Command::new("rustdoc");
    rustdoc.args(args).env("RUSTC_BOOTSTRAP", "1").args([
        "-Zunstable-options",
        "--output-format=json",
        "--cap-lints=allow",
    ]);
    machine::run(&mut rustdoc)
}

fn check_format(json: &Path) -> Result<()> {
    let text = std::fs::read(json).with_context(|| format!("cannot read {}", json.display()))?;
    let json: Value = serde_json::from_slice(&text)?;
    let format = json["format_version"]
        .as_u64()
        .context("rustdoc's JSON has no format version")?;

    ensure!(
        format == FORMAT,
        "this Rust writes format {format} of rustdoc's JSON instead of {FORMAT}: use Rust 1.100, or update the crate \
         public-api and FORMAT in xtask/src/api/rustdoc.rs"
    );
    Ok(())
}
