//! Fills disks for a second each.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use crate::chaos::disk::Disk;

/// Duration for which a disk stays full.
const FULL_TIME: Duration = Duration::from_secs(1);
/// Duration of the attack on two disks.
pub(super) const DURATION: Duration = FULL_TIME.saturating_mul(4);
/// Maximum pause of writes until another member is elected.
pub(super) const PAUSE: Duration = Duration::from_millis(1500);
/// Maximum latency through a relay. It watches one member, and moves on only when that one counts as hung, after up to
/// four election timeouts. The next one may be the second victim.
pub(super) const MAX_RELAY_LATENCY: Duration = Duration::from_secs(8);
/// Maximum recovery time. RocksDB checks for free space only every 5 seconds.
pub(super) const MAX_RECOVERY: Duration = Duration::from_secs(10);

/// Blocks until each disk has been full, and free again.
pub(super) fn run(disks: &[Arc<Disk>]) -> Result<()> {
    for disk in disks {
        let filled = disk.fill();
        sleep(FULL_TIME);
        // A failed attempt may have filled a part of the disk.
        disk.free().and(filled)?;
        sleep(FULL_TIME);
    }
    Ok(())
}
