//! Notices members that this one can connect to, but that can't connect back.
//!
//! Messages travel only on connections that their sender has opened, so such a pair can't work together. Only this side
//! can tell: to the other member, this one looks as if it were down.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use crate::local_state::LocalState;

/// Interval at which the warning about a member is repeated.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The number of open streams of messages from each member.
#[derive(Default)]
pub(crate) struct IncomingStreams(watch::Sender<BTreeMap<u64, usize>>);

impl IncomingStreams {
    /// Counts a stream until the result is dropped.
    pub(crate) fn register(&self, from: u64) -> impl Sized {
        self.0
            .send_modify(|open| *open.entry(from).or_default() += 1);
        scopeguard::guard(&self.0, move |streams| {
            streams.send_modify(|open| {
                open.entry(from).and_modify(|count| *count -= 1);
                open.retain(|_, count| *count > 0);
            })
        })
    }

    /// Warns whenever `peer` has no stream to this member for long, although it `is_reachable`.
    pub(super) async fn warn_while_missing(
        &self,
        local: &LocalState,
        peer: u64,
        is_reachable: impl Fn() -> bool,
    ) -> Infallible {
        // The member may first have to give up a silent connection.
        let reconnect_time = local.settings.time_limit() + local.settings.first_response_timeout();
        let mut streams = self.0.subscribe();
        let mut patience = reconnect_time;

        loop {
            // These waits can't fail, since `self` has the sender.
            let _ = streams.wait_for(|open| !open.contains_key(&peer)).await;
            let connected = streams.wait_for(|open| open.contains_key(&peer));
            if timeout(patience, connected).await.is_ok() {
                patience = reconnect_time;
            } else if is_reachable() {
                patience = LOG_INTERVAL;
                warn!(
                    help = "members need connections in both directions. Check this member's firewall, its certificate \
                            and its peer URL in `stentorctl member list`, and stop no other member until then",
                    "{} can't connect to this member, although this member can connect to it",
                    local.name_of(peer)
                );
            }
        }
    }
}
