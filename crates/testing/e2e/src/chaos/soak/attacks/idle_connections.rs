//! Opens more TCP connections than a member has file descriptors, and sends nothing.

use std::future::pending;
use std::time::Duration;

use anyhow::Result;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::super::OPEN_FILES;
use super::{Done, Target, Targets};

/// Number of connections per member.
const CONNECTIONS: u64 = OPEN_FILES + 100;
/// Timeout for opening a connection. The kernel accepts it immediately unless its queue is full.
const CONNECT: Duration = Duration::from_millis(500);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        let address = target.address()?;
        let mut open = Vec::new();
        for _ in 0..CONNECTIONS {
            let Ok(Ok(connection)) = timeout(CONNECT, TcpStream::connect(address)).await else { break };
            open.push(connection);
            done.one();
        }
        pending().await
    };
    targets.attack_all(1, attack).await
}
