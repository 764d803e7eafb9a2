//! Installs PostgreSQL, and runs it for `cargo xtask serve --postgres`.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::{machine, packages};

/// Not PostgreSQL's default, which another server may have.
const PORT: u16 = 25_432;

/// Only the role without privileges may connect, and only from this machine.
const ACCESS: &str = "host stentor stentor 127.0.0.1/32 trust\n";

/// Returns the directory with PostgreSQL's programs: that of its newest Debian package, or the one on the path.
pub(crate) fn programs() -> Option<PathBuf> {
    let version = |dir: &PathBuf| dir.file_name()?.to_str()?.parse::<u32>().ok();
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .map(|dir| dir.path());
    let packaged = versions
        .filter(|dir| dir.join("bin/postgres").is_file())
        .max_by_key(version);
    let on_path = || {
        machine::on_path("postgres")?
            .parent()
            .map(Path::to_path_buf)
    };
    packaged.map(|dir| dir.join("bin")).or_else(on_path)
}

/// Returns [`programs`], and installs Debian's package if there are none.
pub(crate) fn install() -> Result<PathBuf> {
    if programs().is_none() {
        // Without this setting, the package would create a database and start a server.
        let dir = "/etc/postgresql-common/createcluster.d";
        let setting = format!("{dir}/stentor.conf");
        let before = format!(
            "trap \"rm {setting}\" EXIT; mkdir -p {dir}; echo create_main_cluster=false >{setting}; "
        );
        packages::install_after(&before, &["postgresql"])?;
    }
    programs()
        .context("cannot find PostgreSQL: put the directory of its program `postgres` on the path")
}

/// A local PostgreSQL server with a database for Stentor.
pub(crate) struct Local {
    programs: PathBuf,
    /// Contains the data directory, the log, and Stentor's cache.
    pub(crate) dir: PathBuf,
}

impl Local {
    /// Starts the server, and creates its data the first time. It shuts down when this process ends.
    pub(crate) fn start(programs: PathBuf) -> Result<Local> {
        // PostgreSQL refuses to run as root, and other users can't enter root's home.
        let parent = if machine::is_root() {
            "/var/lib".into()
        } else {
            machine::workspace_root()
        };
        let local = Local {
            programs,
            dir: parent.join("stentor-postgresql"),
        };

        std::fs::create_dir_all(&local.dir)
            .with_context(|| format!("cannot create {}", local.dir.display()))?;
        if !local.dir.join("data").exists() {
            local.create()?;
        }
        local.run()?;
        Ok(local)
    }

    pub(crate) fn url(&self) -> String {
        format!("postgres://stentor@127.0.0.1:{PORT}/stentor")
    }

    /// Creates the data directory, which appears only when it is complete.
    fn create(&self) -> Result<()> {
        if machine::is_root() {
            machine::run(Command::new("chown").arg("postgres:").arg(&self.dir))?;
        }

        let partial = self.dir.join("partial");
        machine::remove_dir(&partial)?;
        machine::capture(self.command("initdb").args([
            "--auth=reject",
            "--encoding=UTF8",
            "--locale=C",
            "partial",
        ]))?;
        std::fs::write(partial.join("pg_hba.conf"), ACCESS)?;

        let mut single = self.command("postgres");
        single.args([
            "--single",
            "-D",
            "partial",
            "--exit_on_error=on",
            "--log_checkpoints=off",
            "postgres",
        ]);
        let mut child = single.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let statements = b"CREATE ROLE stentor LOGIN\nCREATE DATABASE stentor OWNER stentor\n";
        child
            .stdin
            .take()
            .context("no standard input")?
            .write_all(statements)?;
        ensure!(child.wait()?.success(), "cannot create the database");

        Ok(std::fs::rename(partial, self.dir.join("data"))?)
    }

    fn run(&self) -> Result<()> {
        let mut command = self.command("postgres");
        command.args([
            "-D",
            "data",
            "-h",
            "127.0.0.1",
            "-p",
            &PORT.to_string(),
            "-k",
            "",
        ]);
        let log = self.dir.join("log");
        command.stdin(Stdio::null()).stderr(File::create(&log)?);
        let mut child = command.spawn().context("cannot start PostgreSQL")?;

        let pid = child.id().to_string();
        loop {
            let status =
                std::fs::read_to_string(self.dir.join("data/postmaster.pid")).unwrap_or_default();
            if status.lines().next() == Some(pid.as_str()) && status.trim_end().ends_with("ready") {
                return Ok(());
            }
            if child.try_wait()?.is_some() {
                bail!(
                    "PostgreSQL has ended:\n{}",
                    std::fs::read_to_string(log)?.trim_end()
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns a command for one of PostgreSQL's programs, which gets SIGINT when this process ends.
    fn command(&self, program: &str) -> Command {
        if !cfg!(target_os = "linux") {
            // Only Linux has that signal. Elsewhere, Ctrl-C reaches the program directly.
            let mut command = Command::new(self.programs.join(program));
            command.current_dir(&self.dir);
            return command;
        }

        let mut command = Command::new("setpriv");
        // In its own process group, it doesn't get Ctrl-C, and so outlasts the shutdown of Stentor.
        command.process_group(0);
        if machine::is_root() {
            command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]);
        }
        command
            .arg("--pdeathsig=INT")
            .arg(self.programs.join(program))
            .current_dir(&self.dir);
        command
    }
}
