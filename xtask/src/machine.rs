//! This machine: its programs, and the cache of what is built once.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::ScopedJoinHandle;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};

/// C++ compilers by preference: clang builds RocksDB in half the time.
const COMPILERS: [&str; 3] = ["clang++", "g++", "c++"];

/// Returns the root of this clone.
pub(crate) fn workspace_root() -> PathBuf {
    // cargo sets this variable. The path at compile time is for running the binary directly.
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let manifest = manifest.unwrap_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")));
    manifest.parent().unwrap_or(&manifest).to_path_buf()
}

/// Returns the directory for artifacts that are built once per machine.
pub(crate) fn cache_dir() -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("XDG_CACHE_HOME").filter(|d| !d.is_empty()) {
        return Ok(PathBuf::from(dir).join("stentor"));
    }
    let home = std::env::var_os("HOME")
        .context("neither XDG_CACHE_HOME nor HOME is set: set one of them")?;
    Ok(PathBuf::from(home).join(".cache").join("stentor"))
}

/// Returns the command of the C++ compiler: `CXX`, which may include a launcher (`ccache clang++`), or the first one on
/// the path.
pub(crate) fn cxx() -> Option<Vec<String>> {
    let words: Vec<String> = std::env::var("CXX")
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    if !words.is_empty() {
        return Some(words);
    }
    COMPILERS
        .into_iter()
        .find(|name| on_path(name).is_some())
        .map(|name| vec![name.to_owned()])
}

pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns a seed that differs from run to run.
pub(crate) fn fresh_seed() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_else(|before| before.duration())
        .as_secs()
}

/// Runs two functions at the same time.
pub(crate) fn both<A, B: Send>(a: impl FnOnce() -> A, b: impl FnOnce() -> B + Send) -> (A, B) {
    std::thread::scope(|scope| {
        let b = scope.spawn(b);
        (a(), join(b))
    })
}

/// Waits for a thread, and passes on its panic.
pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Searches PATH for `name`.
pub(crate) fn on_path(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Runs a command. The error contains its name.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("cannot start {}", show(command)))?;
    if !status.success() {
        bail!("{} failed: {status}", show(command));
    }
    Ok(())
}

/// Runs a command and returns its standard output. The error contains its standard error.
pub(crate) fn capture(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {}", show(command)))?;
    if !output.status.success() {
        bail!(
            "{} failed: {}\n{}",
            show(command),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Formats a command for a shell.
pub(crate) fn show(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ")
}

pub(crate) fn is_root() -> bool {
    Command::new("id")
        .arg("-u")
        .output()
        .is_ok_and(|output| output.stdout == b"0\n")
}

/// Lets `fill` create the content of `dir`, unless it exists. The directory appears only when it is complete, and other
/// processes that want it wait.
pub(crate) fn cached(dir: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    let partial = PathBuf::from(format!("{}.partial", dir.display()));
    std::fs::create_dir_all(&partial)
        .with_context(|| format!("cannot create {}", partial.display()))?;
    let lock = File::create(format!("{}.lock", dir.display()))?;
    if let Err(TryLockError::WouldBlock) = lock.try_lock() {
        println!("waiting for another process that creates {}", dir.display());
    }
    lock.lock()
        .with_context(|| format!("cannot lock {}", dir.display()))?;

    // Another process may have finished, or crashed, while this one was waiting for the lock.
    remove_dir(&partial)?;
    if dir.is_dir() {
        return Ok(());
    }

    std::fs::create_dir(&partial)?;
    fill(&partial)?;
    std::fs::rename(&partial, dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Removes a directory and its content, if it exists.
pub(crate) fn remove_dir(dir: &Path) -> Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_directory_appears_only_when_it_is_complete() {
        let cache = std::env::temp_dir().join(format!("stentor-cache-{}", std::process::id()));
        let dir = cache.join("etcd-3.4");
        let failed = cached(&dir, |dir| {
            std::fs::write(dir.join("half"), "")?;
            bail!("no network")
        });
        assert!(failed.is_err() && !dir.exists());
        cached(&dir, |dir| Ok(std::fs::write(dir.join("whole"), "")?)).unwrap();
        assert!(dir.join("whole").exists() && !dir.join("half").exists());
        cached(&dir, |_| bail!("created twice")).unwrap();
        remove_dir(&cache).unwrap();
    }
}
