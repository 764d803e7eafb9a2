//! The watch guarantees and linearizability through relays of etcd, under kills, partitions and compaction.

use anyhow::Result;
use stentor_e2e::chaos::relays;
use stentor_harness::programs::{self, Release};
use stentor_harness::settings::{count, seed};

#[tokio::test(flavor = "multi_thread")]
async fn relays_of_etcd_keep_their_guarantees() -> Result<()> {
    for release in Release::since_or_skip(35) {
        print!(
            "{}",
            relays::run(
                programs::stentor(),
                &release.etcd,
                count("STENTOR_RELAY_ROUNDS", 1),
                seed(1)
            )
            .await?
        );
    }
    Ok(())
}
