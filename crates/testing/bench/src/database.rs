//! PostgreSQL, and the servers that use it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use stentor_harness::process::delay::{SlowDisks, SlowLink};
use stentor_harness::process::{Postgres, Server, create_journal};

use crate::account;
use crate::target::QUOTA;

/// By default, kine keeps only 20 idle connections, so 100 clients make it open new ones all the time. It also keeps
/// them for two minutes, which would count against idle clusters.
const KINE_FLAGS: [&str; 2] = [
    "--datastore-max-idle-connections=100",
    "--datastore-connection-max-idle-time=5s",
];

/// The kind of server that uses a database.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Frontend {
    Stentor,
    Kine,
}

/// A new database for Stentor or kine.
pub(crate) struct BenchDatabase {
    postgres: Postgres,
    pid: u32,
    /// The URL at which the servers reach it.
    url: String,
    binary: PathBuf,
    frontend: Frontend,
}

impl BenchDatabase {
    pub(crate) fn start(binary: &Path, frontend: Frontend) -> Result<BenchDatabase> {
        let mut postgres = Postgres::start(&programs()?, &["max_connections = 400"])?;
        let pid = postgres.primary().pid().context("PostgreSQL has ended")?;
        Ok(BenchDatabase {
            url: postgres.url(),
            postgres,
            pid,
            binary: binary.to_owned(),
            frontend,
        })
    }

    /// Restarts the database on a slow disk. Servers will reach it through the link.
    pub(crate) fn behind(mut self, link: &SlowLink, disks: &SlowDisks) -> Result<BenchDatabase> {
        let primary = self.postgres.primary();
        primary.stop();
        // Connections come from the address of the link, within a private network namespace.
        primary.write_file("pg_hba.conf", "host all all all trust")?;
        primary.wrapper = disks.wrapper();
        primary.restart()?;

        self.pid = primary.pid().context("PostgreSQL has ended")?;
        self.url = link.reroute(&self.url);
        Ok(self)
    }

    /// Starts a member of the cluster with this number.
    pub(crate) fn start_server(&self, cluster: usize) -> Result<Server> {
        let url = format!("{}?sslmode=disable", self.url);
        if self.frontend == Frontend::Kine {
            // The name of kine's table is fixed.
            self.postgres.sql(&format!(
                "CREATE SCHEMA IF NOT EXISTS c{cluster} AUTHORIZATION stentor"
            ))?;
            return Server::start_kine(
                &self.binary,
                &format!("{url}&search_path=c{cluster}"),
                &KINE_FLAGS,
            );
        }

        create_journal(&self.binary, &url, &format!("c{cluster}"))?;
        let flags = [QUOTA, &format!("--journal-cluster=c{cluster}")];
        Server::start_with(&self.binary, &flags, |server| server.use_journal(&url))
    }

    /// Returns the CPU time that PostgreSQL has used so far.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        account::family_cpu(self.pid)
    }

    /// Returns the resident memory of PostgreSQL's processes in bytes, without the shared buffers.
    pub(crate) fn resident(&self) -> Result<f64> {
        // A process may have ended meanwhile.
        Ok(account::family(self.pid)?
            .into_iter()
            .filter_map(|pid| account::resident(pid).ok())
            .sum::<u64>() as f64)
    }

    /// Counts the connections of all servers.
    pub(crate) fn connections(&self) -> Result<f64> {
        Ok(self
            .postgres
            .sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'stentor'")?
            .parse()?)
    }
}

fn programs() -> Result<PathBuf> {
    let directory = std::env::var_os("STENTOR_TEST_POSTGRESQL");
    Ok(directory
        .context("set STENTOR_TEST_POSTGRESQL to the directory of PostgreSQL's programs")?
        .into())
}

/// Returns the versions of kine and PostgreSQL.
pub(crate) fn describe(kine: &Path) -> Result<String> {
    Ok(format!(
        "kine {}, both on PostgreSQL {}",
        version(kine)?,
        version(&programs()?.join("postgres"))?
    ))
}

/// Asks kine or PostgreSQL for its version.
fn version(program: &Path) -> Result<String> {
    let output = Command::new(program)
        .arg("--version")
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);

    // Both print two words before the number.
    let number = text.split_whitespace().nth(2).context("no version")?;
    Ok(number.trim_start_matches('v').to_owned())
}
