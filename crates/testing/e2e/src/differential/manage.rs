//! Calls of the services Cluster and Maintenance. Their responses depend on the server, so only refusals are compared.

use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, DowngradeRequest, HashRequest, MemberAddRequest,
    MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest, SnapshotRequest, StatusRequest,
};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::side::with;
use crate::client::Client;

/// A call that manages the server or the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub(crate) enum ManagementCall {
    Status,
    MemberList,
    ListAlarms,
    DisarmAlarms,
    Defragment,
    Hash,
    Snapshot,
    ActivateAlarm,
    MoveLeader,
    Downgrade,
    MemberAdd,
    MemberRemove,
    MemberUpdate,
    MemberPromote,
}

impl ManagementCall {
    /// Calls without side effects, sent on behalf of every user.
    pub(crate) const HARMLESS: &[ManagementCall] = &[
        ManagementCall::Status,
        ManagementCall::MemberList,
        ManagementCall::ListAlarms,
        ManagementCall::DisarmAlarms,
        ManagementCall::Defragment,
        ManagementCall::Hash,
        ManagementCall::Snapshot,
    ];
    /// Calls that must be refused, or they would end the comparison.
    pub(crate) const TO_REFUSE: &[ManagementCall] = &[
        ManagementCall::ActivateAlarm,
        ManagementCall::MoveLeader,
        ManagementCall::Downgrade,
        ManagementCall::MemberAdd,
        ManagementCall::MemberRemove,
        ManagementCall::MemberUpdate,
        ManagementCall::MemberPromote,
    ];

    /// Returns the name under which coverage counts the call.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            ManagementCall::Status => "Status",
            ManagementCall::MemberList => "MemberList",
            ManagementCall::ListAlarms => "Alarm list",
            ManagementCall::DisarmAlarms => "Alarm disarm",
            ManagementCall::Defragment => "Defragment",
            ManagementCall::Hash => "Hash",
            ManagementCall::Snapshot => "Snapshot",
            ManagementCall::ActivateAlarm => "Alarm activate",
            ManagementCall::MoveLeader => "MoveLeader",
            ManagementCall::Downgrade => "Downgrade",
            ManagementCall::MemberAdd => "MemberAdd",
            ManagementCall::MemberRemove => "MemberRemove",
            ManagementCall::MemberUpdate => "MemberUpdate",
            ManagementCall::MemberPromote => "MemberPromote",
        }
    }

    /// Sends the call with this metadata.
    ///
    /// # Errors
    /// The server refuses it.
    pub(crate) async fn send(self, client: &mut Client, by: &MetadataMap) -> Result<(), Status> {
        let Client {
            maintenance,
            cluster,
            ..
        } = client;
        let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];

        match self {
            ManagementCall::Status => {
                maintenance.status(with(by, StatusRequest {})).await?;
            }
            ManagementCall::MemberList => {
                let request = MemberListRequest { linearizable: true };
                cluster.member_list(with(by, request)).await?;
            }
            ManagementCall::ListAlarms => {
                let request = alarm(AlarmAction::Get, AlarmType::None);
                maintenance.alarm(with(by, request)).await?;
            }
            ManagementCall::DisarmAlarms => {
                let request = alarm(AlarmAction::Deactivate, AlarmType::Nospace);
                maintenance.alarm(with(by, request)).await?;
            }
            ManagementCall::ActivateAlarm => {
                let request = alarm(AlarmAction::Activate, AlarmType::Nospace);
                maintenance.alarm(with(by, request)).await?;
            }
            ManagementCall::Defragment => {
                maintenance
                    .defragment(with(by, DefragmentRequest {}))
                    .await?;
            }
            ManagementCall::Hash => {
                maintenance.hash(with(by, HashRequest {})).await?;
            }
            ManagementCall::Snapshot => {
                let request = with(by, SnapshotRequest {});
                let mut snapshot = maintenance.snapshot(request).await?.into_inner();
                while snapshot.message().await?.is_some() {}
            }
            ManagementCall::MoveLeader => {
                let request = MoveLeaderRequest { target_id: 1 };
                maintenance.move_leader(with(by, request)).await?;
            }
            ManagementCall::Downgrade => {
                // The version is invalid, so that the request changes nothing.
                let request = DowngradeRequest {
                    action: 0,
                    version: "none".into(),
                };
                maintenance.downgrade(with(by, request)).await?;
            }
            ManagementCall::MemberAdd => {
                let request = MemberAddRequest {
                    peer_ur_ls,
                    is_learner: true,
                };
                cluster.member_add(with(by, request)).await?;
            }
            ManagementCall::MemberRemove => {
                let request = MemberRemoveRequest { id: 1 };
                cluster.member_remove(with(by, request)).await?;
            }
            ManagementCall::MemberUpdate => {
                let request = MemberUpdateRequest { id: 1, peer_ur_ls };
                cluster.member_update(with(by, request)).await?;
            }
            ManagementCall::MemberPromote => {
                let request = MemberPromoteRequest { id: 1 };
                cluster.member_promote(with(by, request)).await?;
            }
        }
        Ok(())
    }
}

fn alarm(action: AlarmAction, alarm: AlarmType) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id: 0,
        alarm: alarm.into(),
    }
}
