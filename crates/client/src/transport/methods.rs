//! The unary methods that the client calls, by the types of their requests.

use prost::Message;
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::{introspectionpb, relaypb};

/// The request of a unary method.
pub trait Unary: Message + 'static {
    /// The response.
    type Response: Message + Default + 'static;

    /// Path of the method, such as `/etcdserverpb.KV/Range`.
    const PATH: &'static str;

    /// Returns the header of a response, if it has one.
    fn header(_response: &Self::Response) -> Option<ResponseHeader> {
        None
    }
}

impl Unary for relaypb::StatusRequest {
    type Response = relaypb::StatusResponse;

    const PATH: &'static str = "/stentor.relay.v1.Relay/RelayStatus";
}

impl Unary for introspectionpb::OriginRequest {
    type Response = introspectionpb::OriginResponse;

    const PATH: &'static str = "/stentor.introspection.v1.Introspection/Origin";
}

macro_rules! methods {
    ($($service:literal in $package:ident { $($method:ident($request:ident) -> $response:ident;)* })*) => {
        $($(impl Unary for stentor_proto::$package::$request {
            type Response = stentor_proto::$package::$response;

            const PATH: &'static str = concat!("/", $service, "/", stringify!($method));

            fn header(response: &Self::Response) -> Option<ResponseHeader> {
                response.header
            }
        })*)*

        /// The path, the request and the response of each method.
        #[cfg(test)]
        const METHODS: &[(&str, &str, &str)] =
            &[$($((stentor_proto::$package::$request::PATH, stringify!($request), stringify!($response))),*),*];
    };
}

methods! {
    "etcdserverpb.KV" in etcdserverpb {
        Range(RangeRequest) -> RangeResponse;
        Put(PutRequest) -> PutResponse;
        DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse;
        Txn(TxnRequest) -> TxnResponse;
        Compact(CompactionRequest) -> CompactionResponse;
    }
    "etcdserverpb.Lease" in etcdserverpb {
        LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse;
        LeaseRevoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
        LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
        LeaseLeases(LeaseLeasesRequest) -> LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster" in etcdserverpb {
        MemberAdd(MemberAddRequest) -> MemberAddResponse;
        MemberRemove(MemberRemoveRequest) -> MemberRemoveResponse;
        MemberUpdate(MemberUpdateRequest) -> MemberUpdateResponse;
        MemberList(MemberListRequest) -> MemberListResponse;
        MemberPromote(MemberPromoteRequest) -> MemberPromoteResponse;
    }
    "etcdserverpb.Maintenance" in etcdserverpb {
        Alarm(AlarmRequest) -> AlarmResponse;
        Status(StatusRequest) -> StatusResponse;
        Defragment(DefragmentRequest) -> DefragmentResponse;
        HashKV(HashKvRequest) -> HashKvResponse;
        MoveLeader(MoveLeaderRequest) -> MoveLeaderResponse;
    }
    "etcdserverpb.Auth" in etcdserverpb {
        AuthEnable(AuthEnableRequest) -> AuthEnableResponse;
        AuthDisable(AuthDisableRequest) -> AuthDisableResponse;
        AuthStatus(AuthStatusRequest) -> AuthStatusResponse;
        Authenticate(AuthenticateRequest) -> AuthenticateResponse;
        UserAdd(AuthUserAddRequest) -> AuthUserAddResponse;
        UserGet(AuthUserGetRequest) -> AuthUserGetResponse;
        UserList(AuthUserListRequest) -> AuthUserListResponse;
        UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
        UserChangePassword(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
        UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
        RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse;
        RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse;
        RoleList(AuthRoleListRequest) -> AuthRoleListResponse;
        RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
        RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
        RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
    }
    "stentor.freeze.v1.Freeze" in freezepb {
        Freeze(FreezeRequest) -> FreezeResponse;
    }
    "stentor.history.v1.History" in historypb {
        Resolve(ResolveRequest) -> ResolveResponse;
        Versions(VersionsRequest) -> VersionsResponse;
        RangeAt(RangeAtRequest) -> RangeAtResponse;
        Diff(DiffRequest) -> DiffResponse;
        Changes(ChangesRequest) -> ChangesResponse;
        Search(SearchRequest) -> SearchResponse;
    }
    "stentor.introspection.v1.Introspection" in introspectionpb {
        Watchers(WatchersRequest) -> WatchersResponse;
        Top(TopRequest) -> TopResponse;
        Clients(ClientsRequest) -> ClientsResponse;
        Replication(ReplicationRequest) -> ReplicationResponse;
        Diagnostics(DiagnosticsRequest) -> DiagnosticsResponse;
        Epochs(EpochsRequest) -> EpochsResponse;
        ReadAccess(ReadAccessRequest) -> ReadAccessResponse;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the last part of a path in lower case, since Rust spells `HashKVRequest` as `HashKvRequest`.
    fn name(path: &str) -> String {
        path.rsplit('.').next().unwrap().to_lowercase()
    }

    #[test]
    fn all_methods_match_the_protocol() {
        let descriptors = prost_types::FileDescriptorSet::decode(stentor_proto::FILE_DESCRIPTORS);
        let mut declared = Vec::new();
        for file in descriptors.unwrap().file {
            for service in &file.service {
                for method in service
                    .method
                    .iter()
                    .filter(|method| !method.server_streaming())
                {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    declared.push((path, name(method.input_type()), name(method.output_type())));
                }
            }
        }

        for &(path, request, response) in METHODS {
            assert!(
                declared.contains(&(path.to_owned(), name(request), name(response))),
                "{path}"
            );
        }
    }
}
