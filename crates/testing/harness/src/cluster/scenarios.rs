//! Tests that every kind of cluster must pass. Each needs a new cluster of three members.

use anyhow::{Result, ensure};

use super::Cluster;

/// The leader is killed, stopped and isolated in turn. The others continue each time, and it catches up afterwards.
///
/// # Errors
/// The cluster has failed the test.
pub async fn writes_survive_the_loss_of_the_leader(cluster: &mut dyn Cluster) -> Result<()> {
    let all = cluster.members();
    for loss in [
        LeaderLoss::Killed,
        LeaderLoss::Stopped,
        LeaderLoss::Isolated,
    ] {
        let old = cluster.leader(&all).await?;
        let others = cluster.others(old);
        let key = format!("{loss:?}");
        cluster.put(old, &key, "before").await?;

        match loss {
            LeaderLoss::Killed => cluster.kill(old).await?,
            LeaderLoss::Stopped => cluster.stop(old).await?,
            LeaderLoss::Isolated => cluster.network().set_reachable(old, &others, false),
        }

        let new = cluster.leader(&others).await?;
        ensure!(
            cluster.get(new, &key).await?.as_deref() == Some("before"),
            "{loss:?}: a write was lost"
        );
        cluster.put(new, &key, "after").await?;

        match loss {
            LeaderLoss::Killed | LeaderLoss::Stopped => cluster.restart(old).await?,
            LeaderLoss::Isolated => cluster.network().heal(),
        }
        cluster.leader(&all).await?;
        cluster.converge().await?;
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum LeaderLoss {
    Killed,
    Stopped,
    Isolated,
}
