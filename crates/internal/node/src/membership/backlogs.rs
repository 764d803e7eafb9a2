//! Sends this member's backlogs to the other members, so that writes are slowed wherever they arrive.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::peerpb::Backlogs;
use stentor_proto::peerpb::peer_call::Request;
use tokio::time::{Instant, sleep, timeout};

use super::Membership;

/// Minimum time between two broadcasts, and the timeout of each.
const INTERVAL: Duration = Duration::from_millis(100);

impl Membership {
    /// Broadcasts backlogs as they are reported. Never returns.
    pub(crate) async fn broadcast_backlogs(self: Arc<Self>) {
        let mut sent_at = Instant::now();
        loop {
            let backlogs = self.local.backpressure.next_own(&mut sent_at).await;
            if !backlogs.is_empty() {
                let request = Request::Backlogs(Backlogs {
                    member: self.local.id(),
                    backlogs,
                });
                let send = |member| self.backend.call(member, request.clone());
                let calls = join_all(self.local.other_members().into_iter().map(send));
                // A member that misses this request gets the next one.
                let _ = tokio::join!(timeout(INTERVAL, calls), sleep(INTERVAL));
            }
        }
    }
}
