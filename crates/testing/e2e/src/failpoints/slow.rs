//! Members with slow disks, simulated by a failpoint before each sync of the log.

use anyhow::{Result, ensure};

use super::members::Trial;
use crate::report::Report;

/// Failpoint before the log is synced.
const SYNC: &str = "walBeforeSync";
/// Longer than an election timeout.
const SLOW: &str = "sleep(3000)";
/// Number of writes beside a slow disk.
const WRITES: u64 = 200;
/// Number of writes by the slow member, at most one for each of its syncs.
const WRITES_BY_SLOW_MEMBER: u64 = 3;
/// Maximum number of syncs of a slow follower during these writes. Other members don't wait for it, so each of its
/// syncs covers everything received meanwhile.
const MAX_SYNCS: u64 = 20;

impl Trial {
    /// Checks that a slow follower delays no other member, and has all data in the end.
    pub(super) async fn slow_follower(&mut self, report: &mut Report) -> Result<()> {
        let follower = self.follower().await?;
        self.controls[follower].set(SYNC, SLOW)?;
        self.write(WRITES).await?;
        let waits = self.controls[follower].count(SYNC)?;
        ensure!(
            (1..=MAX_SYNCS).contains(&waits),
            "the follower has synced {waits} times during {WRITES} writes"
        );

        self.controls[follower].clear(SYNC)?;
        self.check(follower).await?;
        report.add("writes with a slow follower", WRITES as usize);
        Ok(())
    }

    /// Checks that a slow leader loses no data and doesn't block the others. Reads through them must see all
    /// acknowledged writes.
    pub(super) async fn slow_leader(&mut self, report: &mut Report) -> Result<()> {
        let slow = self.leader().await?;
        self.controls[slow].set(SYNC, SLOW)?;

        // The slow member accepts these writes either as the leader or after another member took over. In the second
        // case, it responds once the entries are on its own disk.
        self.write(WRITES_BY_SLOW_MEMBER).await?;
        ensure!(
            self.controls[slow].count(SYNC)? > 0,
            "the failpoint has not delayed the leader's disk"
        );

        let leader = self.leader().await?;
        ensure!(leader != slow, "the slow member is still the leader");
        self.write(WRITES).await?;
        for other in (0..3).filter(|member| *member != slow) {
            self.check(other).await?;
        }

        self.controls[slow].clear(SYNC)?;
        self.check(slow).await?;
        report.add("writes after a slow leader was replaced", WRITES as usize);
        Ok(())
    }
}
