//! The watch guarantees and linearizability through followers of etcd, under kills, partitions and compaction.

use anyhow::Result;
use stentor_interop::chaos::followers;
use stentor_interop::peers::{ETCD_35, ETCD_37, SERVER, number, required};

async fn check(etcd: &str) -> Result<()> {
    let test = "followers with faults";
    let (Some(server), Some(etcd)) = (required(SERVER, test), required(etcd, test)) else { return Ok(()) };
    let rounds = number("STENTOR_FOLLOWER_ROUNDS", 1).try_into()?;
    print!("{}", followers::run(&server, &etcd, rounds, number("STENTOR_SEED", 1)).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_of_etcd_3_5_keep_their_guarantees() -> Result<()> {
    check(ETCD_35).await
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_of_etcd_3_7_keep_their_guarantees() -> Result<()> {
    check(ETCD_37).await
}
