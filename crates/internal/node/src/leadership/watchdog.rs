//! Decides whether the clients of a member that makes no progress should leave it.
//!
//! They should if the cluster has gone on without the member, or if the member is cut off and can't
//! tell. A fault that all members share is no reason to leave one, until it has lasted for
//! [`FAILOVER_TIME`].
//!
//! A task that hangs can't report it, so a separate task samples the log and the applier.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{FAILOVER_TIME, Leadership};

/// Number of checks in an election timeout. With fewer, a member could give up on an election
/// before it has heard that the disks of the others have stalled.
const CHECKS_PER_ELECTION: u32 = 2;

/// Number of checks in a row at which a member must have been left behind to count as hung. Being
/// leaderless has the same limit of three election timeouts.
const CHECKS_UNTIL_HUNG: u32 = 3 * CHECKS_PER_ELECTION;

impl Leadership {
    /// Checks the member until stopped.
    pub(crate) async fn run_watchdog(self: Arc<Self>) {
        let local = &self.local;
        let interval = local.settings.election_timeout / CHECKS_PER_ELECTION;
        let mut watchdog = Watchdog::new(interval);

        loop {
            // A working log increments its pulse counter regularly. The watchdog counts checks instead of
            // measuring time, so that a pause of the whole process doesn't look like a hang.
            let pulses = local.progress.log_pulses();
            sleep(interval).await;
            let is_log_stalled = self.monitors_log() && local.progress.log_pulses() == pulses;
            publish(&local.progress.is_log_stalled, is_log_stalled);

            let liveness = watchdog.check(Sample {
                is_log_stalled,
                committed: local.progress.committed(),
                applied: local.progress.applied(),
                applied_elsewhere: self.checker.integrity.checksums.applied_elsewhere(),
                quorum: self.quorum(),
            });

            // Publish before logging, which may block on the same disk.
            publish(
                &local.is_cluster_stalled,
                liveness == Liveness::ClusterStalled,
            );
            let has_changed = publish(&local.is_hung, liveness == Liveness::Hung);
            if !has_changed {
                continue;
            }

            if liveness == Liveness::Hung {
                warn!(
                    "this member makes no progress, so it refuses calls that require a leader: check its disk, and those of the others"
                );
            } else {
                info!("this member makes progress again");
            }
        }
    }

    /// Returns whether a stall of the log matters. Nothing can be committed behind the back of the only
    /// voter, and the driver of a journal uses no disk.
    fn monitors_log(&self) -> bool {
        let view = self.local.view();
        let has_other_voters = view
            .members()
            .voters()
            .any(|voter| voter != self.local.id());
        has_other_voters && !self.local.is_on_journal()
    }

    fn quorum(&self) -> Quorum {
        let view = self.local.view();
        let members = view.members();
        let stalled = members
            .voters()
            .filter(|id| self.backend.is_log_stalled(*id))
            .count();
        let (reachable, voters) = self.reachable_voters();

        if members.iter().count() <= 1 {
            Quorum::Alone
        } else if 2 * stalled >= voters {
            Quorum::Stalled
        } else if 2 * reachable <= voters {
            Quorum::Unreachable
        } else {
            Quorum::Reachable
        }
    }
}

/// Sets a flag, and returns whether it has changed. Only then are its receivers woken.
fn publish(flag: &watch::Sender<bool>, value: bool) -> bool {
    flag.send_if_modified(|old| std::mem::replace(old, value) != value)
}

/// What a member knows about the majority of the voters.
#[derive(Clone, Copy, PartialEq)]
enum Quorum {
    /// There is no other member to which clients could go.
    Alone,
    /// At least half of the voters report a stalled log, so nothing can be committed.
    Stalled,
    Unreachable,
    Reachable,
}

/// The progress of the member at a check.
#[derive(Clone, Copy)]
struct Sample {
    is_log_stalled: bool,
    committed: u64,
    applied: u64,
    applied_elsewhere: u64,
    quorum: Quorum,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Liveness {
    /// The member works, or nothing shows that another one would serve clients better.
    Serving,
    /// No member can go on, so streams wait even without a leader.
    ClusterStalled,
    /// The member acts as if it had no leader.
    Hung,
}

#[derive(Default)]
struct Watchdog {
    /// Time between two checks.
    interval: Duration,
    /// Applied index at the last check.
    applied: u64,
    /// Commit index when the applier was first seen at its current position with work to do. The group that
    /// it is applying ends at or before this index.
    awaited_index: Option<u64>,
    /// Time for which the member has had work, and made no progress.
    stuck_for: Duration,
    /// Number of checks in a row at which the member was left behind.
    checks_left_behind: u32,
    is_hung: bool,
}

impl Watchdog {
    fn new(interval: Duration) -> Watchdog {
        Watchdog {
            interval,
            ..Watchdog::default()
        }
    }

    /// Records a sample. A member that is stuck counts as hung after a few checks if the cluster goes on
    /// without it, and otherwise after [`Watchdog::stall_limit`]. Any progress resets the watchdog.
    fn check(&mut self, sample: Sample) -> Liveness {
        if self.is_stuck(sample) {
            self.stuck_for += self.interval;
            self.checks_left_behind = if self.is_left_behind(sample) {
                self.checks_left_behind.saturating_add(1)
            } else {
                0
            };
            self.is_hung |= self.checks_left_behind >= CHECKS_UNTIL_HUNG
                || self.stuck_for >= self.stall_limit();
        } else {
            *self = Watchdog::new(self.interval);
        }

        self.applied = sample.applied;
        if self.awaited_index.is_none() && sample.committed > sample.applied {
            self.awaited_index = Some(sample.committed);
        }

        if self.is_hung {
            Liveness::Hung
        } else if sample.quorum == Quorum::Stalled {
            Liveness::ClusterStalled
        } else {
            Liveness::Serving
        }
    }

    /// Returns whether the member has been kept from applying anything since the last check.
    fn is_stuck(&self, sample: Sample) -> bool {
        if sample.applied != self.applied || sample.quorum == Quorum::Alone {
            return false;
        }
        sample.is_log_stalled || self.awaited_index.is_some() || sample.quorum == Quorum::Stalled
    }

    /// Returns whether the cluster has, or may have, advanced past the entries that this member is stuck at.
    fn is_left_behind(&self, sample: Sample) -> bool {
        match sample.quorum {
            // Another member may be a few entries ahead, but it gets no further either.
            Quorum::Alone | Quorum::Stalled => false,
            // Cut off with a stalled log, the member can't campaign, so it would never notice that it has no
            // leader.
            Quorum::Unreachable if sample.is_log_stalled => true,
            Quorum::Unreachable | Quorum::Reachable => {
                sample.applied_elsewhere >= self.awaited_index.unwrap_or(sample.applied + 1)
            }
        }
    }

    /// Returns how long a stall may last although the member isn't known to be left behind.
    fn stall_limit(&self) -> Duration {
        FAILOVER_TIME.max(self.interval * CHECKS_UNTIL_HUNG)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    const IDLE: Sample = Sample {
        is_log_stalled: false,
        committed: 5,
        applied: 5,
        applied_elsewhere: 5,
        quorum: Quorum::Reachable,
    };

    const STALLED: Sample = Sample {
        is_log_stalled: true,
        ..IDLE
    };

    /// Returns the seconds after which the member counts as hung, if it does within 100.
    fn hung_after(sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let mut watchdog = Watchdog::new(INTERVAL);
        let check = (0..200).find(|check| watchdog.check(sample(*check)) == Liveness::Hung)?;
        assert_eq!(
            watchdog.check(Sample { applied: 6, ..IDLE }),
            Liveness::Serving
        );
        Some(check / 2)
    }

    #[test]
    fn a_member_that_is_left_behind_or_cut_off_hangs_within_seconds() {
        let log = Sample {
            applied_elsewhere: 6,
            ..STALLED
        };
        let store = Sample {
            committed: 6,
            applied_elsewhere: 6,
            ..IDLE
        };
        let cut_off = Sample {
            quorum: Quorum::Unreachable,
            ..STALLED
        };
        for sample in [log, store, cut_off] {
            assert_eq!(hung_after(|_| sample), Some(3));
        }
    }

    #[test]
    fn any_other_stall_may_last_a_minute() {
        let all_disks = Sample {
            quorum: Quorum::Stalled,
            applied_elsewhere: 6,
            ..STALLED
        };
        let other_disks = Sample {
            quorum: Quorum::Stalled,
            ..IDLE
        };
        let slow_entry = Sample {
            committed: 7,
            applied_elsewhere: 6,
            ..IDLE
        };
        for sample in [STALLED, all_disks, other_disks, slow_entry] {
            assert_eq!(hung_after(|_| sample), Some(60));
        }
    }

    #[test]
    fn a_member_has_time_to_follow_the_others_out_of_a_shared_stall() {
        let hung = hung_after(|check| Sample {
            quorum: if check <= 20 {
                Quorum::Stalled
            } else {
                Quorum::Reachable
            },
            applied_elsewhere: 6,
            ..STALLED
        });
        assert_eq!(hung, Some(13));
    }

    #[test]
    fn an_idle_busy_or_single_member_does_not_hang() {
        let alone = Sample {
            committed: 6,
            quorum: Quorum::Alone,
            ..IDLE
        };
        let forged_claim = Sample {
            applied_elsewhere: u64::MAX,
            ..IDLE
        };
        for sample in [IDLE, alone, forged_claim] {
            assert_eq!(hung_after(|_| sample), None);
        }

        let far_behind = hung_after(|check| Sample {
            committed: 900 * check,
            applied_elsewhere: 900 * check,
            applied: check / 4,
            ..IDLE
        });
        assert_eq!(far_behind, None);
    }
}
