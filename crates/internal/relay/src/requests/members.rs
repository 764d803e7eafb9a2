//! Hides the source's members from clients, who can neither list nor administer them.

use axum::body::Body;
use http::Response;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, Member, MemberListResponse};
use tonic::Status;

use super::{CallResult, RelayLayer, UnaryCall, messages};

impl RelayLayer {
    /// Lists the relay as the only member, as etcd's gRPC proxy does. Patroni and Go clients with `AutoSyncInterval`
    /// replace their endpoints with this list.
    pub(super) fn member_list(&self) -> Response<Body> {
        let local = &self.relay.node().local;
        let relay = Member {
            id: local.identity.member_id,
            name: local.settings.name.clone(),
            client_ur_ls: local
                .settings
                .advertise_client_urls
                .iter()
                .map(ToString::to_string)
                .collect(),
            ..Member::default()
        };

        messages::respond(&MemberListResponse {
            header: Some(local.header_without_revision()),
            members: vec![relay],
        })
    }

    /// Forwards a call that lists alarms, and refuses any other: raising an alarm would stop the source's writes.
    pub(super) async fn alarm(&self, call: &UnaryCall) -> CallResult {
        let request = messages::decode::<AlarmRequest>(call.received.body());
        let only_lists = request.is_some_and(|request| request.action == AlarmAction::Get as i32);
        if !only_lists {
            return Err(self.administration_refusal());
        }

        Ok(self.forward(call.request(), Purpose::Call).await)
    }

    /// Returns the error for a call that would change how the source runs.
    pub(super) fn administration_refusal(&self) -> Status {
        let source = self.relay.source().endpoints().join(",");
        Status::failed_precondition(format!(
            "stentor: this is a relay, which has no other members, and doesn't administer its source. If you mean to \
             change that cluster, call it directly at {source}"
        ))
    }
}
