//! Builds RocksDB in a fraction of the time that librocksdb-sys takes.
//!
//! - The files are joined into a few large units, so that headers are parsed and templates are compiled a few times
//!   instead of 350 times.
//! - Files that Stentor never calls are left out. The C API refers to them, but the linker discards those functions.
//! - Only the files on the paths of reads, writes and compactions are optimised.

use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

use crate::machine;

/// A change of this file causes a new build.
pub(super) const RECIPE: &str = include_str!("source.rs");

/// Prefixes of the files that are left out. If the linker reports an undefined symbol of RocksDB, new code calls one of
/// them: remove it from this list.
const UNUSED: &[&str] = &[
    "db/experimental",
    "db/db_impl/db_impl_debug",
    "table/adaptive/",
    "table/sst_file_dumper",
    "table/sst_file_reader",
    "test_util/",
    "tools/",
    "utilities/agg_merge/",
    "utilities/backup/",
    "utilities/blob_db/",
    "utilities/cache_dump",
    "utilities/checkpoint/",
    "utilities/copy_engine/",
    "utilities/debug",
    "utilities/env_mirror",
    "utilities/fault_injection",
    "utilities/leveldb_options/",
    "utilities/memory/",
    "utilities/option_change_migration/",
    "utilities/options/",
    "utilities/persistent_cache/",
    "utilities/secondary_index/",
    "utilities/simulator_cache/",
    "utilities/sorted_run_builder/",
    "utilities/transactions/lock/",
    "utilities/transactions/optimistic",
    "utilities/transactions/pessimistic",
    "utilities/transactions/transaction_",
    "utilities/transactions/write_",
];

/// Prefixes of the files that run for each key or block.
const HOT: &[&str] = &[
    "cache/lru_cache",
    "cache/sharded_cache",
    "cache/cache_key",
    "db/arena_wrapped",
    "db/builder",
    "db/compaction/compaction_iterator",
    "db/compaction/compaction_outputs",
    "db/db_impl/db_impl_write",
    "db/db_iter",
    "db/dbformat",
    "db/memtable.",
    "db/table_cache",
    "db/table_properties_collector",
    "db/output_validator",
    "db/write_batch.",
    "db/write_thread",
    "memory/arena",
    "memory/concurrent_arena",
    "memtable/skiplistrep",
    "table/block_based/block.",
    "table/block_based/block_based_table_builder",
    "table/block_based/block_based_table_iterator",
    "table/block_based/block_based_table_reader",
    "table/block_based/block_builder",
    "table/block_based/filter_",
    "table/block_based/flush_block",
    "table/block_based/full_filter_block",
    "table/block_based/parsed_full_filter_block",
    "table/block_fetcher",
    "table/compaction_merging",
    "table/format",
    "table/get_context",
    "table/iterator",
    "table/merging_iterator",
    "util/coding",
    "util/comparator",
    "util/crc32c.",
    "util/hash",
    "util/random",
    "util/xxhash",
    "utilities/table_properties_collectors/compact_on_deletion",
];

/// Size of the sources in one unit. A compiler needs up to 1.5 GB of memory for it.
const UNIT_BYTES: u64 = 3_000_000;

/// Flags of librocksdb-sys' own build script for Linux with the feature `lz4`.
const FLAGS: &[&str] = &[
    "-std=c++20",
    "-include",
    "cstdint",
    "-DNDEBUG",
    "-DLZ4=1",
    "-DHAVE_ALIGNED_NEW",
    "-DHAVE_UINT128_EXTENSION",
    "-DOS_LINUX",
    "-DROCKSDB_PLATFORM_POSIX",
    "-DROCKSDB_LIB_IO_POSIX",
    "-DROCKSDB_SCHED_GETCPU_PRESENT",
    "-DROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "-DROCKSDB_FALLOCATE_PRESENT",
    "-DROCKSDB_RANGESYNC_PRESENT",
];

/// Returns the flags for hardware CRC-32C. RocksDB uses on x86-64 whatever it was compiled for, without asking the
/// processor, so these stay within x86-64-v2. Hypervisors may hide all that is newer, such as PCLMULQDQ.
pub(crate) fn cpu_flags(arch: &str) -> &'static [&'static str] {
    match arch {
        "x86_64" => &["-march=x86-64-v2"],
        "aarch64" => &["-march=armv8-a+crc+aes+crypto"],
        _ => &[],
    }
}

/// Builds the library in `dir`, from the directories of the crates librocksdb-sys and lz4-sys.
pub(super) fn build(root: &Path, lz4: &Path, dir: &Path) -> Result<()> {
    let compiler = machine::cxx().context("no C++ compiler found: install clang")?;
    println!(
        "compiling RocksDB with {}, once for this machine",
        compiler.join(" ")
    );
    let sources = used_sources(root)?;
    let (hot, cold): (Vec<&str>, Vec<&str>) = sources
        .iter()
        .map(String::as_str)
        .partition(|file| has_prefix(file, HOT));

    let work = dir.join("work");
    std::fs::create_dir(&work)?;
    let lz4 = lz4.join("liblz4/lib");
    let mut commands = Vec::new();
    let mut objects = Vec::new();
    for (files, level) in [(&hot, "-O2"), (&cold, "-O0")] {
        for text in join_files(&root.join("rocksdb"), files)? {
            let unit = work.join(format!("unit{}.cc", objects.len()));
            std::fs::write(&unit, text)?;
            let mut command = compile(&compiler, &unit, &unit.with_extension("o"));
            command
                .arg(level)
                .args(FLAGS)
                .args(cpu_flags(std::env::consts::ARCH));
            for include in [
                root,
                &root.join("rocksdb"),
                &root.join("rocksdb/include"),
                &lz4,
            ] {
                command.arg("-I").arg(include);
            }
            commands.push(command);
            objects.push(unit.with_extension("o"));
        }
    }

    // The library includes LZ4, so that lz4-sys need not compile it. Stentor doesn't use the high compression.
    for (name, level) in [("lz4.c", "-O3"), ("lz4hc.c", "-O0")] {
        let object = work.join(name).with_extension("o");
        let mut command = compile(&compiler, &lz4.join(name), &object);
        command.arg(level);
        commands.push(command);
        objects.push(object);
    }
    run_all(commands)?;

    // A linker keeps the first copy of an inline function. Linking the units here puts the optimised copies first.
    // The section groups have then done their job, and keeping them would cost GNU ld quadratic time.
    let linked = work.join("rocksdb.o");
    let flags = ["-r", "--unique", "--force-group-allocation", "-o"];
    machine::run(Command::new("ld").args(flags).arg(&linked).args(&objects))?;
    machine::run(
        Command::new("ar")
            .arg("crs")
            .arg(dir.join("librocksdb.a"))
            .arg(linked),
    )?;
    machine::remove_dir(&work)
}

/// Returns the source files that Stentor needs, relative to RocksDB's directory in librocksdb-sys.
fn used_sources(root: &Path) -> Result<Vec<String>> {
    let list = std::fs::read_to_string(root.join("rocksdb_lib_sources.txt"))
        .context("librocksdb-sys has no list of sources: its layout has changed")?;
    // The crate has its own copy of this file, which RocksDB's makefile generates.
    let list = list.replace("util/build_version.cc", "../build_version.cc");

    let used = list
        .split_whitespace()
        .filter(|file| !has_prefix(file, UNUSED));
    Ok(used.map(str::to_owned).collect())
}

fn has_prefix(file: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| file.starts_with(prefix))
}

/// Returns the command that compiles `file` to `object`.
fn compile(compiler: &[String], file: &Path, object: &Path) -> Command {
    // The crates that cargo compiles meanwhile go first. They depend on each other, and these commands fill the gaps.
    let mut command = Command::new("nice");
    command.args(compiler);
    if file.extension().is_some_and(|extension| extension == "c") {
        command.args(["-x", "c"]);
    }
    command
        .args([
            "-w",
            "-fPIC",
            "-ffunction-sections",
            "-fdata-sections",
            "-c",
        ])
        .arg(file)
        .arg("-o")
        .arg(object);
    command
}

/// Runs commands on all cores, in order. Starts no more after a failure.
fn run_all(commands: Vec<Command>) -> Result<()> {
    let queue = Mutex::new(commands.into_iter());
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..machine::cores())
            .map(|_| scope.spawn(|| run_queued(&queue)))
            .collect();
        workers.into_iter().try_for_each(machine::join)
    })
}

/// Runs commands until the queue is empty. A failure empties the queue, which stops the other workers too.
fn run_queued(queue: &Mutex<std::vec::IntoIter<Command>>) -> Result<()> {
    loop {
        let Some(mut command) = queue.lock().unwrap_or_else(PoisonError::into_inner).next() else {
            return Ok(());
        };

        if let Err(error) = machine::run(&mut command) {
            *queue.lock().unwrap_or_else(PoisonError::into_inner) = Default::default();
            return Err(error);
        }
    }
}

/// Returns the texts of units of similar size that include the files in order.
fn join_files(root: &Path, files: &[&str]) -> Result<Vec<String>> {
    let mut sized_files = Vec::new();
    for file in files {
        let path = root.join(file);
        let metadata =
            std::fs::metadata(&path).with_context(|| format!("cannot read {}", path.display()))?;
        sized_files.push((path, metadata.len()));
    }

    let total = sized_files.iter().map(|(_, size)| size).sum::<u64>() + 1;
    let count = total.div_ceil(UNIT_BYTES);
    let mut units = vec![String::new(); count as usize];
    let mut before = 0;
    for (path, size) in sized_files {
        units[(before * count / total) as usize] += &format!("#include \"{}\"\n", path.display());
        before += size;
    }
    Ok(units)
}
