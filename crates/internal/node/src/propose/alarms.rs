//! Alarms that a member raises and disarms by itself.

use futures::future::BoxFuture;
use stentor_proto::etcdserverpb::AlarmRequest;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::Alarm;
use tracing::warn;

use super::Proposer;

impl Proposer {
    /// Raises an alarm, unless it is already active. The future is boxed, so that it doesn't enlarge that of every put.
    pub(crate) fn raise_alarm(&self, alarm: Alarm) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.local.view().all_alarms().any(|active| active == alarm) {
                return;
            }

            let member = format!("{:x}", alarm.member_id);
            warn!(
                member,
                alarm = alarm.kind.to_wire().as_str_name(),
                "raising an alarm"
            );
            self.change_alarm(AlarmAction::Activate, alarm).await;
        })
    }

    /// Activates or deactivates an alarm. A failure is only logged.
    pub(crate) async fn change_alarm(&self, action: AlarmAction, alarm: Alarm) {
        let request = AlarmRequest {
            action: action.into(),
            member_id: alarm.member_id,
            alarm: alarm.kind.to_wire().into(),
        };
        if let Err(error) = self.propose(0, Op::Alarm(request)).await {
            warn!(%error, "can't raise or disarm an alarm");
        }
    }
}
