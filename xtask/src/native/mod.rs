//! Builds the libraries in C and C++, RocksDB and jemalloc, once per machine.
//!
//! Their crates would build them again for each profile and clone, and take several times as long for it. Both crates
//! accept a prebuilt library through an environment variable, which `.cargo/native.toml` sets for plain cargo too.

mod jemalloc;
mod rocksdb;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result};

pub(crate) use self::rocksdb::Optimize;
use crate::args::Args;
use crate::{cargo, machine, packages};

pub(crate) const USAGE: &str = "[--stock]

  --stock  Let the crates build their libraries themselves again";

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
    let (rocksdb, jemalloc) =
        machine::both(|| libraries.build_rocksdb(Optimize::HotPaths), || libraries.build_jemalloc());
    rocksdb.and(jemalloc)
}

/// The sources of the libraries, and their compiler.
pub(crate) struct Libraries {
    /// `None` on other systems than Linux, where the crates build their libraries.
    sources: Option<Sources>,
}

struct Sources {
    compiler: Compiler,
    jemalloc: PathBuf,
    rocksdb: PathBuf,
    lz4: PathBuf,
}

impl Libraries {
    /// Installs a compiler, downloads all crates, and tells cargo where the libraries will be.
    pub(crate) fn prepare() -> Result<Libraries> {
        if !cfg!(target_os = "linux") {
            println!("RocksDB can be built in advance only on Linux. Cargo will build it, which is slow");
            return Ok(Libraries { sources: None });
        }
        let (installed, metadata) = machine::both(packages::install_build_tools, cargo::metadata);
        let ((), metadata) = (installed?, metadata?);
        let source = |name| {
            let manifest = cargo::package(&metadata, name)?["manifest_path"].as_str().map(Path::new);
            manifest.and_then(Path::parent).map(Path::to_path_buf).context("cargo metadata has no manifest path")
        };
        let sources = Sources {
            compiler: Compiler::new(machine::cxx().context("no C++ compiler found: install clang")?, None)?,
            jemalloc: source("tikv-jemalloc-sys")?,
            rocksdb: source("librocksdb-sys")?,
            lz4: source("lz4-sys")?,
        };
        sources.configure_cargo()?;
        Ok(Libraries { sources: Some(sources) })
    }

    /// Makes the libraries, and the command `cargo`, build for another processor.
    pub(crate) fn cross_compile(&mut self, target: &str, cargo: &mut Command) -> Result<()> {
        let sources = self.sources.as_mut().context("only Linux can cross-compile")?;
        let host = target.replace("-unknown", "");
        anyhow::ensure!(
            ["x86_64-linux-gnu", "aarch64-linux-gnu"].contains(&&*host),
            "unsupported --target: see --help"
        );
        let std = machine::capture(Command::new("rustc").args(["--print=target-libdir", "--target", target]))?;
        anyhow::ensure!(Path::new(std.trim_end()).is_dir(), "Rust lacks a target: rustup target add {target}");
        // clang takes the headers and libraries from this compiler.
        if machine::on_path(&format!("{host}-g++")).is_none() || machine::on_path("clang++").is_none() {
            packages::install(&["clang", &format!("g++-{}", host.replace('_', "-"))])?;
        }
        sources.compiler = Compiler::new(vec!["clang++".into(), format!("--target={host}")], Some(host.clone()))?;
        cargo.args(["--target", target, "--config", &format!("target.{target}.linker='{host}-gcc'")]);
        cargo.env("JEMALLOC_OVERRIDE", sources.jemalloc_dir()?.join(jemalloc::LIBRARY));
        Ok(())
    }

    /// Builds jemalloc, which must exist before cargo compiles its crate.
    pub(crate) fn build_jemalloc(&self) -> Result<()> {
        let Some(sources) = &self.sources else { return Ok(()) };
        machine::cached(&sources.jemalloc_dir()?, |dir| jemalloc::build(&sources.jemalloc, &sources.compiler, dir))
    }

    /// Builds RocksDB, which must exist before cargo links a program. Returns its directory.
    pub(crate) fn build_rocksdb(&self, optimize: Optimize) -> Result<Option<PathBuf>> {
        let Some(sources) = &self.sources else { return Ok(None) };
        let dir = sources.rocksdb_dir(optimize)?;
        machine::cached(&dir, |dir| {
            println!("compiling RocksDB with {}, once for this machine", sources.compiler.words.join(" "));
            rocksdb::build(sources, optimize, dir)
        })?;
        Ok(Some(dir))
    }
}

impl Sources {
    fn jemalloc_dir(&self) -> Result<PathBuf> {
        self.cache_dir("jemalloc", (self.jemalloc.file_name(), jemalloc::RECIPE))
    }

    fn rocksdb_dir(&self, optimize: Optimize) -> Result<PathBuf> {
        self.cache_dir("rocksdb", (self.rocksdb.file_name(), self.lz4.file_name(), rocksdb::RECIPE, optimize))
    }

    /// Names a library by everything that it is made from, so that an outdated one is never used.
    fn cache_dir(&self, name: &str, inputs: impl Hash) -> Result<PathBuf> {
        let mut hash = DefaultHasher::new();
        (&self.compiler.version, inputs).hash(&mut hash);
        Ok(machine::cache_dir()?.join("native").join(format!("{name}-{:016x}", hash.finish())))
    }

    fn configure_cargo(&self) -> Result<()> {
        // Without ROCKSDB_STATIC, the linker finds the static library, and rustc doesn't need it before.
        let text = format!(
            "# Written by `cargo xtask native`. Without this file, cargo builds these libraries itself.\n\
             [env]\nROCKSDB_LIB_DIR = {:?}\nJEMALLOC_OVERRIDE = {:?}\n",
            self.rocksdb_dir(Optimize::HotPaths)?,
            self.jemalloc_dir()?.join(jemalloc::LIBRARY),
        );
        std::fs::write(cargo_config(), text).context("cannot write .cargo/native.toml")
    }
}

fn cargo_config() -> PathBuf {
    machine::workspace_root().join(".cargo/native.toml")
}

/// A compiler for C and C++.
struct Compiler {
    /// The command, which may include a launcher: `ccache clang++`.
    words: Vec<String>,
    version: String,
    /// The system that a cross-compiler builds for: `aarch64-linux-gnu`.
    host: Option<String>,
}

impl Compiler {
    fn new(words: Vec<String>, host: Option<String>) -> Result<Compiler> {
        let version = machine::capture(Command::new(&words[0]).args(&words[1..]).arg("--version"))?;
        Ok(Compiler { words, version, host })
    }

    fn builds_for(&self, arch: &str) -> bool {
        self.host.as_deref().unwrap_or(std::env::consts::ARCH).starts_with(arch)
    }

    /// Returns the command for a program of binutils.
    fn tool(&self, name: &str) -> Command {
        Command::new(self.host.as_ref().map_or(name.to_owned(), |host| format!("{host}-{name}")))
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
