//! Slow links and disks. Both work below the system calls, so they treat programs in any language alike.
//!
//! A [`SlowLink`] is a tun device that holds each packet, so TCP's windows and slow start apply. Unlike netem, it is part of
//! nearly every kernel. [`SlowDisks`] hold each sync with seccomp. Unlike strace, they can tell a write with `O_DSYNC` from
//! one into the page cache. Neither limits the bandwidth, and no packet or sync waits for another.
//!
//! Both need calls that safe Rust lacks, and the bindings of seccomp would make every build of the workspace depend
//! on libseccomp. They are therefore in `delay.c`, which is compiled when it is needed.

use std::fs::{self, Permissions};
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;
use tempfile::TempDir;

use super::TIMEOUT;

/// Environment variable that tells this program that it has a network namespace of its own.
const ISOLATED: &str = "STENTOR_TEST_ISOLATED";

/// Returns whether this process was started by [`isolated`], and may therefore open links.
pub fn is_isolated() -> bool {
    std::env::var_os(ISOLATED).is_some()
}

/// Returns a command that runs this program in a new network namespace, which ends with it.
pub fn isolated() -> Result<Command> {
    run(unshare().args(["ip", "tuntap", "add", "mode", "tun"])).context(
        "this machine can't delay packets: that needs `unshare`, `ip`, /dev/net/tun, and root or user namespaces",
    )?;

    let mut command = unshare();
    command.args(["sh", "-c", r#"ip link set lo up && exec "$0" "$@""#]);
    command.arg(std::env::current_exe()?).env(ISOLATED, "1");
    Ok(command)
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.arg("--net");
    if !geteuid().is_root() {
        command.args(["--map-current-user", "--keep-caps"]);
    }
    command
}

fn run(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} has failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// The compiled `delay.c`, in a temporary directory.
pub struct DelayProgram(TempDir);

impl DelayProgram {
    /// Compiles the program with `cc`.
    pub fn compile() -> Result<DelayProgram> {
        let program = DelayProgram(tempfile::tempdir()?);
        // PostgreSQL may run as another user.
        fs::set_permissions(program.0.path(), Permissions::from_mode(0o755))?;

        let source = program.path().with_extension("c");
        fs::write(&source, include_str!("delay.c"))?;
        run(Command::new("cc").arg(source).arg("-o").arg(program.path()))
            .context("delays need a C compiler, and the headers of Linux 5.19 or later")?;
        Ok(program)
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("delay")
    }
}

/// A second address for all ports of 127.0.0.1, which is a round trip away. It ends with the thread that opened it.
pub struct SlowLink {
    address: Ipv4Addr,
    process: Child,
}

impl SlowLink {
    /// Opens a link, and checks its delay. This process must be [`isolated`].
    pub fn open(program: &DelayProgram, round_trip: Duration) -> Result<SlowLink> {
        // Linux remembers the speed of the path to an address, so each link gets a new one.
        static NEXT: AtomicU8 = AtomicU8::new(1);

        ensure!(is_isolated(), "links need their own network namespace");
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let device = format!("far{number}");
        // RFC 2544 reserves these addresses for benchmarks.
        let address = Ipv4Addr::new(198, 18, number, 1);

        let process = Command::new(program.path())
            .args(["packets", &device])
            .arg((round_trip / 2).as_micros().to_string())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the program that delays packets")?;
        let mut link = SlowLink { address, process };
        let mut output = link.process.stdout.take().context("no output")?;
        output
            .read_exact(&mut [0])
            .context("this machine can't delay packets")?;

        let setting = format!("/proc/sys/net/ipv4/conf/{device}/route_localnet");
        fs::write(&setting, "1").with_context(|| format!("cannot write {setting}"))?;
        // The default queue would drop packets of a burst.
        for line in [
            format!("link set {device} txqueuelen 10000 up"),
            format!("route add {address} dev {device} src 127.0.0.1"),
        ] {
            run(Command::new("ip").args(line.split(' ')))?;
        }

        let measured = link.measure_round_trip()?;
        ensure!(
            measured >= round_trip,
            "packets aren't delayed: a round trip took {measured:?} instead of {round_trip:?}"
        );
        Ok(link)
    }

    /// Returns the time of the fastest of a few handshakes.
    pub fn measure_round_trip(&self) -> Result<Duration> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = self.address(listener.local_addr()?.port());

        let mut fastest = Duration::MAX;
        for _ in 0..3 {
            let start = Instant::now();
            TcpStream::connect_timeout(&address, TIMEOUT).context("the link is broken")?;
            fastest = fastest.min(start.elapsed());
        }
        Ok(fastest)
    }

    /// Returns the address at which a port of 127.0.0.1 is reached through this link.
    pub fn address(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    /// Makes the URLs in a text lead through this link.
    pub fn reroute(&self, urls: &str) -> String {
        urls.replace("127.0.0.1", &self.address.to_string())
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        // Both fail only if the process has already ended. The device and its route end with it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A delay for `fsync`, `fdatasync`, and `pwrite` with `O_DSYNC`. It is zero at first, so that servers start quickly.
pub struct SlowDisks(DelayProgram);

impl SlowDisks {
    /// Creates the disks, and checks that this machine can delay syncs.
    pub fn new(program: DelayProgram) -> Result<SlowDisks> {
        let disks = SlowDisks(program);
        let wrapper = disks.wrapper();
        run(Command::new(&wrapper[0]).args(&wrapper[1..]).arg("true"))
            .context("this machine can't delay syncs")?;
        Ok(disks)
    }

    /// Returns the prefix for the command lines whose syncs are to be delayed.
    pub fn wrapper(&self) -> Vec<String> {
        vec![
            self.0.path().display().to_string(),
            "syncs".to_owned(),
            self.setting().display().to_string(),
        ]
    }

    /// Adds this time to each sync from now on.
    pub fn set_delay(&self, delay: Duration) -> Result<()> {
        // Renaming keeps a sync from finding an empty file.
        let new = self.setting().with_extension("new");
        fs::write(&new, delay.as_micros().to_string())?;
        Ok(fs::rename(new, self.setting())?)
    }

    fn setting(&self) -> PathBuf {
        self.0.path().with_extension("micros")
    }
}
