//! Ten thousand watches of one client across a restart of the server.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use stentor_client::KeyRange;
use stentor_harness::programs;

use super::process::Fixture;

const WATCHES: usize = 10_000;
/// Maximum number of connections for all watches.
const CONNECTIONS: usize = 8;
/// Maximum number of new connections until all watches have resumed: each connection once, and again if it was opened
/// while the server was starting. One per stream would be 40.
const RECONNECTS: u64 = 2 * CONNECTIONS as u64;

/// Returns the number of connections that the client has opened so far.
fn accepted(fixture: &Fixture) -> u64 {
    fixture.links.iter().map(|link| link.accepted()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watches_survive_a_restart() -> Result<()> {
    let mut fixture = Fixture::start(programs::stentor()).await?;
    let begin = fixture.put("/w", "0").await?;

    // All watches start at once, so that the client has to queue them.
    let ranges = (0..WATCHES).map(|number| KeyRange::interval("/w", format!("/x{number}")));
    let mut readers = try_join_all(ranges.map(|range| fixture.watch(range, begin))).await?;
    let connections: usize = fixture.links.iter().map(|link| link.connections()).sum();
    ensure!(connections <= CONNECTIONS, "{connections} connections");

    let before = accepted(&fixture);
    fixture.kill_and_restart().await?;
    let ready = Instant::now();
    for reader in &mut readers {
        reader
            .until("a resume", |progress| progress.resumes > 0)
            .await?;
    }

    let elapsed = ready.elapsed();
    let reconnects = accepted(&fixture) - before;
    println!(
        "{WATCHES} watches resumed within {elapsed:?} of the server's return, over {reconnects} new connections"
    );
    ensure!(
        reconnects <= RECONNECTS,
        "{reconnects} connections for {WATCHES} watches to resume"
    );

    let last = fixture.put("/w", "1").await?;
    let history = fixture.history(last).await?;
    for reader in &mut readers {
        reader.wait_for_history(&history).await?;
        ensure!(reader.check(&history)? == 1, "one change");
    }
    Ok(())
}
