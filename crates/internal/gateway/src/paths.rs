//! The HTTP paths of the methods. A method may have several.

/// Paths below `/v3/` with their gRPC methods.
pub(crate) const PATHS: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
    ("history/resolve", "/stentor.history.v1.History/Resolve"),
    ("history/versions", "/stentor.history.v1.History/Versions"),
    ("history/range", "/stentor.history.v1.History/RangeAt"),
    ("history/diff", "/stentor.history.v1.History/Diff"),
    ("history/changes", "/stentor.history.v1.History/Changes"),
    ("history/browse", "/stentor.history.v1.History/Browse"),
    ("introspection/watchers", "/stentor.introspection.v1.Introspection/Watchers"),
    ("introspection/top", "/stentor.introspection.v1.Introspection/Top"),
    ("introspection/members", "/stentor.introspection.v1.Introspection/Replication"),
];

/// HTTP clients receive errors of these services without their codes, as in etcd.
pub(crate) const WITHOUT_CODES: [&str; 2] = ["/v3lockpb.Lock/", "/v3electionpb.Election/"];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use stentor_proto::methods::METHODS;

    use super::*;

    #[test]
    fn every_method_has_a_path() {
        let without_path = ["stentor.relay.v1.Relay", "stentor.peer.v1.Peer"];
        let methods = METHODS.iter().filter(|method| !without_path.contains(&method.service));
        let methods: BTreeSet<_> =
            methods.map(|method| method.path).filter(|path| !path.ends_with("/RangeStream")).collect();
        let with_path: BTreeSet<_> = PATHS.iter().map(|(_, method)| *method).collect();
        assert_eq!(with_path, methods);
        let paths: BTreeSet<_> = PATHS.iter().map(|(path, _)| *path).collect();
        assert_eq!((paths.len(), PATHS.len()), (60, 60));
    }
}
