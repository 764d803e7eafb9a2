//! Keeps the source's members out of the reach of clients: they can't administer them, and don't learn of them.

use axum::body::Body;
use http::Response;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, Member, MemberListResponse};
use tonic::Status;

use super::{Call, CallResult, Requests, messages};

impl Requests {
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

    /// Forwards a call that lists alarms. Raising one would stop the source's writes.
    pub(super) async fn alarm(&self, call: &Call) -> CallResult {
        let request = messages::decode::<AlarmRequest>(call.received.body());
        match request.is_some_and(|request| request.action == AlarmAction::Get as i32) {
            true => Ok(self.forward(call.request(), Purpose::Call).await),
            false => Err(self.refusal()),
        }
    }

    /// Returns the error for a call that would change how the source runs.
    pub(super) fn refusal(&self) -> Status {
        let source = self.relay.source().endpoints().join(",");
        Status::failed_precondition(format!(
            "stentor: this is a relay, which has no other members, and doesn't administer its source. If you mean to \
             change that cluster, call it directly at {source}"
        ))
    }
}
