//! Builds jemalloc as tikv-jemalloc-sys does with our features, but compiles each file once instead of three times.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{Compiler, run_all};
use crate::machine;

pub(super) const LIBRARY: &str = "libjemalloc.a";

/// A change of this file causes a new build.
pub(super) const RECIPE: &str = include_str!("jemalloc.rs");

/// Must agree with the features of tikv-jemallocator in the root Cargo.toml.
const CONFIGURE: [&str; 5] = [
    "--disable-cxx",
    "--disable-stats",
    "--enable-doc=no",
    "--with-malloc-conf=background_thread:true",
    "--with-version=0.0.0-0-g0",
];

const FLAGS: [&str; 7] = [
    "-std=gnu11",
    "-O3",
    "-funroll-loops",
    "-fvisibility=hidden",
    "-D_GNU_SOURCE",
    "-D_REENTRANT",
    // Finding the internal symbols, to give them a prefix, is what takes a compilation of its own.
    "-DJEMALLOC_NO_PRIVATE_NAMESPACE",
];

/// Builds the library in `dir`, from the directory of the crate.
pub(super) fn build(source: &Path, compiler: &Compiler, dir: &Path) -> Result<()> {
    let work = dir.join("work");
    machine::run(Command::new("cp").arg("-R").arg(source.join("jemalloc")).arg(&work))?;
    std::fs::copy(source.join("configure/configure"), work.join("configure"))?;
    let mut configure = Command::new("sh");
    configure.arg("configure").args(CONFIGURE);
    // Kernels for Arm have pages of up to 64 KiB, and jemalloc aborts if they are larger than it was built for.
    configure.args(cfg!(target_arch = "aarch64").then_some("--with-lg-page=16"));
    machine::capture(configure.current_dir(&work))?;

    let mut files: Vec<PathBuf> = std::fs::read_dir(work.join("src"))?.flatten().map(|file| file.path()).collect();
    // zone.c is for macOS.
    files.retain(|file| file.extension().is_some_and(|extension| extension == "c") && !file.ends_with("zone.c"));
    files.sort();
    let objects: Vec<PathBuf> = files.iter().map(|file| file.with_extension("o")).collect();
    let compile = |file: &PathBuf| {
        let mut command = compiler.compile(file, &file.with_extension("o"));
        command.args(FLAGS).arg("-I").arg(work.join("include"));
        command
    };
    run_all(files.iter().map(compile).collect())?;
    machine::run(Command::new("ar").arg("crs").arg(dir.join(LIBRARY)).args(objects))?;
    machine::remove_dir(&work)
}
