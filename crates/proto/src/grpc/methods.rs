//! The table of the gRPC methods that clients can call, with all of their rules.
//!
//! Metrics, permissions, the audit log, relays and the JSON gateway read this table. A test fails if it differs from
//! the methods in `proto/`. The services for other members are not part of it.

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::grpc::method::{Audit, GrpcMethod, Handling, Learner, MethodAccess, MethodKind};

macro_rules! methods {
    ($($service:literal {
        $($name:literal $kind:ident $access:ident $audit:ident $learner:ident $relay:ident [$($json:literal),*])*
    })*) => {
        &[$($(GrpcMethod {
            service: $service,
            name: $name,
            path: concat!("/", $service, "/", $name),
            kind: MethodKind::$kind,
            access: MethodAccess::$access,
            audit: Audit::$audit,
            learner: Learner::$learner,
            relay_handling: Handling::$relay,
            json_paths: &[$($json),*],
        },)*)*]
    };
}

/// All methods, by service.
///
/// The columns are: name, [`MethodKind`], [`MethodAccess`], [`Audit`], [`Learner`], the [`Handling`] by a relay, and the
/// paths of the JSON gateway below `/v3/`.
pub static METHODS: &[GrpcMethod] = methods! {
    "etcdserverpb.KV" {
        // By default, a learner serves only serializable ranges, which the service checks.
        "Range"       Unary        ByService     Reads  Serves    Range       ["kv/range"]
        "RangeStream" ServerStream ByService     Reads  IfAllowed Range       []
        "Put"         Unary        ByService     Always Refuses   Write       ["kv/put"]
        "DeleteRange" Unary        ByService     Always Refuses   Write       ["kv/deleterange"]
        "Txn"         Unary        ByService     Always Refuses   Transaction ["kv/txn"]
        "Compact"     Unary        Administrator Always Refuses   Compaction  ["kv/compaction"]
    }
    "etcdserverpb.Watch" {
        "Watch" BidiStream ByService Reads IfAllowed Watch ["watch"]
    }
    "etcdserverpb.Lease" {
        "LeaseGrant"      Unary      User Always   Refuses Forward         ["lease/grant"]
        // For a relay this is a write, since it deletes the keys of the lease.
        "LeaseRevoke"     Unary      User Always   Refuses Write           ["lease/revoke", "kv/lease/revoke"]
        "LeaseKeepAlive"  BidiStream User Refusals Refuses ForwardRenewals ["lease/keepalive"]
        "LeaseTimeToLive" Unary      User Reads    Refuses Forward         ["lease/timetolive", "kv/lease/timetolive"]
        "LeaseLeases"     Unary      User Reads    Refuses Forward         ["lease/leases", "kv/lease/leases"]
    }
    "etcdserverpb.Cluster" {
        "MemberAdd"     Unary Administrator Always Refuses Refused    ["cluster/member/add"]
        "MemberRemove"  Unary Administrator Always Refuses Refused    ["cluster/member/remove"]
        "MemberUpdate"  Unary Administrator Always Refuses Refused    ["cluster/member/update"]
        "MemberList"    Unary User          Reads  Refuses MemberList ["cluster/member/list"]
        "MemberPromote" Unary Administrator Always Refuses Refused    ["cluster/member/promote"]
    }
    "etcdserverpb.Maintenance" {
        // Changing alarms needs the role `root`, which is checked when the change is applied.
        "Alarm"      Unary        User          Always Refuses Alarm          ["maintenance/alarm"]
        "Status"     Unary        User          Reads  Serves  Local          ["maintenance/status"]
        "Defragment" Unary        Administrator Always Refuses Administration ["maintenance/defragment"]
        "Hash"       Unary        Administrator Reads  Refuses Hash           ["maintenance/hash"]
        "HashKV"     Unary        Administrator Reads  Refuses Hash           ["maintenance/hashkv"]
        // Audited because it copies everything. Forwarded because a relay doesn't have the leases and users.
        "Snapshot"   ServerStream Administrator Always Serves  ForwardLarge   ["maintenance/snapshot"]
        "MoveLeader" Unary        Administrator Always Refuses Refused        ["maintenance/transfer-leadership"]
        "Downgrade"  Unary        Administrator Always Refuses Refused        ["maintenance/downgrade"]
    }
    "etcdserverpb.Auth" {
        "AuthEnable"           Unary Administrator Always Refuses AccountChange ["auth/enable"]
        "AuthDisable"          Unary Administrator Always Refuses AccountChange ["auth/disable"]
        "AuthStatus"           Unary ByService     Reads  Refuses Forward       ["auth/status"]
        "Authenticate"         Unary Public        Always Refuses Forward       ["auth/authenticate"]
        "UserAdd"              Unary Administrator Always Refuses AccountChange ["auth/user/add"]
        "UserGet"              Unary User          Reads  Refuses Forward       ["auth/user/get"]
        "UserList"             Unary Administrator Reads  Refuses Forward       ["auth/user/list"]
        "UserDelete"           Unary Administrator Always Refuses AccountChange ["auth/user/delete"]
        "UserChangePassword"   Unary Administrator Always Refuses AccountChange ["auth/user/changepw"]
        "UserGrantRole"        Unary Administrator Always Refuses AccountChange ["auth/user/grant"]
        "UserRevokeRole"       Unary Administrator Always Refuses AccountChange ["auth/user/revoke"]
        "RoleAdd"              Unary Administrator Always Refuses AccountChange ["auth/role/add"]
        "RoleGet"              Unary User          Reads  Refuses Forward       ["auth/role/get"]
        "RoleList"             Unary Administrator Reads  Refuses Forward       ["auth/role/list"]
        "RoleDelete"           Unary Administrator Always Refuses AccountChange ["auth/role/delete"]
        "RoleGrantPermission"  Unary Administrator Always Refuses AccountChange ["auth/role/grant"]
        "RoleRevokePermission" Unary Administrator Always Refuses AccountChange ["auth/role/revoke"]
    }
    "v3lockpb.Lock" {
        "Lock"   Unary User Always Serves WaitingWrite ["lock/lock"]
        "Unlock" Unary User Always Serves Write        ["lock/unlock"]
    }
    "v3electionpb.Election" {
        "Campaign" Unary        User Always Serves WaitingWrite  ["election/campaign"]
        "Proclaim" Unary        User Always Serves Write         ["election/proclaim"]
        "Leader"   Unary        User Reads  Serves Forward       ["election/leader"]
        "Observe"  ServerStream User Reads  Serves ForwardStream ["election/observe"]
        "Resign"   Unary        User Always Serves Write         ["election/resign"]
    }
    "stentor.introspection.v1.Introspection" {
        "Watchers"    Unary Administrator Reads Serves Administration ["introspection/watchers"]
        "Top"         Unary Administrator Reads Serves Administration ["introspection/top"]
        "Clients"     Unary Administrator Reads Serves Administration ["introspection/clients"]
        "Replication" Unary User          Reads Serves Forward        ["introspection/members"]
        "Diagnostics" Unary Administrator Reads Serves Administration ["introspection/diagnostics"]
        "Leases"      Unary User          Reads Serves ForwardLarge   ["introspection/leases"]
        "Queues"      Unary User          Reads Serves ForwardLarge   ["introspection/queues"]
        "Origin"      Unary Public        Reads Serves Forward        ["introspection/origin"]
        "Epochs"      Unary User          Reads Serves Forward        ["introspection/epochs"]
        "ReadAccess"  Unary User          Reads Serves Forward        ["introspection/read-access"]
    }
    "stentor.history.v1.History" {
        // Only the source of a relay knows when its changes were made.
        "Resolve"  Unary User      Reads Serves Forward      ["history/resolve"]
        "Versions" Unary ByService Reads Serves ForwardLarge ["history/versions"]
        "RangeAt"  Unary ByService Reads Serves ForwardLarge ["history/range"]
        "Diff"     Unary ByService Reads Serves ForwardLarge ["history/diff"]
        "Changes"  Unary ByService Reads Serves ForwardLarge ["history/changes"]
        "Browse"   Unary ByService Reads Serves ForwardLarge ["history/browse"]
        "Search"   Unary ByService Reads Serves ForwardLarge ["history/search"]
    }
    "stentor.freeze.v1.Freeze" {
        "Freeze" Unary Administrator Always Refuses Refused ["freeze"]
    }
    "stentor.relay.v1.Relay" {
        "RelayStatus" Unary User Reads Serves Local []
    }
    "grpc.health.v1.Health" {
        "Check" Unary        Public Never Serves Local []
        "Watch" ServerStream Public Never Serves Local []
    }
    "grpc.reflection.v1.ServerReflection" {
        "ServerReflectionInfo" BidiStream Public Never Serves Local []
    }
    "grpc.reflection.v1alpha.ServerReflection" {
        "ServerReflectionInfo" BidiStream Public Never Serves Local []
    }
};

/// Names of the unary methods whose duration says nothing about the health of a server. They are left out of the
/// histogram on which alerts about slow calls are based.
pub const SLOW_BY_DESIGN: &[&str] = &[
    // These wait for other clients.
    "Lock",
    "Campaign",
    // This waits for an election.
    "MoveLeader",
    // These work through the whole store, or can wait for that.
    "Compact",
    "Defragment",
    "Hash",
    "HashKV",
    // These hash a password.
    "Authenticate",
    "UserAdd",
    "UserChangePassword",
];

/// Returns the method at `path`, such as `/etcdserverpb.KV/Range`.
pub fn find(path: &str) -> Option<&'static GrpcMethod> {
    static BY_PATH: LazyLock<HashMap<&str, &GrpcMethod>> =
        LazyLock::new(|| METHODS.iter().map(|method| (method.path, method)).collect());
    BY_PATH.get(path).copied()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// Package of the services for other members, which clients can't call.
    const PEER_PACKAGE: &str = "stentor.peer.v1";

    /// Returns the methods of `proto/`, without health checks and reflection.
    fn own_methods() -> impl Iterator<Item = &'static GrpcMethod> {
        METHODS
            .iter()
            .filter(|method| !method.service.starts_with("grpc."))
    }

    #[test]
    fn every_waiting_method_is_slow_by_design() {
        assert!(
            METHODS
                .iter()
                .all(|method| !method.waits() || SLOW_BY_DESIGN.contains(&method.name))
        );
        assert!(
            SLOW_BY_DESIGN
                .iter()
                .all(|name| METHODS.iter().any(|method| method.name == *name))
        );
    }

    /// CVE-2026-33413: some calls of etcd had no permission check.
    #[test]
    fn every_method_has_an_access_rule() {
        let descriptors = FileDescriptorSet::decode(crate::FILE_DESCRIPTORS).unwrap();
        let mut declared = 0;
        for file in descriptors.file {
            for service in &file.service {
                let service_name = format!("{}.{}", file.package(), service.name());
                for method in &service.method {
                    let path = format!("/{service_name}/{}", method.name());
                    if file.package() == PEER_PACKAGE {
                        assert!(find(&path).is_none(), "{path} is not for clients");
                        continue;
                    }

                    let Some(GrpcMethod { kind, .. }) = find(&path) else {
                        panic!("{path} needs a row in METHODS")
                    };
                    let streams = (method.client_streaming(), method.server_streaming());
                    assert_eq!(
                        (kind.client_streams(), kind.server_streams()),
                        streams,
                        "{path}"
                    );
                    declared += 1;
                }
            }
        }

        assert_eq!(
            own_methods().count(),
            declared,
            "a row is repeated, or its method is not in proto/"
        );
    }

    /// The audit log decodes requests by the name of their method.
    #[test]
    fn all_own_methods_are_audited_under_unique_names() {
        let audited: HashSet<_> = METHODS
            .iter()
            .filter(|method| method.audit != Audit::Never)
            .map(|method| method.name)
            .collect();
        assert!(own_methods().all(|method| method.audit != Audit::Never));
        assert_eq!(audited.len(), own_methods().count());
        let audit = |path| find(path).unwrap().audit;
        assert_eq!(audit("/etcdserverpb.Maintenance/Snapshot"), Audit::Always);
        assert_eq!(audit("/etcdserverpb.Auth/Authenticate"), Audit::Always);
        assert_eq!(audit("/etcdserverpb.KV/Range"), Audit::Reads);
    }

    #[test]
    fn json_paths_are_unique_and_cover_the_protocol() {
        let paths: Vec<_> = METHODS
            .iter()
            .flat_map(|method| method.json_paths)
            .collect();
        assert_eq!(paths.iter().collect::<HashSet<_>>().len(), paths.len());
        let without: Vec<_> = own_methods()
            .filter(|method| method.json_paths.is_empty())
            .map(|method| method.name)
            .collect();
        assert_eq!(without, ["RangeStream", "RelayStatus"]);
    }
}
