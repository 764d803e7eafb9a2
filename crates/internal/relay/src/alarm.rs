//! Notices that the source has a CORRUPT alarm: another relay has taken over from it, or it is damaged. It still
//! answers reads then, but its data can't be relied on.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_client::ErrorKind;
use stentor_client::admin::AlarmKind;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::StatusRequest;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::relay::Relay;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum age of the last check on which a linearizable read relies.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(2);

/// Maximum time for a check.
const CHECK_TIME: Duration = Duration::from_secs(5);

/// The checks for an alarm. Their result is in [`Status::is_fenced`](crate::Status::is_fenced).
#[derive(Default)]
pub(crate) struct AlarmChecks {
    /// Start of the last check that was answered.
    checked_at: parking_lot::Mutex<Option<Instant>>,
    /// Held during a check, which all waiting callers share.
    turn: tokio::sync::Mutex<()>,
    has_warned: AtomicBool,
}

impl Relay {
    /// Checks that the source had no CORRUPT alarm at most `max_age` ago. Cancel safe.
    ///
    /// # Errors
    /// Returns `NoLeader` if it has one or doesn't answer, so that clients try their other endpoints.
    pub(crate) async fn ensure_unfenced(&self, max_age: Duration) -> Result<(), EtcdError> {
        let arrived_at = Instant::now();
        let is_current = || self.alarms.checked_at.lock().is_some_and(|at| at + max_age > arrived_at);
        if !is_current() {
            let checking = async {
                let _turn = self.alarms.turn.lock().await;
                if is_current() { Some(()) } else { check(self).await }
            };
            timeout(CHECK_TIME, checking).await.ok().flatten().ok_or(EtcdError::NoLeader)?;
        }
        if self.status().borrow().is_fenced { Err(EtcdError::NoLeader) } else { Ok(()) }
    }
}

/// Checks periodically, so that reads needn't wait for it, and probes show the result.
pub(crate) async fn poll(relay: &Relay) -> Infallible {
    loop {
        sleep(INTERVAL).await;
        // The result is recorded.
        let _ = relay.ensure_unfenced(INTERVAL / 2).await;
    }
}

/// Asks the source, and records the result. Returns `None` if it doesn't answer.
fn check(relay: &Relay) -> BoxFuture<'_, Option<()>> {
    Box::pin(async move {
        let asked_at = Instant::now();
        let was_fenced = relay.status().borrow().is_fenced;
        let is_fenced = is_fenced(relay, was_fenced).await?;
        relay.set_fenced(is_fenced);
        *relay.alarms.checked_at.lock() = Some(asked_at);
        match (was_fenced, is_fenced) {
            (false, true) => warn!(
                "the source has a CORRUPT alarm, so linearizable reads fail: if another relay has taken over from it, \
                 set --source to that one"
            ),
            (true, false) => info!("the CORRUPT alarm of the source was disarmed"),
            _ => {}
        }
        Some(())
    })
}

async fn is_fenced(relay: &Relay, was_fenced: bool) -> Option<bool> {
    let client = relay.source().client();
    let node = relay.node();
    let is_refusal = |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::Unauthenticated);
    // etcd writes a log entry to list alarms, but not for its status. That may be outdated, however.
    let is_in_status = match client.pooled_read(StatusRequest {}).await {
        Ok(status) => {
            let has_alarm = status.errors.iter().any(|error| error.contains("CORRUPT"));
            if !has_alarm && !was_fenced && status.leader != 0 {
                return Some(false);
            }
            Some(has_alarm)
        }
        Err(error) if is_refusal(error.kind()) => None,
        Err(_) => return None,
    };
    let mut alarms = match client.alarm_list().await {
        Ok(alarms) => alarms,
        Err(error) if is_refusal(error.kind()) => {
            if is_in_status.is_none() && !relay.alarms.has_warned.swap(true, Ordering::Relaxed) {
                warn!(%error, "can't notice if another relay takes over: --source-user may not list alarms");
            }
            return Some(is_in_status == Some(true));
        }
        Err(_) => return None,
    };
    alarms.retain(|alarm| alarm.kind == AlarmKind::Corrupt);
    if !alarms.is_empty() {
        // Another member of this relay may just have begun a promotion.
        node.reads.catch_up().await.ok()?;
    }
    let own = node.promotion.state().fence_id;
    Some(alarms.iter().any(|alarm| own == 0 || alarm.member.get() != own))
}
