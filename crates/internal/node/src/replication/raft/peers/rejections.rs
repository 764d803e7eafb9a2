//! Counts rejected messages from other members, and logs some of them.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use crate::metrics::NodeMetrics;

/// Minimum interval between log lines for the same reason, since anybody with access to the peer port can cause them.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Counts and logs rejected messages.
pub(crate) struct Rejections {
    metrics: NodeMetrics,
    by_reason: Mutex<HashMap<&'static str, Logged>>,
}

/// The last log line for a reason.
struct Logged {
    at: Instant,
    /// Messages that were rejected since, without a line of their own.
    suppressed: u64,
}

impl Rejections {
    pub(super) fn new(metrics: NodeMetrics) -> Rejections {
        Rejections {
            metrics,
            by_reason: Mutex::default(),
        }
    }

    /// Counts one message that claims to come from `from`. `reason` is the label of the metric, and `error` is logged.
    pub(crate) fn add(&self, from: u64, reason: &'static str, error: &dyn Display) {
        self.metrics.network.rejected(reason);
        if let Some(suppressed) = self.suppressed(reason) {
            warn!(from = format!("{from:x}"), reason, %error, suppressed, "rejected a message from another member");
        }
    }

    /// Returns the number of messages that were not logged since the last line for this reason, or `None` if this one
    /// isn't logged either.
    fn suppressed(&self, reason: &'static str) -> Option<u64> {
        let now = Instant::now();
        let mut by_reason = self.by_reason.lock();
        if let Some(last) = by_reason.get_mut(reason)
            && now < last.at + LOG_INTERVAL
        {
            last.suppressed += 1;
            return None;
        }

        let logged = Logged {
            at: now,
            suppressed: 0,
        };
        let last = by_reason.insert(reason, logged);
        Some(last.map_or(0, |last| last.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::tests::{metrics, text};

    #[tokio::test(start_paused = true)]
    async fn rejections_are_always_counted_and_sometimes_logged() {
        let (registry, metrics) = metrics();
        let rejections = Rejections::new(metrics.clone());
        assert_eq!(rejections.suppressed("term"), Some(0));
        assert_eq!(
            [
                rejections.suppressed("term"),
                rejections.suppressed("commit")
            ],
            [None, Some(0)]
        );
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(rejections.suppressed("term"), Some(1));

        for _ in 0..3 {
            rejections.add(1, "term", &"wrong");
        }
        assert!(
            text(&registry).contains("stentor_peer_rejected_messages_total{reason=\"term\"} 3")
        );
    }
}
