//! Metrics of the other members: traffic to and from each one, and replication progress.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_proto::peerpb::FollowerProgress;

use super::{NetworkMetrics, PeerLabel, Register as _};

/// Counters of traffic to a member.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) bytes: Counter,
    /// Messages that were not sent.
    pub(crate) failures: Counter,
}

impl NetworkMetrics {
    /// Returns the counters of traffic to a member.
    pub(crate) fn outgoing(&self, to: u64) -> Outgoing {
        let label = [("To", format!("{to:x}"))];
        Outgoing {
            bytes: self.peer_sent_bytes.get_or_create_owned(&label),
            failures: self.peer_sent_failures.get_or_create_owned(&label),
        }
    }

    /// Returns the counter of bytes received from a member.
    pub(crate) fn incoming(&self, from: u64) -> Counter {
        self.peer_received_bytes
            .get_or_create_owned(&[("From", format!("{from:x}"))])
    }

    /// Publishes whether each of these members can be reached, and removes the metrics of all others.
    pub(crate) fn set_members(&self, own_id: u64, members: impl Iterator<Item = (u64, bool)>) {
        self.known_peers.clear();
        self.active_peers.clear();

        for (id, is_active) in members {
            let labels = [
                ("Local", format!("{own_id:x}")),
                ("Remote", format!("{id:x}")),
            ];
            self.known_peers.get_or_create(&labels).set(1);
            if id != own_id {
                self.active_peers
                    .get_or_create(&labels)
                    .set(is_active.into());
            }
        }
    }

    /// Records the round-trip time of a call to another member.
    pub(crate) fn round_trip(&self, to: u64, took: Duration) {
        self.peer_round_trip_time
            .get_or_create(&[("To", format!("{to:x}"))])
            .observe(took.as_secs_f64());
    }

    /// Counts a rejected message from another member.
    pub(crate) fn rejected(&self, reason: &'static str) {
        self.rejected_peer_messages
            .get_or_create(&[("reason", reason)])
            .inc();
    }
}

/// Replication progress of the other members. Only the leader reports it.
#[derive(Debug)]
pub struct FollowerMetrics {
    matched: Family<PeerLabel, Gauge>,
    missing: Family<PeerLabel, Gauge>,
    published_ids: Mutex<Vec<u64>>,
}

impl FollowerMetrics {
    pub(super) fn new(registry: &mut Registry) -> FollowerMetrics {
        FollowerMetrics {
            matched: registry.add(
                "stentor_follower_matched_index",
                "Index of the last log entry that each follower has acknowledged (leader only)",
            ),
            missing: registry.add(
                "stentor_follower_missing_entries",
                "Number of committed log entries that each follower has not acknowledged yet (leader only)",
            ),
            published_ids: Mutex::default(),
        }
    }

    /// Publishes the progress of these followers, and removes the metrics of all others.
    pub(crate) fn set(&self, committed: u64, followers: &[FollowerProgress]) {
        let mut published_ids = self.published_ids.lock();
        for &id in published_ids.iter() {
            if !followers.iter().any(|follower| follower.id == id) {
                let label = member_label(id);
                self.matched.remove(&label);
                self.missing.remove(&label);
            }
        }

        for follower in followers {
            let label = member_label(follower.id);
            let missing = committed.saturating_sub(follower.matched);
            self.matched
                .get_or_create(&label)
                .set(follower.matched as i64);
            self.missing.get_or_create(&label).set(missing as i64);
        }
        *published_ids = followers.iter().map(|follower| follower.id).collect();
    }
}

fn member_label(id: u64) -> PeerLabel {
    [("member", format!("{id:x}"))]
}

#[cfg(test)]
mod tests {
    use super::super::tests::{metrics, text};
    use super::*;

    #[test]
    fn only_existing_members_have_metrics() {
        let (registry, metrics) = metrics();
        let follower = |id, matched| FollowerProgress {
            id,
            matched,
            recent: true,
        };
        metrics
            .followers
            .set(9, &[follower(0xa, 4), follower(0xb, 10)]);
        metrics.followers.set(9, &[follower(0xb, 10)]);
        let text = text(&registry);
        let shown: Vec<_> = text
            .lines()
            .filter(|line| line.starts_with("stentor_follower_"))
            .collect();
        let expected = [
            "stentor_follower_matched_index{member=\"b\"} 10",
            "stentor_follower_missing_entries{member=\"b\"} 0",
        ];
        assert_eq!(shown, expected);
    }
}
