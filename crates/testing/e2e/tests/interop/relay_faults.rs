//! The watch guarantees and linearizability through relays of etcd, under kills, partitions and compaction.

use anyhow::Result;
use stentor_e2e::chaos::relays;
use stentor_e2e::peers::{ETCD_35, ETCD_37, SERVER, number, required};

async fn check(etcd: &str) -> Result<()> {
    let test = "relays with faults";
    let (Some(server), Some(etcd)) = (required(SERVER, test), required(etcd, test)) else { return Ok(()) };
    let rounds = number("STENTOR_RELAY_ROUNDS", 1).try_into()?;
    print!("{}", relays::run(&server, &etcd, rounds, number("STENTOR_SEED", 1)).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_of_etcd_3_5_keep_their_guarantees() -> Result<()> {
    check(ETCD_35).await
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_of_etcd_3_7_keep_their_guarantees() -> Result<()> {
    check(ETCD_37).await
}
