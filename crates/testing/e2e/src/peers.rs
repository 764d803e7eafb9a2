//! Finds the binaries for the tests through environment variables. Tests without their binary are skipped with a
//! message.

use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

/// The server under test: Stentor, or an etcd to verify the tests.
pub const SERVER: &str = "STENTOR_TEST_SERVER";
/// Stentor's command-line tool.
pub const CTL: &str = "STENTOR_TEST_CTL";
/// etcd 3.4.
pub const ETCD_34: &str = "STENTOR_TEST_ETCD_34";
/// etcd 3.5.
pub const ETCD_35: &str = "STENTOR_TEST_ETCD_35";
/// etcd 3.6.
pub const ETCD_36: &str = "STENTOR_TEST_ETCD_36";
/// etcd 3.7.
pub const ETCD_37: &str = "STENTOR_TEST_ETCD_37";
/// etcd servers, oldest first.
pub const ETCDS: [&str; 4] = [ETCD_34, ETCD_35, ETCD_36, ETCD_37];
/// etcdctl versions in the same order.
pub const ETCDCTLS: [&str; 4] =
    ["STENTOR_TEST_ETCDCTL_34", "STENTOR_TEST_ETCDCTL_35", "STENTOR_TEST_ETCDCTL_36", "STENTOR_TEST_ETCDCTL_37"];

/// The snapshot commands of etcdutl 3.6. In older versions, etcdctl has them.
pub const ETCDUTL_36: &str = "STENTOR_TEST_ETCDUTL_36";
/// The snapshot commands of etcdutl 3.7.
pub const ETCDUTL_37: &str = "STENTOR_TEST_ETCDUTL_37";

/// A program with etcd's Go client 3.5.0: see `xtask/peers/3.5/client`.
pub const GO_CLIENT_35: &str = "STENTOR_TEST_GO_CLIENT_35";
/// A directory with the Python package grpcio.
pub const GRPCIO: &str = "STENTOR_TEST_GRPCIO";

/// A directory with the Python package patroni.
pub const PATRONI: &str = "STENTOR_TEST_PATRONI";
/// The directory with PostgreSQL's programs.
pub const POSTGRESQL: &str = "STENTOR_TEST_POSTGRESQL";

/// Returns the path in an environment variable, which names a program or a directory.
pub fn binary(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable).filter(|value| !value.is_empty())?);
    if path.exists() {
        return Some(path);
    }
    skipped(&format!("{variable} names {}, which does not exist", path.display()));
    None
}

/// Reports a skipped test on standard error, bypassing the test harness.
pub fn skipped(what: &str) {
    // Errors of a closed standard error can't be reported.
    let _ = writeln!(std::io::stderr(), "SKIPPED: {what}");
}

/// Returns the binary named by `variable`, or reports that `test` is skipped.
pub fn required(variable: &str, test: &str) -> Option<PathBuf> {
    let found = binary(variable);
    if found.is_none() {
        skipped(&format!("{test}: {variable} is not set"));
    }
    found
}

/// Returns the number in an environment variable, or a default.
pub fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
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
        let number = parse(&text).with_context(|| format!("{} --version says: {text}", binary.display()))?;
        Ok(Version { stentor: text.to_lowercase().contains("stentor"), number })
    }

    /// Returns whether this is an etcd older than `number`. Stentor counts as the newest version.
    pub fn is_etcd_before(self, number: (u16, u16, u16)) -> bool {
        !self.stentor && self.number < number
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.number;
        let name = if self.stentor { "Stentor as etcd" } else { "etcd" };
        write!(f, "{name} {major}.{minor}.{patch}")
    }
}

fn parse(text: &str) -> Option<(u16, u16, u16)> {
    let number = text.lines().next()?.strip_prefix("etcd Version: ")?;
    let mut parts = number.trim().split(['.', '-', '+']).map(str::parse);
    Some((parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?))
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
