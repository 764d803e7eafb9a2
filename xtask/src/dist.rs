//! Builds the programs as they are shipped. The scripts in xtask/pack and xtask/release pack and test them.

use std::process::Command;

use anyhow::{Context, Result};

use crate::args::Args;
use crate::cargo::{self, Programs};
use crate::native::{Libraries, Optimize};
use crate::{machine, packages};

pub(crate) const DIST: &str = "[--target TRIPLE | --programs DIR] [--no-pack]

  --target    Cross-compile for aarch64-unknown-linux-gnu or x86_64-unknown-linux-gnu
  --programs  Pack the stentor and stentorctl in this directory, instead of building them
  --no-pack   Only build the programs

Writes an archive, a Debian package and an OCI image to target/dist/artifacts.";

pub(crate) const RELEASE: &str = "[--target TRIPLE] [--programs DIR] [STEP...]

Runs all steps, or the given ones; --list names them. See docs/development/releasing.md.";

pub(crate) fn dist(mut args: Args) -> Result<()> {
    let (target, programs) = (args.value::<String>("--target")?, args.path("--programs")?);
    let no_pack = args.flag("--no-pack");
    args.finish()?;
    if !no_pack {
        packages::install_programs(&["help2man", "jq", "umoci"])?;
    }
    let programs = match programs {
        Some(dir) => dir,
        None => {
            let server = build(&["stentor-server", "stentor-cli"], target.as_deref())?.get("stentor")?;
            server.parent().context("the server has no directory")?.to_owned()
        }
    };
    println!("stentor and stentorctl are in {}", programs.display());
    if no_pack { Ok(()) } else { machine::run(script("pack/pack.sh").arg(programs)) }
}

pub(crate) fn release(args: Args) -> Result<()> {
    machine::run(script("release/run.sh").args(args.rest()))
}

fn script(name: &str) -> Command {
    Command::new(machine::workspace_root().join("xtask").join(name))
}

/// Builds the programs of some packages with all of RocksDB optimised, for this machine or for `target`.
pub(crate) fn build(packages: &[&str], target: Option<&str>) -> Result<Programs> {
    let mut libraries = Libraries::prepare()?;
    let mut command = cargo::cargo();
    command.args(["build", "--locked", "--profile=dist", "--bins"]);
    if let Some(target) = target.filter(|&target| target != format!("{}-unknown-linux-gnu", std::env::consts::ARCH)) {
        libraries.cross_compile(target, &mut command)?;
    }
    libraries.build_jemalloc()?;
    command.envs(libraries.build_rocksdb(Optimize::Everything)?.map(|dir| ("ROCKSDB_LIB_DIR", dir)));
    cargo::programs_of(command.args(packages.iter().flat_map(|package| ["--package", package])))
}
