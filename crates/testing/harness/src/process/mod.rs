//! Runs servers and tools as processes, which are killed when they are dropped.
#![allow(clippy::expect_used, reason = "a panic fails the test")]

mod cluster;
pub mod delay;
pub mod disk;
mod postgres;
mod rollback;
mod server;
mod tool;

use std::hash::{BuildHasher as _, RandomState};
use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use parking_lot::Mutex;

pub use cluster::Processes;
pub use postgres::{Postgres, PostgresServer};
pub use rollback::Rollback;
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

/// Number of ports that a process reserves at a time.
const BLOCK_PORTS: usize = 20;

/// Returns an unused port of 127.0.0.1. No test gets it again while this process runs, not even one in another process,
/// so it stays free while its server is down.
///
/// # Panics
/// All ports are in use.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock();
    loop {
        // Test by connecting. A listener could be inherited by a process that is being started, and stay open for a moment.
        if let Some(free) = reserved.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err())
        {
            return free;
        }
        *reserved = reserve_ports();
    }
}

/// Reserves a block of ports until this process ends. The lock is a UDP socket on the first one, which no server needs.
fn reserve_ports() -> Range<u16> {
    let blocks = PORTS.step_by(BLOCK_PORTS);
    // A random start avoids the ports of a test that has just ended, whose servers may still be stopping.
    let skipped = RandomState::new().hash_one(()) as usize % blocks.len();
    let mut candidates = blocks.clone().skip(skipped).chain(blocks);
    let locked =
        candidates.find_map(|first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?)));
    let (first, lock) = locked.unwrap_or_else(|| panic!("no free port in {PORTS:?}"));
    std::mem::forget(lock);
    first..first + BLOCK_PORTS as u16
}

/// Returns `http://127.0.0.1:PORT` with an unused port.
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// Returns a command that runs a program through a wrapper, or directly if that is empty.
fn wrapped_command(wrapper: &[String], program: &Path) -> Command {
    let Some((wrapper, arguments)) = wrapper.split_first() else {
        return Command::new(program);
    };

    let mut command = Command::new(wrapper);
    command.args(arguments).arg(program);
    command
}

/// Keeps a command from inheriting the environment variables with these prefixes.
pub(crate) fn remove_variables(command: &mut Command, prefixes: &[&str]) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if prefixes.iter().any(|prefix| text.starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_processes_cannot_reserve_a_port_that_was_returned() {
        let ports: std::collections::BTreeSet<_> =
            (0..3 * BLOCK_PORTS).map(|_| free_port()).collect();
        assert_eq!(ports.len(), 3 * BLOCK_PORTS);
        for port in ports {
            let first = port - (port - PORTS.start) % BLOCK_PORTS as u16;
            assert!(UdpSocket::bind(("127.0.0.1", first)).is_err(), "{port}");
        }
    }
}
