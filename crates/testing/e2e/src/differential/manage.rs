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
        let alarm = |action: AlarmAction| {
            let alarm = if action == AlarmAction::Get {
                AlarmType::None
            } else {
                AlarmType::Nospace
            };
            with(
                by,
                AlarmRequest {
                    action: action.into(),
                    member_id: 0,
                    alarm: alarm.into(),
                },
            )
        };
        let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
        match self {
            ManagementCall::Status => maintenance
                .status(with(by, StatusRequest {}))
                .await
                .map(drop),
            ManagementCall::MemberList => cluster
                .member_list(with(by, MemberListRequest { linearizable: true }))
                .await
                .map(drop),
            ManagementCall::ListAlarms => {
                maintenance.alarm(alarm(AlarmAction::Get)).await.map(drop)
            }
            ManagementCall::DisarmAlarms => maintenance
                .alarm(alarm(AlarmAction::Deactivate))
                .await
                .map(drop),
            ManagementCall::ActivateAlarm => maintenance
                .alarm(alarm(AlarmAction::Activate))
                .await
                .map(drop),
            ManagementCall::Defragment => maintenance
                .defragment(with(by, DefragmentRequest {}))
                .await
                .map(drop),
            ManagementCall::Hash => maintenance.hash(with(by, HashRequest {})).await.map(drop),
            ManagementCall::Snapshot => {
                let mut snapshot = maintenance
                    .snapshot(with(by, SnapshotRequest {}))
                    .await?
                    .into_inner();
                while snapshot.message().await?.is_some() {}
                Ok(())
            }
            ManagementCall::MoveLeader => maintenance
                .move_leader(with(by, MoveLeaderRequest { target_id: 1 }))
                .await
                .map(drop),
            // Not a version, so that the request changes nothing.
            ManagementCall::Downgrade => maintenance
                .downgrade(with(
                    by,
                    DowngradeRequest {
                        action: 0,
                        version: "none".into(),
                    },
                ))
                .await
                .map(drop),
            ManagementCall::MemberAdd => cluster
                .member_add(with(
                    by,
                    MemberAddRequest {
                        peer_ur_ls,
                        is_learner: true,
                    },
                ))
                .await
                .map(drop),
            ManagementCall::MemberRemove => cluster
                .member_remove(with(by, MemberRemoveRequest { id: 1 }))
                .await
                .map(drop),
            ManagementCall::MemberUpdate => cluster
                .member_update(with(by, MemberUpdateRequest { id: 1, peer_ur_ls }))
                .await
                .map(drop),
            ManagementCall::MemberPromote => cluster
                .member_promote(with(by, MemberPromoteRequest { id: 1 }))
                .await
                .map(drop),
        }
    }
}
