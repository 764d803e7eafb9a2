//! Builds the libraries in C and C++, RocksDB and jemalloc, once per machine.
//!
//! Their crates would build them again for each profile and clone, and take several times as long for it. Both crates
//! accept a prebuilt library through an environment variable, which `.cargo/native.toml` sets for plain cargo too.
//! These builds are for development only: releases use those of the crates.

mod jemalloc;
mod rocksdb;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, bail};

pub(crate) use self::rocksdb::cpu_flags;
use crate::args::Args;
use crate::{cargo, machine, packages, protoc};

pub(crate) const USAGE: &str = "[--stock]

  --stock  Let the crates build their libraries themselves again

If ROCKSDB_LIB_DIR names the directory of an installed RocksDB, that one is used.";

/// Makes librocksdb-sys link the library in this directory.
pub(crate) const ROCKSDB: &str = "ROCKSDB_LIB_DIR";
/// Makes tikv-jemalloc-sys link this library.
pub(crate) const JEMALLOC: &str = "JEMALLOC_OVERRIDE";

/// Directory of the libraries in the cache.
const CACHE: &str = "native";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let stock = args.flag("--stock");
    args.finish()?;
    if !stock {
        return ensure();
    }
    match std::fs::remove_file(cargo_config()) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e).context("cannot remove .cargo/native.toml"),
        _ => Ok(()),
    }
}

/// Builds the libraries if necessary, and makes this clone use them.
pub(crate) fn ensure() -> Result<()> {
    let libraries = Libraries::prepare()?;
    let (rocksdb, jemalloc) = machine::both(|| libraries.build_rocksdb(), || libraries.build_jemalloc());
    rocksdb.and(jemalloc)
}

/// The sources of the libraries, and their compiler.
pub(crate) struct Libraries {
    compiler: Compiler,
    jemalloc: PathBuf,
    rocksdb: PathBuf,
    lz4: PathBuf,
    /// Parent directory of the results. `None` on other systems than Linux, where the crates build their libraries.
    cache: Option<PathBuf>,
}

impl Libraries {
    /// Installs a compiler, downloads all crates, and tells cargo where the libraries will be.
    pub(crate) fn prepare() -> Result<Libraries> {
        let (installed, metadata) = machine::both(packages::install_build_tools, cargo::metadata);
        installed?;
        let metadata = metadata?;
        let source = |name| {
            let manifest = cargo::package(&metadata, name)?["manifest_path"].as_str().map(Path::new);
            manifest.and_then(Path::parent).map(Path::to_path_buf).context("cargo metadata has no manifest path")
        };
        let libraries = Libraries {
            compiler: Compiler::new(machine::cxx().context("no C++ compiler found: install clang")?)?,
            jemalloc: source("tikv-jemalloc-sys")?,
            rocksdb: source("librocksdb-sys")?,
            lz4: source("lz4-sys")?,
            cache: cfg!(target_os = "linux").then_some(machine::cache_dir()?.join(CACHE)),
        };
        if let Some(installed) = installed_rocksdb() {
            libraries.check_version(&installed)?;
        } else if libraries.cache.is_none() {
            println!("note: cargo builds RocksDB for each profile, unless ROCKSDB_LIB_DIR names an installed one");
        }
        libraries.configure_cargo()?;
        Ok(libraries)
    }

    /// Builds jemalloc, which must exist before cargo compiles its crate.
    pub(crate) fn build_jemalloc(&self) -> Result<()> {
        let Some(dir) = self.jemalloc_dir() else { return Ok(()) };
        machine::cached(&dir, |dir| jemalloc::build(&self.jemalloc, &self.compiler, dir))
    }

    /// Builds RocksDB, which must exist before cargo links a program.
    pub(crate) fn build_rocksdb(&self) -> Result<()> {
        let Some(dir) = self.rocksdb_dir() else { return Ok(()) };
        machine::cached(&dir, |dir| {
            println!("compiling RocksDB with {}, once for this machine", self.compiler.words.join(" "));
            rocksdb::build(self, dir)
        })
    }

    /// Checks an installed RocksDB. The bindings come from the crate's own header, so the compiler can't notice if a
    /// function of the library has other parameters.
    fn check_version(&self, installed: &Path) -> Result<()> {
        let wanted = rocksdb_version(&self.rocksdb.join("rocksdb")).context("librocksdb-sys has no version.h")?;
        match installed.ancestors().find_map(rocksdb_version) {
            Some(found) if found == wanted => println!("using RocksDB {found} in {}", installed.display()),
            Some(found) => bail!("ROCKSDB_LIB_DIR has RocksDB {found}: install {wanted}, or unset the variable"),
            None => println!("warning: cannot check that ROCKSDB_LIB_DIR has RocksDB {wanted}: there are no headers"),
        }
        Ok(())
    }

    fn jemalloc_dir(&self) -> Option<PathBuf> {
        self.cache_dir("jemalloc", (self.jemalloc.file_name(), jemalloc::RECIPE))
    }

    fn rocksdb_dir(&self) -> Option<PathBuf> {
        let inputs = (self.rocksdb.file_name(), self.lz4.file_name(), rocksdb::RECIPE);
        self.cache_dir("rocksdb", inputs).filter(|_| installed_rocksdb().is_none())
    }

    /// Names a library by everything that it is made from, so that an outdated one is never used.
    fn cache_dir(&self, name: &str, inputs: impl Hash) -> Option<PathBuf> {
        let mut hash = DefaultHasher::new();
        (&self.compiler.version, inputs).hash(&mut hash);
        Some(self.cache.as_ref()?.join(format!("{name}-{:016x}", hash.finish())))
    }

    fn configure_cargo(&self) -> Result<()> {
        let variables = [
            // Without ROCKSDB_STATIC, the linker finds the static library, and rustc doesn't need it before.
            (ROCKSDB, self.rocksdb_dir()),
            (JEMALLOC, self.jemalloc_dir().map(|dir| dir.join(jemalloc::LIBRARY))),
            ("PROTOC", protoc::substitute()),
        ];
        let mut text = String::from("# Written by `cargo xtask native`.\n[env]\n");
        for (name, path) in variables {
            if let Some(path) = path {
                text += &format!("{name} = {}\n", serde_json::to_string(&path)?);
            }
        }
        std::fs::write(cargo_config(), text).context("cannot write .cargo/native.toml")
    }
}

/// Returns the variables in `.cargo/native.toml`.
pub(crate) fn variables() -> Vec<(String, String)> {
    let text = std::fs::read_to_string(cargo_config()).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once(" = "));
    pairs.filter_map(|(name, value)| Some((name.to_owned(), serde_json::from_str(value).ok()?))).collect()
}

fn cargo_config() -> PathBuf {
    machine::workspace_root().join(".cargo/native.toml")
}

/// Returns the directory of the RocksDB that the user has chosen.
fn installed_rocksdb() -> Option<PathBuf> {
    // Cargo also sets the variable for this program, from `.cargo/native.toml`.
    let is_ours = |dir: &Path| dir.parent().is_some_and(|parent| parent.ends_with(CACHE));
    std::env::var_os(ROCKSDB).map(PathBuf::from).filter(|dir| !is_ours(dir))
}

/// Returns the version of RocksDB's headers below `prefix`, such as `11.8`.
fn rocksdb_version(prefix: &Path) -> Option<String> {
    let header = std::fs::read_to_string(prefix.join("include/rocksdb/version.h")).ok()?;
    let number = |name| header.lines().find_map(|line| line.strip_prefix("#define ROCKSDB_")?.strip_prefix(name));
    Some(format!("{}.{}", number("MAJOR ")?, number("MINOR ")?))
}

/// A compiler for C and C++.
struct Compiler {
    /// The command, which may include a launcher: `ccache clang++`.
    words: Vec<String>,
    version: String,
}

impl Compiler {
    fn new(words: Vec<String>) -> Result<Compiler> {
        let version = machine::capture(Command::new(&words[0]).args(&words[1..]).arg("--version"))?;
        Ok(Compiler { words, version })
    }

    /// Returns the command that compiles `file` to `object`.
    fn compile(&self, file: &Path, object: &Path) -> Command {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]);
        if file.extension().is_some_and(|extension| extension == "c") {
            command.args(["-x", "c"]);
        }
        command.args(["-w", "-fPIC", "-ffunction-sections", "-fdata-sections", "-c"]).arg(file).arg("-o").arg(object);
        command
    }
}

/// Runs commands on all cores, in order. Starts no more after a failure.
fn run_all(commands: Vec<Command>) -> Result<()> {
    let queue = Mutex::new(commands.into_iter());
    let queue = || queue.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let work = || {
        let result = std::iter::from_fn(|| queue().next()).try_for_each(|mut command| machine::run(&mut command));
        queue().by_ref().for_each(drop);
        result
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..machine::cores()).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(machine::join)
    })
}
