//! Transfers leadership when the leader's store can't apply writes: immediately if the store lacks disk space, and
//! after a while if it makes no progress without an error. Otherwise leases would expire, since only the leader renews
//! them.

use std::sync::Arc;

use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Leadership;

/// Election timeouts without a single applied entry after which the store counts as stalled.
const STALLED_AFTER: u32 = 10;

impl Leadership {
    /// Monitors the store until stopped.
    pub(crate) async fn watch_stalls(self: Arc<Self>) {
        let election_timeout = self.local.settings.election_timeout;
        let pause = election_timeout * STALLED_AFTER;
        let mut last = ProgressSample::default();

        loop {
            let exhausted = timeout(pause, self.local.health.wait_for_exhausted_store()).await;
            if exhausted.is_ok() {
                self.transfer(election_timeout).await;
                // If no other member has taken over, the transfer is repeated after this pause.
                sleep(pause).await;
                continue;
            }

            let progress = &self.local.progress;
            let now = ProgressSample {
                applied: progress.applied(),
                committed: progress.committed(),
            };
            if now.has_stalled_since(last) && self.local.is_leader() {
                warn!(
                    applied = now.applied,
                    committed = now.committed,
                    "the store has not applied any entry for {} election timeouts: transferring leadership",
                    STALLED_AFTER
                );
                self.transfer(election_timeout).await;
            }
            last = now;
        }
    }
}

/// Progress of the store and the log.
#[derive(Clone, Copy, Debug, Default)]
struct ProgressSample {
    applied: u64,
    committed: u64,
}

impl ProgressSample {
    /// Returns whether no entry was applied since `earlier`, although entries were waiting.
    fn has_stalled_since(self, earlier: ProgressSample) -> bool {
        earlier.committed > earlier.applied && self.applied == earlier.applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuous_waiting_counts_as_a_stall() {
        let progress = |applied, committed| ProgressSample { applied, committed };
        assert!(progress(5, 9).has_stalled_since(progress(5, 6)));
        assert!(
            !progress(5, 9).has_stalled_since(progress(5, 5)),
            "the entry was committed only now"
        );
        assert!(
            !progress(6, 9).has_stalled_since(progress(5, 9)),
            "a slow store is not stalled"
        );
        assert!(!progress(5, 5).has_stalled_since(progress(0, 0)));
    }
}
