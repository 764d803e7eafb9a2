//! Warns if history is about to fill the quota because nothing compacts it.
//!
//! The warning is logged when history grows larger than the free part of the quota, that is, when it takes half of the
//! space that the current keys leave. A fixed share of the quota would never be reached in a store with many current
//! keys.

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

/// How long warnings are suppressed after a compaction or a warning. Automatic compaction runs at least about this
/// often.
const QUIET_TIME: Duration = Duration::from_secs(3600);

/// How long warnings are suppressed after startup if the store was compacted before, at an unknown time. Kubernetes
/// compacts more often than this.
const QUIET_START_TIME: Duration = Duration::from_secs(600);

/// Checks the size of history until stopped. `quota_bytes` is 0 if there is no quota.
///
/// This future must not be dropped, or a measurement on another thread would keep the engine open after the stop.
pub(crate) async fn run(local: Arc<LocalState>, quota_bytes: u64, stop: CancellationToken) {
    let mut policy = WarningPolicy::new(quota_bytes, local.view().compacted(), Instant::now());

    while let Some(()) = stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await {
        let compacted = local.view().compacted();
        if !policy.should_measure(local.view().used_bytes(), compacted, Instant::now()) {
            continue;
        }

        let Some(measured) = measure(local.clone()).await else {
            policy.next_measurement_at = Instant::now() + QUIET_TIME;
            continue;
        };
        policy.next_measurement_at = Instant::now() + measured.pause;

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
    let measuring =
        workers.blocking(move || prefix_usage::measure(&local, b"", Precision::Sampled, &[]));

    match measuring.await.ok()? {
        Ok(measured) => Some(measured),
        Err(error) => {
            warn!(%error, "can't measure the size of history");
            None
        }
    }
}

/// Decides when to measure history, and when to warn.
struct WarningPolicy {
    quota_bytes: u64,
    /// The compacted revision at the previous check.
    compacted: Option<Revision>,
    next_measurement_at: Instant,
}

impl WarningPolicy {
    fn new(quota_bytes: u64, compacted: Option<Revision>, now: Instant) -> WarningPolicy {
        let next_measurement_at = match compacted {
            Some(_) => now + QUIET_START_TIME,
            None => now,
        };
        WarningPolicy {
            quota_bytes,
            compacted,
            next_measurement_at,
        }
    }

    fn should_measure(&mut self, used: u64, compacted: Option<Revision>, now: Instant) -> bool {
        if compacted != self.compacted {
            self.compacted = compacted;
            self.next_measurement_at = now + QUIET_TIME;
        }

        self.quota_bytes > 0 && used >= self.quota_bytes / 2 && now >= self.next_measurement_at
    }

    fn should_warn(&mut self, used: u64, history: u64, now: Instant) -> bool {
        if history <= self.quota_bytes.saturating_sub(used) {
            return false;
        }

        self.next_measurement_at = now + QUIET_TIME;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes in which a store warns during three hours. `compacted` gives a revision for each minute.
    fn warnings(quota: u64, current: u64, history: u64, compacted: fn(u32) -> u32) -> Vec<u32> {
        let start = Instant::now();
        let mut policy = WarningPolicy::new(quota, None, start);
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
        let mut policy = WarningPolicy::new(100, compacted, start);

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
