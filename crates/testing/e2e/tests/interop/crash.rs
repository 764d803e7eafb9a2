//! Kills the server under load with `kill -9`. `STENTOR_CRASH_ROUNDS` sets the number of rounds (2 or more),
//! `STENTOR_SEED` the seed.
//!
//! A third of the rounds kill the server during a compaction (etcd issue 17780), and a third during a defragmentation
//! (14685). Every round looks for lost writes (14370), and for differences between index and data (13766).

use anyhow::Result;
use stentor_e2e::crash::{Options, run};
use stentor_harness::programs;
use stentor_harness::settings::{count, seed};

/// Covers etcd issues 13766, 14370, 14685 and 17780.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_random_kills() -> Result<()> {
    let server = programs::stentor().to_owned();
    let rounds = count("STENTOR_CRASH_ROUNDS", 2);
    let report = run(&Options {
        server,
        rounds,
        seed: seed(1),
    })
    .await?;
    assert_eq!(report.count("rounds"), rounds);

    let mut reached = vec![
        "acknowledged writes",
        "unacknowledged writes",
        "events of history checked",
        "leases found",
        "killed in compaction",
        "killed in defragment",
    ];
    // In a short run, compactions may have removed the revisions of all hashes.
    if rounds >= 10 {
        reached.push("hashes compared");
    }
    for what in reached {
        assert!(report.count(what) > 0, "{what} never reached:\n{report}");
    }
    Ok(())
}
