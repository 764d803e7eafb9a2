//! Runs servers and tools as processes, which are killed when they are dropped.
#![allow(clippy::expect_used, reason = "a panic fails the test")]

mod cluster;
pub mod disk;
mod postgres;
mod server;
mod tool;

use std::hash::{BuildHasher as _, RandomState};
use std::net::TcpStream;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

pub use cluster::Processes;
pub use postgres::{Postgres, PostgresServer};
pub use rustix::process::Signal;
pub use server::{KINE_READY, Peer, READY, Server, create_journal};
pub use tool::{Run, Running, ctl_command, to_text};

/// Maximum time for any step of a process on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Prefix of a command line. The kernel kills the program when the thread that started it ends, even by SIGKILL.
pub const ENDS_WITH_PARENT: [&str; 2] = ["setpriv", "--pdeathsig=KILL"];

/// Below the ephemeral ports (32768 and above), so that no outgoing connection takes a port between its selection and
/// its use, or during a restart.
const PORTS: Range<u16> = 12_000..32_000;

/// Returns an unused port of 127.0.0.1, which is not returned again soon.
///
/// # Panics
/// All ports are in use.
pub fn free_port() -> u16 {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(RandomState::new().hash_one(()) as u16));
    let mut ports = PORTS.map(|_| PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start));
    // Test by connecting. A listener could be inherited by a process that is being started, and stay open for a moment.
    let free = ports.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err());
    free.unwrap_or_else(|| panic!("no free port in {PORTS:?}"))
}

/// Returns `http://127.0.0.1:PORT` with an unused port.
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}
