//! Warns if history is about to fill the quota because nothing compacts it.
//!
//! The warning comes when history is as large as the free part of the quota. It then takes half of the room that the
//! current keys leave. A fixed share of the quota would never be reached in a store with many current keys.

use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::history::Precision;
use stentor_node::LocalState;
use stentor_proto::Revision;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::prefix_usage::{self, Measurement};

/// Interval of the check, which only reads a counter while the store is less than half full.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Time without a warning after a compaction or another warning. Automatic compaction runs about this often at least.
const QUIET_TIME: Duration = Duration::from_secs(3600);

/// Time without a warning after the start of a store that was compacted at an unknown time. Kubernetes compacts sooner.
const QUIET_START_TIME: Duration = Duration::from_secs(600);

/// Checks the size of history until stopped. `quota_bytes` is 0 if there is no quota.
///
/// This future must not be dropped, or a measurement on another thread would keep the engine open after the stop.
pub(crate) async fn run(local: Arc<LocalState>, quota_bytes: u64, stop: CancellationToken) {
    let mut policy = Policy::new(quota_bytes, local.view().compacted(), Instant::now());

    while let Some(()) = stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await {
        let compacted = local.view().compacted();
        if !policy.should_measure(local.view().used_bytes(), compacted, Instant::now()) {
            continue;
        }

        let Some(measured) = measure(local.clone()).await else {
            policy.quiet_until = Instant::now() + QUIET_TIME;
            continue;
        };
        policy.quiet_until = Instant::now() + measured.pause;

        let used_bytes = measured.used_bytes;
        let history_bytes = measured.breakdown.total.history_bytes.value;
        if policy.should_warn(used_bytes, history_bytes, Instant::now()) {
            warn!(
                history_bytes,
                used_bytes,
                quota_bytes,
                help = "puts fail once the quota is full. To discard old versions of keys, set or shorten \
                        --auto-compaction-retention on all members. To keep them, raise --quota-backend-bytes",
                "history is filling the quota, and nothing has compacted it recently"
            );
        }
    }
}

async fn measure(local: Arc<LocalState>) -> Option<Measurement> {
    let workers = local.environment.workers;
    workers
        .blocking(move || prefix_usage::measure(&local, b"", Precision::Sampled, &[]))
        .await
        .ok()?
        .inspect_err(|error| warn!(%error, "can't measure the size of history"))
        .ok()
}

/// Decides when to measure history, and when to warn.
struct Policy {
    quota_bytes: u64,
    /// The compacted revision at the previous check.
    compacted: Option<Revision>,
    quiet_until: Instant,
}

impl Policy {
    fn new(quota_bytes: u64, compacted: Option<Revision>, now: Instant) -> Policy {
        let quiet_until = match compacted {
            Some(_) => now + QUIET_START_TIME,
            None => now,
        };
        Policy {
            quota_bytes,
            compacted,
            quiet_until,
        }
    }

    fn should_measure(&mut self, used: u64, compacted: Option<Revision>, now: Instant) -> bool {
        if compacted != self.compacted {
            self.compacted = compacted;
            self.quiet_until = now + QUIET_TIME;
        }

        self.quota_bytes > 0 && used >= self.quota_bytes / 2 && now >= self.quiet_until
    }

    fn should_warn(&mut self, used: u64, history: u64, now: Instant) -> bool {
        if history <= self.quota_bytes.saturating_sub(used) {
            return false;
        }

        self.quiet_until = now + QUIET_TIME;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes in which a store warns during three hours. `compacted` gives a revision for each minute.
    fn warnings(quota: u64, current: u64, history: u64, compacted: fn(u32) -> u32) -> Vec<u32> {
        let start = Instant::now();
        let mut policy = Policy::new(quota, None, start);
        let used = current + history;

        let minutes = (0..180).filter(|&minute| {
            let now = start + Duration::from_secs(60) * minute;
            let revision = Revision::new(compacted(minute).into());
            let revision = revision.filter(|revision| *revision > Revision::ZERO);
            policy.should_measure(used, revision, now) && policy.should_warn(used, history, now)
        });
        minutes.collect()
    }

    #[test]
    fn history_may_take_half_of_the_room_that_current_keys_leave() {
        assert!(warnings(100, 0, 49, |_| 0).is_empty());
        assert_eq!(warnings(100, 0, 51, |_| 0), [0, 60, 120]);
        assert!(warnings(100, 80, 9, |_| 0).is_empty());
        assert_eq!(warnings(100, 80, 11, |_| 0), [0, 60, 120]);
        assert!(warnings(100, 100, 0, |_| 0).is_empty());
    }

    #[test]
    fn a_compaction_before_the_start_delays_the_warning_only_briefly() {
        let start = Instant::now();
        let compacted = Revision::new(2);
        let mut policy = Policy::new(100, compacted, start);

        assert!(!policy.should_measure(90, compacted, start));
        assert!(policy.should_measure(90, compacted, start + QUIET_START_TIME));
    }

    #[test]
    fn a_store_without_a_quota_never_warns() {
        assert!(warnings(0, 0, 90, |_| 0).is_empty());
    }

    #[test]
    fn the_warning_waits_until_compactions_have_stopped() {
        assert!(warnings(100, 0, 90, |minute| 1 + minute / 5).is_empty());
        assert_eq!(warnings(100, 0, 90, |minute| 1 + minute.min(30)), [90, 150]);
    }
}
