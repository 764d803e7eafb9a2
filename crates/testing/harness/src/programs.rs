//! Finds the programs that tests start. Our own are never optional. Those of third parties are named by environment
//! variables, which `cargo xtask test` sets.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context, Result};

use crate::process::remove_variables;
use crate::skip;

/// Returns the server: `STENTOR_TEST_SERVER`, which may also name an etcd to verify a test. Without it, builds the
/// server, and panics if that fails.
pub fn stentor() -> &'static Path {
    // Select the whole workspace, as plain `cargo build` and `cargo test` do. With only the server's package, some build
    // dependencies would get other features, and cargo would compile RocksDB a second time.
    const SELECTION: &[&str] = &["--workspace", "--bin=stentor"];
    static PATH: LazyLock<PathBuf> =
        LazyLock::new(|| own("STENTOR_TEST_SERVER", SELECTION, "stentor"));
    &PATH
}

/// Returns the command-line tool: `STENTOR_TEST_CTL`. Without it, builds the tool, and panics if that fails.
pub fn stentorctl() -> &'static Path {
    const SELECTION: &[&str] = &["--package=stentor-cli", "--bin=stentorctl"];
    static PATH: LazyLock<PathBuf> =
        LazyLock::new(|| own("STENTOR_TEST_CTL", SELECTION, "stentorctl"));
    &PATH
}

/// Returns the client's example `agent`: `STENTOR_TEST_AGENT`. Without it, builds the example, and panics if that fails.
pub fn agent() -> &'static Path {
    const SELECTION: &[&str] = &[
        "--package=stentor-client",
        "--example=agent",
        "--features=tls-aws-lc",
    ];
    static PATH: LazyLock<PathBuf> =
        LazyLock::new(|| own("STENTOR_TEST_AGENT", SELECTION, "examples/agent"));
    &PATH
}

/// Returns the variables that a test must keep if it clears the server's environment. They lead to other programs, and
/// to an installed RocksDB.
pub fn search_paths() -> impl Iterator<Item = (&'static str, OsString)> {
    let names = ["PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"];
    names
        .into_iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)))
}

fn own(variable: &str, selection: &[&str], program: &str) -> PathBuf {
    path_in(variable).unwrap_or_else(|| {
        build(selection, program).unwrap_or_else(|error| {
            panic!("cannot build {program}: {error:#}; set {variable}, or use `cargo xtask test`")
        })
    })
}

/// Builds a program with the profile and the target directory of the running test. `selection` has the arguments
/// that make cargo build it, and `program` is its path in the profile's directory.
fn build(selection: &[&str], program: &str) -> Result<PathBuf> {
    // Tests are in TARGET/PROFILE/build/PACKAGE/HASH/out.
    let test = std::env::current_exe()?;
    let directory = test
        .ancestors()
        .find(|directory| directory.ends_with("build"))
        .and_then(Path::parent)
        .context("the test is not in a target directory")?;
    let (target, profile) = directory
        .parent()
        .zip(directory.file_name())
        .context("the test has no profile")?;
    let profile = if profile == "debug" {
        "dev".as_ref()
    } else {
        profile
    };

    let mut cargo =
        Command::new(std::env::var_os("CARGO").context("the test was not started by cargo")?);
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.arg("build").args(selection);
    cargo.arg("--target-dir").arg(target);
    cargo.arg("--profile").arg(profile);

    // These variables describe the package of the test. Build scripts that depend on them would run again.
    remove_variables(&mut cargo, &["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"]);

    let status = cargo.status()?;
    anyhow::ensure!(status.success(), "cargo has ended with {status}");
    Ok(directory.join(program))
}

/// Returns the path in an environment variable. A wrong path fails the test that uses it.
fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

/// Returns the third-party program or directory that a variable names, or reports the test as skipped.
pub fn third_party_or_skip(variable: &str) -> Option<PathBuf> {
    let path = path_in(variable);
    if path.is_none() {
        skip(&format!("{variable} is not set"));
    }
    path
}

/// Returns the directory with PostgreSQL's programs, or reports the test as skipped.
pub fn postgresql_or_skip() -> Option<PathBuf> {
    if !cfg!(target_os = "linux") {
        skip("finding the processes of PostgreSQL needs /proc");
        return None;
    }
    third_party_or_skip("STENTOR_TEST_POSTGRESQL")
}

/// The programs of a release of etcd: `STENTOR_TEST_ETCD_35` and `STENTOR_TEST_ETCDCTL_35` for 3.5, for example.
#[derive(Clone, Debug)]
pub struct Release {
    /// Major and minor version, such as 35 for 3.5.
    pub number: u32,
    /// The server.
    pub etcd: PathBuf,
    /// The command-line tool.
    pub etcdctl: PathBuf,
}

impl Release {
    /// The oldest release that is tested.
    pub const OLDEST: u32 = 34;
    /// The newest release that is tested.
    pub const NEWEST: u32 = 37;

    /// Returns the releases on this machine, oldest first. For tests that also test something without any.
    pub fn available() -> Vec<Release> {
        (Release::OLDEST..=Release::NEWEST)
            .filter_map(Release::find)
            .collect()
    }

    fn find(number: u32) -> Option<Release> {
        let etcd = path_in(&format!("STENTOR_TEST_ETCD_{number}"))?;
        let etcdctl = path_in(&format!("STENTOR_TEST_ETCDCTL_{number}"));
        let etcdctl = etcdctl.unwrap_or_else(|| etcd.with_file_name("etcdctl"));
        Some(Release {
            number,
            etcd,
            etcdctl,
        })
    }

    /// Returns the available releases from `oldest` on, or reports the test as skipped if there is none.
    pub fn since_or_skip(oldest: u32) -> Vec<Release> {
        let releases: Vec<_> = Release::available()
            .into_iter()
            .filter(|release| release.number >= oldest)
            .collect();
        if releases.is_empty() {
            skip(&format!(
                "needs etcd {}.{} or newer",
                oldest / 10,
                oldest % 10
            ));
        }
        releases
    }

    /// Returns the available releases, or reports the test as skipped if there is none.
    pub fn all_or_skip() -> Vec<Release> {
        Release::since_or_skip(Release::OLDEST)
    }

    /// Returns the newest available release, or reports the test as skipped if there is none.
    pub fn newest_or_skip() -> Option<Release> {
        Release::all_or_skip().pop()
    }

    /// Returns the tool that restores snapshots: etcdctl before 3.6, then `STENTOR_TEST_ETCDUTL_36` and so on.
    pub fn restorer(&self) -> Option<PathBuf> {
        if self.number < 36 {
            Some(self.etcdctl.clone())
        } else {
            path_in(&format!("STENTOR_TEST_ETCDUTL_{}", self.number))
        }
    }
}

/// Returns Stentor, and then the newest etcd if there is one. For tests that must pass with both.
pub fn stentor_and_etcd() -> impl Iterator<Item = PathBuf> {
    let etcd = Release::available().pop().map(|release| release.etcd);
    let servers = std::iter::once(stentor().to_owned()).chain(etcd);
    // The output of a failed test then shows which server it failed with.
    servers.inspect(|server| println!("testing with {}", server.display()))
}

/// Version reported by a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// True for Stentor, false for etcd.
    pub stentor: bool,
    /// The reported etcd version: major, minor, patch.
    pub number: (u16, u16, u16),
}

impl Version {
    /// Runs a server binary with `--version`.
    ///
    /// # Errors
    /// It can't be run, or its first line is not `etcd Version: MAJOR.MINOR.PATCH`.
    pub fn of(binary: &Path) -> Result<Version> {
        let output = Command::new(binary).arg("--version").output();
        let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let number =
            parse(&text).with_context(|| format!("{} --version says: {text}", binary.display()))?;
        Ok(Version {
            stentor: text.to_lowercase().contains("stentor"),
            number,
        })
    }

    /// Returns whether this is an etcd older than `number`. Stentor counts as the newest version.
    pub fn is_etcd_before(self, number: (u16, u16, u16)) -> bool {
        !self.stentor && self.number < number
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.number;
        let name = if self.stentor {
            "Stentor as etcd"
        } else {
            "etcd"
        };
        write!(f, "{name} {major}.{minor}.{patch}")
    }
}

fn parse(text: &str) -> Option<(u16, u16, u16)> {
    let number = text.lines().next()?.strip_prefix("etcd Version: ")?;
    let mut parts = number.trim().split(['.', '-', '+']).map(str::parse);
    Some((
        parts.next()?.ok()?,
        parts.next()?.ok()?,
        parts.next()?.ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_and_compared() {
        assert_eq!(parse("etcd Version: 3.7.3\nGit SHA: x"), Some((3, 7, 3)));
        assert_eq!(parse("etcd Version: 3.6.0-rc.1\n"), Some((3, 6, 0)));
        assert_eq!(parse("etcdctl version: 3.7.3"), None);
    }
}
