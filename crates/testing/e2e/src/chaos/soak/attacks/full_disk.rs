//! Fills the leader's disk for a second, then a follower's.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::super::super::disk::Disk;
use super::{Done, Targets};

/// Duration for which a disk stays full.
const FULL_TIME: Duration = Duration::from_secs(1);
/// Maximum pause of writes until another member is elected.
pub(super) const PAUSE: Duration = Duration::from_millis(1500);

/// Maximum recovery time. RocksDB checks for free space only every 5 seconds.
pub(super) const MAX_RECOVERY: Duration = Duration::from_secs(10);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let done = Done(Arc::clone(&targets.done));
    let count = targets.members.len();
    for member in [targets.leader, (targets.leader + 1) % count] {
        let full = Full::fill(targets.members[member].disk.as_ref().context("no disk of its own")?)?;
        done.one();
        sleep(FULL_TIME).await;
        drop(full);
        sleep(FULL_TIME).await;
    }
    Ok(())
}

/// A full disk. Dropping this frees the space, even if the attack fails.
struct Full<'a>(&'a Disk);

impl Full<'_> {
    fn fill(disk: &Disk) -> Result<Full<'_>> {
        let full = Full(disk);
        disk.fill()?;
        Ok(full)
    }
}

impl Drop for Full<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.free() {
            eprintln!("a disk can't be emptied: {error:#}");
        }
    }
}
