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
use crate::{cargo, machine};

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
        let (installed, metadata) = machine::both(machine::install_build_tools, cargo::metadata);
        let ((), metadata) = (installed?, metadata?);
        let source = |name| {
            let manifest = cargo::package(&metadata, name)?["manifest_path"].as_str().map(Path::new);
            manifest.and_then(Path::parent).map(Path::to_path_buf).context("cargo metadata has no manifest path")
        };
        let sources = Sources {
            compiler: Compiler::find()?,
            jemalloc: source("tikv-jemalloc-sys")?,
            rocksdb: source("librocksdb-sys")?,
            lz4: source("lz4-sys")?,
        };
        sources.configure_cargo()?;
        Ok(Libraries { sources: Some(sources) })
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
}

impl Compiler {
    fn find() -> Result<Compiler> {
        let words = machine::cxx().context("no C++ compiler found: install clang")?;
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
