//! The packages of this system. Callers use Debian's names.
//!
//! Packages are installed only with apt. For other package managers, the error has the command.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};

use crate::machine::{self, cxx, is_root, on_path};

static MAY_INSTALL: AtomicBool = AtomicBool::new(true);

struct Manager {
    program: &'static str,
    install: &'static str,
    /// The packages whose names differ from Debian's.
    names: &'static [(&'static str, &'static str)],
}

const APT: Manager = Manager {
    program: "apt-get",
    install: "sudo apt-get install",
    names: &[],
};

const MANAGERS: [Manager; 4] = [
    APT,
    Manager {
        program: "dnf",
        install: "sudo dnf install",
        names: &[
            ("gnuplot-nox", "gnuplot"),
            ("libclang-dev", "clang-devel"),
            ("postgresql", "postgresql-server"),
            ("python3-venv", "python3"),
        ],
    },
    Manager {
        program: "pacman",
        install: "sudo pacman -S --needed",
        names: &[
            ("gnuplot-nox", "gnuplot"),
            ("libclang-dev", "clang"),
            ("python3-pip", "python-pip"),
            ("python3-venv", "python"),
        ],
    },
    Manager {
        program: "brew",
        install: "brew install",
        names: &[
            ("clang", "llvm"),
            ("gnuplot-nox", "gnuplot"),
            ("libclang-dev", "llvm"),
            ("python3-pip", "python"),
            ("python3-venv", "python"),
        ],
    },
];

impl Manager {
    /// Returns the command with which a person installs these packages.
    fn command(&self, packages: &[&str]) -> String {
        let renamed = |package| {
            self.names
                .iter()
                .find(|(debian, _)| *debian == package)
                .map(|(_, name)| *name)
        };
        let mut names: Vec<_> = packages
            .iter()
            .map(|&package| renamed(package).unwrap_or(package))
            .collect();
        names.dedup();
        format!("{} {}", self.install, names.join(" "))
    }
}

/// Makes every later installation fail with the command for it.
pub(crate) fn forbid_installs() {
    MAY_INSTALL.store(false, Ordering::Relaxed);
}

/// Forbids later installations if they would ask for a password.
pub(crate) fn forbid_prompts() {
    if may_install()
        && !is_root()
        && machine::capture(Command::new("sudo").args(["-n", "true"])).is_err()
    {
        forbid_installs();
    }
}

pub(crate) fn may_install() -> bool {
    MAY_INSTALL.load(Ordering::Relaxed)
}

/// Installs those programs that aren't on the path. Each has the name of its package.
pub(crate) fn install_programs(programs: &[&str]) -> Result<()> {
    install(
        &programs
            .iter()
            .copied()
            .filter(|program| on_path(program).is_none())
            .collect::<Vec<_>>(),
    )
}

/// Installs packages, after printing the command.
pub(crate) fn install(missing: &[&str]) -> Result<()> {
    install_after("", missing)
}

/// Like [`install`], with shell commands that run `before` it, as root.
pub(crate) fn install_after(before: &str, missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }

    let names = missing.join(" ");
    let manager = MANAGERS
        .iter()
        .find(|manager| on_path(manager.program).is_some());
    let manager =
        manager.with_context(|| format!("install the packages that Debian calls {names}"))?;
    let advice = format!(
        "packages are missing; install them with `{}`",
        manager.command(missing)
    );

    ensure!(manager.program == APT.program && may_install(), advice);

    // A machine that has just started is often installing its updates.
    let flags = "--yes --no-install-recommends -o DPkg::Lock::Timeout=600";
    run_as_root(&format!(
        "{before}apt-get update && apt-get install {flags} {names}"
    ))
    .context(advice)
}

/// Prints shell commands and runs them, through sudo if this user needs it.
pub(crate) fn run_as_root(commands: &str) -> Result<()> {
    ensure!(
        is_root() || on_path("sudo").is_some(),
        "this user isn't root, and there is no sudo"
    );
    let line = format!("{}sh -c '{commands}'", if is_root() { "" } else { "sudo " });
    println!("$ {line}");
    // apt-get must not ask questions in CI.
    let status = Command::new("sh")
        .args(["-c", &line])
        .env("DEBIAN_FRONTEND", "noninteractive")
        .status()?;
    ensure!(status.success(), "the command above has failed");
    Ok(())
}

/// Installs the library that generates the bindings of RocksDB.
pub(crate) fn install_libclang() -> Result<()> {
    // Rust needs Apple's command line tools anyway, which have it.
    if cfg!(target_os = "macos") || has_libclang() {
        Ok(())
    } else {
        install(&["libclang-dev"])
    }
}

/// Installs a compiler for RocksDB.
pub(crate) fn install_cxx() -> Result<()> {
    if cxx().is_none() {
        return install(&["clang"]);
    }
    let is_chosen = std::env::var_os("CXX").is_some() || on_path("clang++").is_some();
    // The faster compiler is worth a few seconds, but not a password.
    if !is_chosen && (!is_root() || install(&["clang"]).is_err()) {
        println!("note: with clang installed, RocksDB would build twice as fast");
    }
    Ok(())
}

fn has_libclang() -> bool {
    if std::env::var_os("LIBCLANG_PATH").is_some() {
        return true;
    }

    let system = [
        "/usr/lib",
        "/usr/lib64",
        "/usr/local/lib",
        "/usr/lib/x86_64-linux-gnu",
        "/usr/lib/aarch64-linux-gnu",
    ];
    if system.iter().any(|dir| holds_libclang(Path::new(dir))) {
        return true;
    }

    std::fs::read_dir("/usr/lib").is_ok_and(|entries| {
        entries.flatten().any(|e| {
            e.file_name().to_string_lossy().starts_with("llvm")
                && holds_libclang(&e.path().join("lib"))
        })
    })
}

fn holds_libclang(dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return false;
    };
    entries
        .flatten()
        .any(|entry| is_libclang(&entry.file_name().to_string_lossy()))
}

/// Matches the library with the C interface in any version, but not the C++ one, which bindings can't use.
fn is_libclang(name: &str) -> bool {
    let of_a_version = name.starts_with("libclang-") && !name.starts_with("libclang-cpp");
    name.starts_with("libclang.so") || of_a_version && name.contains(".so")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libclang_is_distinguished_from_similar_files() {
        for name in [
            "libclang.so",
            "libclang.so.1",
            "libclang-14.so.1",
            "libclang-14.so.14.0.6",
        ] {
            assert!(is_libclang(name), "{name}");
        }
        for name in [
            "libclang-cpp.so.14",
            "libclang-cpp14.so",
            "libclang_rt.asan.so",
            "libclang-14.a",
        ] {
            assert!(!is_libclang(name), "{name}");
        }
    }

    #[test]
    fn each_manager_gets_its_own_names() {
        let expected = [
            "sudo apt-get install clang libclang-dev",
            "sudo dnf install clang clang-devel",
            "sudo pacman -S --needed clang",
            "brew install llvm",
        ];
        assert_eq!(
            MANAGERS.map(|manager| manager.command(&["clang", "libclang-dev"])),
            expected
        );
    }
}
