//! Runs PostgreSQL: a primary, and optionally a synchronous standby.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use super::{TIMEOUT, free_port};

/// The user and group `nobody`, as which PostgreSQL runs if the test runs as root.
const NOBODY: u32 = 65_534;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const LOG_LINES_IN_ERRORS: usize = 30;

/// Differences from PostgreSQL's defaults. `mmap` leaves nothing in /dev/shm after a kill.
const SETTINGS: [&str; 4] = [
    "listen_addresses = '127.0.0.1'",
    "unix_socket_directories = ''",
    "dynamic_shared_memory_type = mmap",
    "wal_keep_size = 1GB",
];

/// PostgreSQL on free ports of 127.0.0.1, with a database `stentor`. Its owner `stentor` has no other privileges, and
/// needs no password.
///
/// All methods block. Every wait ends after [`TIMEOUT`] at the latest, with an error that contains the end of the log.
pub struct Postgres {
    /// The primary, and then the standby or the former primary.
    servers: Vec<PostgresServer>,
}

impl Postgres {
    /// Starts a primary. `programs` comes from [`crate::programs::postgresql_or_skip`], and `settings` are lines of
    /// postgresql.conf.
    pub fn start(programs: &Path, settings: &[&str]) -> Result<Postgres> {
        let mut primary = PostgresServer::new(programs)?;
        let mut initdb = primary.command("initdb");
        initdb.args([
            "--username=postgres",
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
        ]);
        run(initdb.arg(primary.data_dir()))?;

        let file = primary.data_dir().join("postgresql.conf");
        std::fs::write(file, [&SETTINGS[..], settings].concat().join("\n"))?;
        primary.restart()?;

        run(primary.psql("postgres").args([
            "--command=CREATE ROLE stentor LOGIN",
            "--command=CREATE DATABASE stentor OWNER stentor",
        ]))?;
        Ok(Postgres {
            servers: vec![primary],
        })
    }

    /// Starts a primary with a synchronous standby.
    pub fn start_with_standby(programs: &Path, settings: &[&str]) -> Result<Postgres> {
        let mut postgres = Postgres::start(programs, settings)?;
        postgres.servers.push(PostgresServer::new(programs)?);
        postgres.rebuild_standby()?;
        Ok(postgres)
    }

    /// Returns the URL of the database, with the addresses of all servers. They stay valid after a failover.
    pub fn url(&self) -> String {
        Postgres::url_of(&self.addresses())
    }

    /// Returns the URL of the database at other addresses, such as those of proxies.
    pub fn url_of(addresses: &[String]) -> String {
        format!("postgres://stentor@{}/stentor", addresses.join(","))
    }

    /// Returns the addresses of all servers, the primary first.
    pub fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(PostgresServer::address).collect()
    }

    /// Returns the primary.
    pub fn primary(&mut self) -> &mut PostgresServer {
        &mut self.servers[0]
    }

    /// Returns the standby, or after [`Postgres::promote`] the former primary.
    ///
    /// # Panics
    /// There is only one server.
    pub fn standby(&mut self) -> &mut PostgresServer {
        &mut self.servers[1]
    }

    /// Runs SQL on the primary: see [`PostgresServer::sql`].
    pub fn sql(&self, statement: &str) -> Result<String> {
        self.servers[0].sql(statement)
    }

    /// Sets whether commits on the primary wait for a standby.
    pub fn set_synchronous(&mut self, is_synchronous: bool) -> Result<()> {
        self.primary().set(
            "synchronous_standby_names",
            if is_synchronous { "*" } else { "" },
        )
    }

    /// Disconnects the standby from the primary. Synchronous commits wait until [`Postgres::resume_replication`].
    pub fn cut_replication(&mut self) -> Result<()> {
        self.standby().set("primary_conninfo", "")?;
        self.standby()
            .wait_until("SELECT count(*) = 0 FROM pg_stat_wal_receiver")
    }

    /// Connects the standby to the primary, and waits until it has caught up.
    pub fn resume_replication(&mut self) -> Result<()> {
        let primary = format!("host=127.0.0.1 port={} user=postgres", self.primary().port);
        self.standby().set("primary_conninfo", &primary)?;
        self.primary()
            .wait_until("SELECT count(*) > 0 FROM pg_stat_replication WHERE state = 'streaming'")
    }

    /// Makes the standby the primary, and leaves the former primary as it is: if that runs, it still serves reads.
    ///
    /// Commits on the new primary wait until [`Postgres::rebuild_standby`] or `set_synchronous(false)`.
    pub fn promote(&mut self) -> Result<()> {
        self.standby().sql("SELECT pg_promote(wait => false)")?;
        self.standby()
            .wait_until("SELECT NOT pg_is_in_recovery()")?;
        self.servers.swap(0, 1);
        Ok(())
    }

    /// Replaces the second server by a new synchronous standby of the primary, at the same address.
    pub fn rebuild_standby(&mut self) -> Result<()> {
        // The copy gets this setting too, so that it never commits alone after its promotion.
        self.set_synchronous(true)?;
        let port = self.primary().port;

        let standby = self.standby();
        standby.end(Signal::QUIT);
        if standby.data_dir().exists() {
            std::fs::remove_dir_all(standby.data_dir())?;
        }

        let mut copy = standby.command("pg_basebackup");
        copy.args([
            "--host=127.0.0.1",
            "--username=postgres",
            "--checkpoint=fast",
            "--no-sync",
            "--no-manifest",
        ]);
        copy.args(["--write-recovery-conf", &format!("--port={port}")]);
        run(copy.arg("--pgdata").arg(standby.data_dir()))?;

        standby.restart()?;
        self.primary()
            .wait_until("SELECT count(*) > 0 FROM pg_stat_replication WHERE sync_state = 'sync'")
    }
}

/// One server of [`Postgres`]. Dropping it ends its processes and deletes its files.
pub struct PostgresServer {
    /// A command that executes the server's command line in later starts. Its program needs an absolute path.
    pub wrapper: Vec<String>,
    programs: PathBuf,
    port: u16,
    directory: TempDir,
    child: Option<Child>,
}

impl PostgresServer {
    fn new(programs: &Path) -> Result<PostgresServer> {
        let directory = tempfile::tempdir().context("cannot create a directory")?;
        give_away(directory.path())?;
        Ok(PostgresServer {
            wrapper: Vec::new(),
            programs: programs.to_owned(),
            port: free_port(),
            directory,
            child: None,
        })
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Writes a file in the data directory, such as `pg_hba.conf` or `server.key`, that only the server can read.
    pub fn write_file(&self, name: &str, content: &str) -> Result<()> {
        let path = self.data_dir().join(name);
        std::fs::write(&path, content)?;
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        give_away(&path)
    }

    /// Returns the log of all starts.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log_file()).unwrap_or_default()).into_owned()
    }

    fn log_file(&self) -> PathBuf {
        self.directory.path().join("output.log")
    }

    /// Returns the id of the main process, if the server was started and not ended.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Kills the server if it is running, starts it, and waits until it accepts connections.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let child = self.spawn()?;
        let pid = self.child.insert(child).id();

        self.wait("isn't ready", |server| server.is_ready(pid))
    }

    fn spawn(&self) -> Result<Child> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file())?;

        let mut command = match self.wrapper.split_first() {
            None => self.command("postgres"),
            Some((program, arguments)) => {
                let mut command = self.command(program);
                command.args(arguments).arg(self.programs.join("postgres"));
                command
            }
        };
        command
            .arg("-D")
            .arg(self.data_dir())
            .args(["-p", &self.port.to_string()]);

        command.stdout(log.try_clone()?).stderr(log);
        command.spawn().context("cannot start PostgreSQL")
    }

    /// Returns whether the process with this id accepts connections. It is an error if it has ended.
    fn is_ready(&mut self, pid: u32) -> Result<bool> {
        if let Some(child) = &mut self.child
            && let Ok(Some(status)) = child.try_wait()
        {
            self.child = None;
            bail!(self.failure(&format!("has ended with {status}")));
        }

        // A killed server leaves its file behind, so the id in the first line must match.
        let pid_file = self.data_dir().join("postmaster.pid");
        let status = std::fs::read_to_string(pid_file).unwrap_or_default();
        let is_current = status.lines().next() == Some(pid.to_string().as_str());
        Ok(is_current && status.trim_end().ends_with("ready"))
    }

    /// Shuts the server down cleanly, and closes its connections. Does nothing if it isn't running.
    pub fn stop(&mut self) {
        self.end(Signal::INT);
    }

    /// Sends SIGKILL to all of its processes, and waits for their end. Does nothing if it isn't running.
    pub fn kill(&mut self) {
        let processes = self.signal_all(Signal::KILL);
        if let Some(mut child) = self.child.take() {
            // This fails only if the process has already ended.
            let _ = child.wait();
        }
        // The next start fails while one of them has the shared memory.
        while processes
            .iter()
            .any(|pid| state_and_parent(*pid).is_some_and(|(state, _)| state != "Z"))
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops all of its processes until [`PostgresServer::resume`]. Connections stay open, and get no responses.
    pub fn pause(&self) {
        self.signal_all(Signal::STOP);
    }

    /// Continues after [`PostgresServer::pause`].
    pub fn resume(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Runs SQL as the superuser in the database `stentor`. Returns a line for each row, with `|` between columns.
    pub fn sql(&self, statement: &str) -> Result<String> {
        run(self.psql("stentor").arg("--command").arg(statement))
    }

    /// Runs `pg_dump` or `pg_restore` as the superuser in the database `stentor`. Files go next to the data.
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        run(self
            .command(program)
            .arg(format!(
                "--dbname=postgres://postgres@{}/stentor",
                self.address()
            ))
            .args(args))
    }

    /// Repeats a query until it returns true.
    pub fn wait_until(&mut self, query: &str) -> Result<()> {
        self.wait(&format!("doesn't return true for {query:?}"), |server| {
            Ok(server.sql(query)? == "t")
        })
    }

    /// Changes a setting permanently, and waits until new connections have it. `value` must be written as `SHOW` does.
    pub fn set(&mut self, name: &str, value: &str) -> Result<()> {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        self.sql("SELECT pg_reload_conf()")?;
        self.wait_until(&format!("SELECT current_setting('{name}') = '{value}'"))
    }

    /// Returns a command for one of PostgreSQL's programs, which inherits no settings from this process.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .env_clear()
            .current_dir(self.directory.path())
            .stdin(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn psql(&self, database: &str) -> Command {
        let mut psql = self.command("psql");
        psql.args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--quiet",
            "--set=ON_ERROR_STOP=1",
        ]);
        psql.arg(format!(
            "postgres://postgres@{}/{database}?connect_timeout={}",
            self.address(),
            TIMEOUT.as_secs()
        ));

        // A test may change data while there is no standby.
        psql.env(
            "PGOPTIONS",
            format!(
                "-c synchronous_commit=local -c statement_timeout={}s",
                TIMEOUT.as_secs()
            ),
        );
        psql
    }

    /// Sends a signal to the main process, and waits for its end.
    fn end(&mut self, signal: Signal) {
        self.resume();
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has already ended.
            let _ = kill_process(Pid::from_child(&child), signal);
            let _ = child.wait();
        }
    }

    /// Sends a signal to all processes, and returns them. They have no common process group.
    fn signal_all(&self, signal: Signal) -> Vec<Pid> {
        let Some(main) = self.child.as_ref().map(Pid::from_child) else {
            return Vec::new();
        };

        // A stopped main process starts no further child. Signals fail only for processes that have ended.
        let _ = kill_process(main, Signal::STOP);
        while state_and_parent(main).is_some_and(|(state, _)| !matches!(&*state, "T" | "Z")) {
            std::thread::sleep(Duration::from_millis(1));
        }

        let mut processes = children_of(main);
        processes.push(main);
        for pid in &processes {
            let _ = kill_process(*pid, signal);
        }
        processes
    }

    fn wait(
        &mut self,
        failure: &str,
        mut is_done: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !is_done(self)? {
            ensure!(
                Instant::now() < deadline,
                self.failure(&format!("{failure} within {TIMEOUT:?}"))
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn failure(&self, what: &str) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_LINES_IN_ERRORS)..].join("\n");
        format!(
            "PostgreSQL at {} {what}; the end of its log:\n{tail}",
            self.address()
        )
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        // Unlike SIGKILL, this frees the shared memory.
        self.end(Signal::QUIT);
    }
}

/// Makes a file belong to the user as which PostgreSQL runs.
fn give_away(path: &Path) -> Result<()> {
    if geteuid().is_root() {
        std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
}

fn children_of(main: Pid) -> Vec<Pid> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };

    entries
        .flatten()
        .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
        .filter(|&pid| state_and_parent(pid).is_some_and(|(_, parent)| parent == main))
        .collect()
}

fn state_and_parent(pid: Pid) -> Option<(String, Pid)> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some((
        fields.next()?.to_owned(),
        Pid::from_raw(fields.next()?.parse().ok()?)?,
    ))
}

/// Runs a command and returns its output.
fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} has failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}
