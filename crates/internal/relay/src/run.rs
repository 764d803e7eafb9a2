//! Background work of a relay: the leader copies, and every member verifies its copy and measures its lag.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_node::ProposeError;
use stentor_proto::EtcdError;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::copy::{self, CopyError};
use crate::promotion::inherited;
use crate::relay::{MAX_LAG, Relay};
use crate::{alarm, verify};

/// Time between two measurements, and before a retry.
const INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which this member forgets forwarded leases that have ended.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);

/// Time in which cancelled watchers are told so, before the member stops.
const CANCEL_TIME: Duration = Duration::from_millis(500);

/// Time after the first failed call to the source at which the leader lets another member copy.
const HAND_OVER_DELAY: Duration = Duration::from_secs(10);

/// Time after a promotion in which calls and watchers that use the source can finish.
const CLOSE_DELAY: Duration = Duration::from_secs(60);

impl Relay {
    /// Copies the source's changes into the local store, until that is no longer possible. Run it exactly once. It
    /// stops when the future is dropped. After a promotion, it never returns.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, CopyError> {
        Box::pin(async move {
            let error = run(&self).await;
            self.set_connected(false);
            if self.is_copy_given_up() {
                sleep(CANCEL_TIME).await;
            }
            error
        })
    }
}

/// Copies the source until that fails. Never returns after a promotion.
async fn run(relay: &Relay) -> CopyError {
    let node = relay.node();
    let mut cause = None;
    let last = tokio::select! {
        biased;
        state = node.promotion.wait_for(|state| matches!(state.phase(), Phase::Promoted | Phase::Outdated)) => state,
        error = copy_as_leader(relay, &mut cause) => return error,
        never = poll_source(relay) => match never {},
        never = alarm::poll(relay) => match never {},
        never = report_lag(relay) => match never {},
        never = clean_up(relay) => match never {},
    };
    relay.verification.interrupted();
    if last.phase() == Phase::Outdated {
        return cause.unwrap_or(CopyError::Outdated);
    }
    info!(revision = last.revision, "promoted: this member is no longer a relay");
    relay.wake_watchers();
    relay.set_ready();
    relay.set_connected(false);
    relay.metrics.set_lag(Default::default());
    tokio::join!(inherited::release(relay), sleep(CLOSE_DELAY));
    // This fails only for clients that have leases.
    let _ = relay.source().client().close().await;
    std::future::pending().await
}

/// Verifies the copy, and copies changes whenever this member is the leader. If a new copy is needed, stores the reason
/// in `cause` and proposes to discard the old one, which the log refuses after a promotion. Returns other errors.
async fn copy_as_leader(relay: &Relay, cause: &mut Option<CopyError>) -> CopyError {
    let node = relay.node();
    // Set in the first term as leader: true if the store already had a complete copy.
    let mut had_copy = None;
    loop {
        let term = node.leadership.leader_term();
        let watching = async {
            if term.is_none() {
                match verify::watch_as_follower(relay).await {}
            }
            // The store must first contain everything that earlier leaders have copied.
            if let Err(halt) = node.leadership.caught_up().await {
                return halt.into();
            }
            had_copy.get_or_insert(node.view().compacted().is_some());
            let Err(error) = copy::run(relay).await;
            error
        };
        let ended = tokio::select! {
            biased;
            () = node.leadership.leader_term_changed(term) => None,
            error = watching => Some(error),
            error = verify::run(relay) => Some(error),
        };
        if matches!(ended, Some(CopyError::Replaced(_) | CopyError::Restored(_))) {
            // Watchers have seen changes that the source has lost, and would resume without noticing.
            relay.give_up_copy(relay.revision().next().next());
        }
        relay.verification.interrupted();
        let Some(error) = ended else { continue };
        if !error.needs_new_copy() {
            return error;
        }
        if relay.source().keeps_diverged_copy {
            match error {
                CopyError::Replaced(_) | CopyError::Restored(_) => {
                    warn!(%error, "can't continue the copy");
                    return CopyError::Diverged;
                }
                // A new copy that never caught up must not take the place of the previous one.
                CopyError::Compacted if had_copy == Some(true) || relay.status().borrow().is_ready => {
                    relay.set_connected(false);
                    // An interrupted promotion is undone first, since only this copy knows its fence.
                    node.promotion.wait_for(|state| state.phase() == Phase::Relaying).await;
                    return CopyError::Unverifiable;
                }
                _ => {}
            }
        }
        relay.set_connected(false);
        *cause = Some(error);
        match node.promotion.advance(Step::Discard(true)).await {
            Err(ProposeError::Halted(halt)) if !halt.is_transient() => return halt.into(),
            Err(error @ ProposeError::Etcd(EtcdError::Stopped)) => return CopyError::Refused(error),
            _ => sleep(INTERVAL).await,
        }
    }
}

/// Asks the source for its revision, since a watch that is behind doesn't show how far. This also determines the state
/// of the members that don't copy.
async fn poll_source(relay: &Relay) -> Infallible {
    let node = relay.node();
    let mut needed = None;
    let mut failing_since = None;
    loop {
        sleep(INTERVAL).await;
        let asked_at = Instant::now();
        let newest = timeout(MAX_LAG, relay.source().newest()).await.ok().and_then(Result::ok);
        let newest = newest.filter(|newest| newest.cluster_id() == node.identity().cluster_id);
        relay.contact.set_reachable(newest.is_some());
        if let Some(newest) = &newest {
            relay.source_answered(asked_at);
            relay.saw(newest.revision());
            needed.get_or_insert(newest.revision());
        }
        let is_leader = node.leadership.leader_term().is_some();
        failing_since = (is_leader && newest.is_none()).then(|| failing_since.unwrap_or_else(Instant::now));
        if failing_since.take_if(|since| since.elapsed() >= HAND_OVER_DELAY).is_some() {
            // Another member may be able to reach the source.
            node.leadership.transfer(INTERVAL).await;
        }
        if !is_leader {
            relay.set_connected(newest.is_some() && node.leadership.leader().is_some());
            if relay.verification.is_verified() && needed.is_some_and(|needed| relay.revision() >= needed) {
                relay.set_ready();
            }
        }
    }
}

/// Updates the metrics of the lag, and logs when the copy falls behind and when it has caught up.
async fn report_lag(relay: &Relay) -> Infallible {
    let mut is_behind = false;
    loop {
        sleep(INTERVAL).await;
        let lag = relay.lag();
        let status = *relay.status().borrow();
        relay.metrics.set_lag(lag);
        relay.update_connection();
        let lag_revisions = lag.revisions;
        let lag_ms = lag.time.as_millis() as u64;
        if !is_behind && status.is_ready && lag.time >= MAX_LAG {
            warn!(lag_revisions, lag_ms, connected = status.is_connected, "falling behind the source");
            is_behind = true;
        } else if is_behind && lag.time < INTERVAL {
            info!(lag_revisions, lag_ms, "caught up with the source");
            is_behind = false;
        }
    }
}

async fn clean_up(relay: &Relay) -> Infallible {
    loop {
        sleep(CLEAN_UP_INTERVAL).await;
        relay.contact.forget_ended_leases();
    }
}
