//! Makes the source refuse writes, by a CORRUPT alarm with a member id of our choice.
//!
//! Unlike NOSPACE, this alarm also stops deletions, compactions and the expiry of leases.

use std::convert::Infallible;
use std::time::Duration;

use stentor_client::raw::Client;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::error::PromoteError;
use crate::relay::Relay;

/// Delay before another attempt to disarm the alarm.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Raises the alarm. Afterwards, the connected member has applied the last change of keys and leases.
pub(super) async fn raise(source: &Client, id: u64) -> Result<(), PromoteError> {
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Corrupt.into();
    source.call(AlarmRequest { action, member_id: id, alarm }).await?;
    Ok(())
}

/// Checks that the source has no CORRUPT alarm but `own`, and that `own` is still raised. If two relays raise their
/// alarms at the same time, at least one of them sees that of the other.
pub(super) async fn check(source: &Client, own: Option<u64>) -> Result<(), PromoteError> {
    let mut alarms = source.call(AlarmRequest::default()).await?.alarms;
    alarms.retain(|alarm| alarm.alarm() == AlarmType::Corrupt);
    match alarms.iter().find(|alarm| Some(alarm.member_id) != own) {
        Some(other) => Err(PromoteError::SourceAlarm(other.member_id)),
        None if own.is_some() && alarms.is_empty() => Err(PromoteError::Changed("its alarm was disarmed")),
        None => Ok(()),
    }
}

/// Aborts an attempt and disarms its alarm, unless the cluster was promoted. Any member may call this at any time.
pub(super) async fn undo(relay: &Relay, id: u64) -> Result<(), PromoteError> {
    let node = relay.node();
    let source = relay.source().client();
    // The source may accept writes again only when the attempt can no longer be completed.
    if node.promotion.advance(Step::Abort(id)).await?.phase() == Phase::Promoted {
        return Ok(());
    }
    for alarm in source.alarm_list().await?.into_iter().filter(|alarm| alarm.member.get() == id) {
        source.alarm_disarm(alarm).await?;
    }
    // Resume comes last: `undo_abandoned` tries again only while the phase is Aborting.
    node.promotion.advance(Step::Resume(id)).await?;
    info!("the promotion was aborted: the source accepts writes");
    Ok(())
}

/// Undoes attempts that don't end in time, because their member has crashed or lost the source.
pub(super) async fn undo_abandoned(relay: &Relay) -> Infallible {
    let node = relay.node();
    let at_start = node.promotion.state();
    loop {
        let seen = node.promotion.wait_for(|state| matches!(state.phase(), Phase::Promoting | Phase::Aborting)).await;
        // These times only avoid aborting an attempt that would succeed. Safety doesn't depend on them.
        let is_running = seen.phase() == Phase::Promoting && seen != at_start;
        let patience = if is_running { node.local.settings.time_limit() } else { RETRY_DELAY };
        if timeout(patience, node.promotion.wait_for(|state| state != seen)).await.is_err()
            && let Err(error) = undo(relay, seen.fence_id).await
        {
            warn!(%error, "can't undo a failed promotion, so the source may refuse writes: retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}
