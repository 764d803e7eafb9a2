//! The watch guarantees and linearizability through relays, under kills, partitions and compaction.

use std::path::Path;

use anyhow::Result;
use stentor_e2e::chaos::relays;
use stentor_harness::programs;
use stentor_harness::settings::{count, seed};

async fn relays_keep_their_guarantees(source: &Path) -> Result<()> {
    let rounds = count("STENTOR_RELAY_ROUNDS", 1);
    let summary = relays::run(programs::stentor(), source, rounds, seed(1)).await?;
    print!("{summary}");
    Ok(())
}

with_each_server!(relays_keep_their_guarantees since 35);
