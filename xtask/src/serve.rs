//! Builds and runs the server, with as little waiting as possible before its first response.

use std::ffi::OsString;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::args::Args;
use crate::cargo::{self, Programs};
use crate::native::RocksDb;
use crate::progress::Progress;
use crate::{machine, packages, postgresql};

pub(crate) const USAGE: &str = "[--release] [--postgres] [-- FLAGS]

  --release   Optimise the server and use jemalloc; the build takes much longer
  --postgres  Also run PostgreSQL, and keep the data there instead

The flags are passed to the server, and override the defaults. The data is in stentor-data/,
with an hour of history unless you set --auto-compaction-retention.";

/// The internal command that runs beside the server: see [`greet`].
pub(crate) const GREET: &str = "greet";

const DEFAULT_URL: &str = "http://127.0.0.1:2379";

/// CPU time of a first build. See docs/development/build.md for the measurement.
const FIRST_BUILD: Duration = Duration::from_secs(600);

/// Selects the server without jemalloc and OTLP, and with the features that stentorctl and the quick tests enable in its
/// dependencies. They can then use the crates that were compiled for it. `cargo xtask layers` checks that none is missing.
pub(crate) const SERVER: [&str; 4] = [
    "--package=stentor-server",
    // Isn't built, since it has no library. It enables features in crates that can't be named below.
    "--package=stentor-simulation",
    "--no-default-features",
    "--features=stentor-server/binary,stentor-server/postgres,stentor-client/backup,stentor-client/controller,\
     stentor-client/dangerous,stentor-client/discovery,stentor-client/history,stentor-client/json,\
     stentor-proto/serde,stentor-raft/simulation,stentor-watch/rocksdb,rustix/pty,rustix/termios,tokio/fs,tokio/io-std,\
     tokio/process",
];

/// How the server is compiled.
#[derive(Clone, Copy, PartialEq)]
enum Profile {
    Dev,
    Release,
}

pub(crate) fn run(mut args: Args) -> Result<()> {
    let profile = if args.flag("--release") {
        Profile::Release
    } else {
        Profile::Dev
    };
    // The installation may ask for a password, so it comes before the long wait.
    let postgresql = args
        .flag("--postgres")
        .then(postgresql::install)
        .transpose()?;
    let flags = args.rest();
    let server = build_server(profile)?;

    let mut command = Command::new(&server);
    let data = match postgresql {
        Some(programs) => store_in_postgresql(&mut command, programs, &flags)?,
        None => store_in_clone(&mut command, &flags),
    };
    command.arg("--log-format=console");
    command.args(default_compaction(&flags, std::env::vars_os()));
    command.arg(format!("--listen-client-urls={DEFAULT_URL}"));
    command.arg(format!("--advertise-client-urls={DEFAULT_URL}"));
    command.args(&flags);

    if profile == Profile::Dev {
        println!(
            "note: this build is for trying things, and needs about as much CPU as etcd. \
             For a fast one, use `cargo xtask serve --release`."
        );
    }
    println!("$ {}", machine::show(&command));
    spawn_greeter(&flags, &data)?;

    // The server replaces this process, so that signals and the exit code need no forwarding.
    let error = command.exec();
    Err(error).with_context(|| format!("cannot start {}", machine::show(&command)))
}

/// Starts PostgreSQL, and makes the server keep its journal there. Returns the directory with the data.
fn store_in_postgresql(
    server: &mut Command,
    programs: PathBuf,
    flags: &[OsString],
) -> Result<PathBuf> {
    let database = postgresql::Local::start(programs)?;
    let journal = ["--journal", &database.url()];

    let mut create = Command::new(server.get_program());
    create.args(["journal", "create"]).args(journal);
    if let Some(name) = last_flag(flags, "journal-cluster") {
        create.arg(format!("--journal-cluster={name}"));
    }
    machine::run(&mut create)?;

    // Whoever deletes the database to start afresh deletes its cache too.
    server.arg("--data-dir").arg(database.dir.join("cache"));
    server.args(journal);
    Ok(database.dir)
}

/// Makes the server keep its data in this clone, unless the flags name a directory. Returns the directory.
fn store_in_clone(server: &mut Command, flags: &[OsString]) -> PathBuf {
    let default = machine::workspace_root().join("stentor-data");
    server.arg("--data-dir").arg(&default);
    last_flag(flags, "data-dir").map_or(default, PathBuf::from)
}

/// Starts [`greet`] as a child process.
fn spawn_greeter(flags: &[OsString], data: &Path) -> Result<()> {
    let urls = last_flag(flags, "listen-client-urls").unwrap_or_else(|| DEFAULT_URL.to_owned());
    let url = urls.split(',').next().unwrap_or_default();
    // If another program has the port, the server says so and ends.
    if is_listening(url) == Some(true) {
        return Ok(());
    }

    let mut greeter = Command::new(std::env::current_exe()?);
    greeter.args([GREET, "--url", url]).arg("--data").arg(data);
    greeter.args(["--server", &std::process::id().to_string()]);
    greeter
        .spawn()
        .context("cannot start the build of stentorctl")?;
    Ok(())
}

/// Returns the flag that keeps the store from filling up, unless the user has configured compaction. It would override
/// their variable, or contradict their mode.
fn default_compaction(
    flags: &[OsString],
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Option<&'static str> {
    let has_flag = ["auto-compaction-retention", "auto-compaction-mode"]
        .iter()
        .any(|name| last_flag(flags, name).is_some());
    let has_variable = variables.into_iter().any(|(name, _)| {
        let name = name.to_string_lossy();
        name.starts_with("ETCD_AUTO_COMPACTION_") || name.starts_with("STENTOR_AUTO_COMPACTION_")
    });

    (!has_flag && !has_variable).then_some("--auto-compaction-retention=1h")
}

fn build_server(profile: Profile) -> Result<PathBuf> {
    let is_first_build = !cargo::target_dir()?.join("serve").exists();
    let expected_time = (is_first_build && profile == Profile::Dev).then_some(FIRST_BUILD);
    let mut progress = Progress::new(4, expected_time);

    let rocksdb = progress.step(
        "installing packages and downloading crates",
        RocksDb::prepare,
    )?;
    if profile == Profile::Release {
        // jemalloc is built with make.
        packages::install_programs(&["make"])?;
    }

    // Only the linker needs RocksDB, so it is provided in the background.
    std::thread::scope(|scope| {
        let provided = scope.spawn(|| rocksdb.provide());
        progress.step("compiling the crates", || build(profile, &["--lib"]))?;
        progress.step("waiting for RocksDB", || machine::join(provided))
    })?;

    let programs = progress.step("linking the server", || build(profile, &["--bin=stentor"]))?;
    keep(&programs, "stentor")
}

/// Copies a program to target/serve, since another build would replace it.
fn keep(programs: &Programs, name: &str) -> Result<PathBuf> {
    let dir = cargo::target_dir()?.join("serve");
    let path = dir.join(name);
    // A running program can be replaced, but not overwritten.
    let temporary = path.with_extension("tmp");
    std::fs::create_dir_all(&dir)?;

    // The names of unoptimised generic functions are half of the file.
    machine::run(
        Command::new("strip")
            .arg("-o")
            .arg(&temporary)
            .arg(programs.get(name)?),
    )?;
    std::fs::rename(temporary, &path)?;
    Ok(path)
}

fn build(profile: Profile, selection: &[&str]) -> Result<Programs> {
    let mut command = cargo::cargo();
    command.args(["build", "--locked"]).args(selection);
    match profile {
        Profile::Dev => command.args(SERVER).args(cargo::NOT_INCREMENTAL),
        Profile::Release => command.args(["--release", "--package=stentor-server"]),
    };
    cargo::programs_of(&mut command)
}

/// Waits until the server listens, builds stentorctl, and says what to try.
pub(crate) fn greet(mut args: Args) -> Result<()> {
    let url: String = args.value("--url")?.context("no --url")?;
    let data: PathBuf = args.value("--data")?.context("no --data")?;
    let server: u32 = args.value("--server")?.context("no --server")?;

    while is_listening(&url) == Some(false) {
        // The server is the parent of this process, as long as it runs.
        if parent_id() != server {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    println!(
        "\nStentor serves on {url} until Ctrl-C, and keeps its data in {}.",
        data.display()
    );
    println!("The console is at {url}/ui\n");

    let dir = cargo::target_dir()?.join("serve");
    if !dir.join("stentorctl").exists() {
        println!("==> compiling stentorctl; etcdctl and the console work already");
    }
    let programs = build(
        Profile::Dev,
        &["--package=stentor-cli", "--bin=stentorctl", "--quiet"],
    )?;
    keep(&programs, "stentorctl")?;

    let endpoints = if url == DEFAULT_URL {
        String::new()
    } else {
        format!(" --endpoints={url}")
    };
    println!("Try this in another terminal:\n");
    println!("    export PATH=\"{}:$PATH\"", dir.display());
    println!("    stentorctl{endpoints} put hello world");
    println!("    stentorctl{endpoints} watch hello --rev=1\n");
    Ok(())
}

/// Returns whether a program accepts connections at a URL, or `None` if the URL has no TCP address.
fn is_listening(url: &str) -> Option<bool> {
    let (_scheme, address) = url.split_once("://")?;
    let mut addresses = address.trim_end_matches('/').to_socket_addrs().ok()?;
    Some(
        addresses
            .any(|address| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()),
    )
}

/// Returns the value that the server takes for a flag: the last one.
fn last_flag(flags: &[OsString], name: &str) -> Option<String> {
    let mut found = None;
    let mut flags = flags.iter().map(|flag| flag.to_string_lossy());
    while let Some(flag) = flags.next() {
        match flag.trim_start_matches('-').strip_prefix(name) {
            Some("") => found = flags.next().map(String::from),
            Some(rest) if rest.starts_with('=') => found = Some(rest[1..].to_owned()),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_compacts_unless_the_user_has_configured_that() {
        for (flag, variable, compacts) in [
            ("--name=a", "ETCD_NAME", true),
            ("--auto-compaction-retention=0", "ETCD_NAME", false),
            ("--auto-compaction-mode=revision", "ETCD_NAME", false),
            ("--name=a", "ETCD_AUTO_COMPACTION_RETENTION", false),
            ("--name=a", "STENTOR_AUTO_COMPACTION_RETENTION", false),
        ] {
            let added = default_compaction(&[flag.into()], [(variable.into(), "0".into())]);
            assert_eq!(added.is_some(), compacts, "{flag} {variable}");
        }
    }

    #[test]
    fn the_last_value_of_a_flag_wins() {
        let data_dir = |words: &[&str]| {
            last_flag(
                &words.iter().map(OsString::from).collect::<Vec<_>>(),
                "data-dir",
            )
        };
        assert_eq!(data_dir(&["--name=a", "--data-directory=/a"]), None);
        assert_eq!(
            data_dir(&["--data-dir=/a", "-data-dir", "/b"]).unwrap(),
            "/b"
        );
        assert_eq!(
            data_dir(&["--data-dir", "/a", "--data-dir=/c"]).unwrap(),
            "/c"
        );
    }
}
