//! Notices that this member hangs, for example on its disk, while its cluster may go on without it.
//!
//! A task that hangs can't report it, so the member must keep proving that it is alive: either it applies entries, or
//! its driver ticks and there is nothing to apply. A slow entry counts as a hang only once another member has applied
//! it. Until then, clients would gain nothing by switching members.

use std::sync::Arc;

use tokio::time::sleep;
use tracing::{info, warn};

use super::Leadership;

/// Election timeouts without progress after which the member counts as hung. Being leaderless has the same limit.
const EXPIRY: u32 = 3;

impl Leadership {
    /// Checks the member once in each election timeout, until stopped.
    pub(crate) async fn run_watchdog(self: Arc<Self>) {
        let local = &self.local;
        let mut watchdog = Watchdog::default();
        loop {
            // Counting checks instead of time keeps a pause of the whole process from looking like a hang.
            sleep(local.settings.election_timeout).await;
            let has_other_voters = local
                .view()
                .members()
                .voters()
                .any(|voter| voter != local.id());
            let is_hung = watchdog.is_hung(Sample {
                ticks: (has_other_voters && !local.is_on_journal()).then(|| local.progress.ticks()),
                committed: local.progress.committed(),
                applied: local.progress.applied(),
                applied_elsewhere: self.checker.integrity.checksums.applied_elsewhere(),
            });
            // Publish before logging, which may block on the same disk.
            if !local
                .is_hung
                .send_if_modified(|was_hung| std::mem::replace(was_hung, is_hung) != is_hung)
            {
                continue;
            }
            if is_hung {
                warn!(
                    "this member makes no progress, so it refuses calls that require a leader: check its disk"
                );
            } else {
                info!("this member makes progress again");
            }
        }
    }
}

/// The progress of the member at a check.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// Tick count of Raft's driver, or `None` if the driver needn't be monitored: nothing can be committed behind the
    /// back of the only voter, and the driver of a journal uses no disk.
    ticks: Option<u64>,
    committed: u64,
    applied: u64,
    applied_elsewhere: u64,
}

#[derive(Default)]
struct Watchdog {
    last: Sample,
    /// Commit index when the applier was first seen at its current position. Its current group ends there at the latest.
    awaited: Option<u64>,
    /// Number of checks since the member last showed progress.
    missed: u32,
}

impl Watchdog {
    fn is_hung(&mut self, now: Sample) -> bool {
        let last = std::mem::replace(&mut self.last, now);
        let has_applied = now.applied != last.applied;
        let awaited = self.awaited.filter(|_| !has_applied);
        self.awaited = awaited.or((now.committed > now.applied).then_some(now.committed));
        let has_ticked = now.ticks.is_none() || now.ticks != last.ticks;
        let is_left_behind = awaited.is_some_and(|awaited| now.applied_elsewhere >= awaited);
        let is_current = has_applied || (has_ticked && !is_left_behind);
        self.missed = if is_current {
            0
        } else {
            self.missed.saturating_add(1)
        };
        self.missed >= EXPIRY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the checks, out of ten, at which the member counts as hung.
    fn hung_at(sample: impl Fn(u64) -> Sample) -> Vec<u64> {
        let mut watchdog = Watchdog::default();
        (0..10)
            .filter(|check| watchdog.is_hung(sample(*check)))
            .collect()
    }

    fn idle(check: u64) -> Sample {
        Sample {
            ticks: Some(check),
            committed: 5,
            applied: 5,
            applied_elsewhere: 5,
        }
    }

    #[test]
    fn a_member_hangs_while_its_driver_or_its_applier_does() {
        assert_eq!(hung_at(|n| idle(n / 6)), [3, 4, 5, 9]);
        let left_behind = |n| Sample {
            committed: 6 + n,
            applied_elsewhere: 6 + n,
            applied: 5 + n / 7,
            ..idle(n)
        };
        assert_eq!(hung_at(left_behind), [3, 4, 5, 6]);
    }

    #[test]
    fn an_idle_or_busy_member_does_not_hang() {
        let alone = |_| Sample {
            ticks: None,
            ..idle(0)
        };
        let far_behind = |n| Sample {
            committed: 900 * n,
            applied_elsewhere: 900 * n,
            applied: n / 2,
            ..idle(n)
        };
        let all_at_a_slow_entry = |n| Sample {
            committed: 7 + n,
            applied_elsewhere: 6,
            ..idle(n)
        };
        let forged_claim = |n| Sample {
            applied_elsewhere: u64::MAX,
            ..idle(n)
        };
        for sample in [idle, alone, far_behind, all_at_a_slow_entry, forged_claim] {
            assert!(hung_at(sample).is_empty());
        }
    }
}
