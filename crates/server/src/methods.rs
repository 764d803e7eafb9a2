//! Table of the gRPC methods that clients can call, with their rules.
//!
//! The methods in `proto/` are read from its file descriptors. New methods are therefore counted in the metrics, and
//! their streams end when the server stops or loses its leader, without additional code. A new method needs a route in
//! `services.rs`, a row in [`ACCESS`], a row in [`LEARNERS`] if learners serve it, and a rule for relays in
//! `crates/internal/relay`.

use std::collections::HashMap;
use std::sync::LazyLock;

use stentor_proto::methods::METHODS;
use stentor_transport::{Method, MethodKind};

/// Name of the service for other members, which clients can't call.
const PEER_SERVICE: &str = "stentor.peer.v1.Peer";

/// Methods of services that are not in `proto/`.
const STANDARD_METHODS: [Method; 4] = [
    ("grpc.health.v1.Health", "Check", MethodKind::Unary),
    ("grpc.health.v1.Health", "Watch", MethodKind::ServerStream),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo", MethodKind::BidiStream),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo", MethodKind::BidiStream),
];

/// Condition under which a learner serves a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Learner {
    Serves,
    /// The learner serves the method only with `--stentor-learner-serves`.
    ServesIfAllowed,
}

/// Methods of etcd's services that a learner serves, as in etcd. It refuses all others.
const LEARNERS: [(&str, Learner); 5] = [
    // Ranges must be serializable, which the service checks.
    ("/etcdserverpb.KV/Range", Learner::Serves),
    ("/etcdserverpb.KV/RangeStream", Learner::ServesIfAllowed),
    ("/etcdserverpb.Watch/Watch", Learner::ServesIfAllowed),
    ("/etcdserverpb.Maintenance/Status", Learner::Serves),
    ("/etcdserverpb.Maintenance/Snapshot", Learner::Serves),
];

/// Permissions that a caller needs if authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// None: the caller needn't be authenticated.
    Public,
    /// Any user may call the method. The service may need permissions for the leases or users in the request.
    User,
    /// The service checks the permissions for the keys, after the request itself. A watch call continues after a
    /// refusal.
    ByService,
    /// The caller needs the role `root`.
    Administrator,
}

/// Permissions for each method.
const ACCESS: [(&str, Access); 64] = [
    ("/etcdserverpb.KV/Range", Access::ByService),
    ("/etcdserverpb.KV/RangeStream", Access::ByService),
    ("/etcdserverpb.KV/Put", Access::ByService),
    ("/etcdserverpb.KV/DeleteRange", Access::ByService),
    ("/etcdserverpb.KV/Txn", Access::ByService),
    ("/etcdserverpb.KV/Compact", Access::Administrator),
    ("/etcdserverpb.Watch/Watch", Access::ByService),
    ("/etcdserverpb.Lease/LeaseGrant", Access::User),
    ("/etcdserverpb.Lease/LeaseRevoke", Access::User),
    ("/etcdserverpb.Lease/LeaseKeepAlive", Access::User),
    ("/etcdserverpb.Lease/LeaseTimeToLive", Access::User),
    ("/etcdserverpb.Lease/LeaseLeases", Access::User),
    ("/etcdserverpb.Cluster/MemberAdd", Access::Administrator),
    ("/etcdserverpb.Cluster/MemberRemove", Access::Administrator),
    ("/etcdserverpb.Cluster/MemberUpdate", Access::Administrator),
    ("/etcdserverpb.Cluster/MemberList", Access::User),
    ("/etcdserverpb.Cluster/MemberPromote", Access::Administrator),
    // Changing alarms needs the role `root`, which is checked when the change is applied.
    ("/etcdserverpb.Maintenance/Alarm", Access::User),
    ("/etcdserverpb.Maintenance/Status", Access::User),
    ("/etcdserverpb.Maintenance/Defragment", Access::Administrator),
    ("/etcdserverpb.Maintenance/Hash", Access::Administrator),
    ("/etcdserverpb.Maintenance/HashKV", Access::Administrator),
    ("/etcdserverpb.Maintenance/Snapshot", Access::Administrator),
    ("/etcdserverpb.Maintenance/MoveLeader", Access::Administrator),
    ("/etcdserverpb.Maintenance/Downgrade", Access::Administrator),
    ("/etcdserverpb.Auth/AuthEnable", Access::Administrator),
    ("/etcdserverpb.Auth/AuthDisable", Access::Administrator),
    ("/etcdserverpb.Auth/AuthStatus", Access::ByService),
    ("/etcdserverpb.Auth/Authenticate", Access::Public),
    ("/etcdserverpb.Auth/UserAdd", Access::Administrator),
    ("/etcdserverpb.Auth/UserGet", Access::User),
    ("/etcdserverpb.Auth/UserList", Access::Administrator),
    ("/etcdserverpb.Auth/UserDelete", Access::Administrator),
    ("/etcdserverpb.Auth/UserChangePassword", Access::Administrator),
    ("/etcdserverpb.Auth/UserGrantRole", Access::Administrator),
    ("/etcdserverpb.Auth/UserRevokeRole", Access::Administrator),
    ("/etcdserverpb.Auth/RoleAdd", Access::Administrator),
    ("/etcdserverpb.Auth/RoleGet", Access::User),
    ("/etcdserverpb.Auth/RoleList", Access::Administrator),
    ("/etcdserverpb.Auth/RoleDelete", Access::Administrator),
    ("/etcdserverpb.Auth/RoleGrantPermission", Access::Administrator),
    ("/etcdserverpb.Auth/RoleRevokePermission", Access::Administrator),
    ("/v3lockpb.Lock/Lock", Access::User),
    ("/v3lockpb.Lock/Unlock", Access::User),
    ("/v3electionpb.Election/Campaign", Access::User),
    ("/v3electionpb.Election/Proclaim", Access::User),
    ("/v3electionpb.Election/Leader", Access::User),
    ("/v3electionpb.Election/Observe", Access::User),
    ("/v3electionpb.Election/Resign", Access::User),
    ("/stentor.introspection.v1.Introspection/Watchers", Access::Administrator),
    ("/stentor.introspection.v1.Introspection/Top", Access::Administrator),
    ("/stentor.introspection.v1.Introspection/Replication", Access::User),
    ("/stentor.history.v1.History/Resolve", Access::User),
    ("/stentor.history.v1.History/Versions", Access::ByService),
    ("/stentor.history.v1.History/RangeAt", Access::ByService),
    ("/stentor.history.v1.History/Diff", Access::ByService),
    ("/stentor.history.v1.History/Changes", Access::ByService),
    ("/stentor.history.v1.History/Browse", Access::ByService),
    ("/stentor.relay.v1.Relay/RelayStatus", Access::User),
    ("/stentor.relay.v1.Relay/RelayPromote", Access::Administrator),
    ("/grpc.health.v1.Health/Check", Access::Public),
    ("/grpc.health.v1.Health/Watch", Access::Public),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Access::Public),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Access::Public),
];

/// Returns the permissions for the method at `path`, or `None` if there is no such method.
pub(crate) fn access(path: &str) -> Option<Access> {
    static BY_PATH: LazyLock<HashMap<&str, Access>> = LazyLock::new(|| ACCESS.into());
    BY_PATH.get(path).copied()
}

/// Unary methods that wait for other clients, however long that takes.
pub(crate) const WAITING: &[&str] = &["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// Returns all methods that clients can call.
pub(crate) fn served() -> Vec<Method> {
    let own = METHODS.iter().filter(|method| method.service != PEER_SERVICE).map(|method| {
        let kind = match (method.client_streams, method.server_streams) {
            (false, false) => MethodKind::Unary,
            (true, false) => MethodKind::ClientStream,
            (false, true) => MethodKind::ServerStream,
            (true, true) => MethodKind::BidiStream,
        };
        (method.service, method.name, kind)
    });
    own.chain(STANDARD_METHODS).collect()
}

/// Returns whether a learner serves the method at `path`. `is_allowed` is the setting `--stentor-learner-serves`.
pub(crate) fn learner_serves(path: &str, is_allowed: bool) -> bool {
    let is_restricted = path.starts_with("/etcdserverpb.");
    let rule = LEARNERS.iter().find(|(method, _)| *method == path).map(|(_, rule)| *rule);
    !is_restricted || rule == Some(Learner::Serves) || (is_allowed && rule == Some(Learner::ServesIfAllowed))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_table_contains_the_methods_of_clients() {
        let methods = served();
        assert!(methods.contains(&("etcdserverpb.Watch", "Watch", MethodKind::BidiStream)));
        assert!(methods.contains(&("etcdserverpb.Maintenance", "Snapshot", MethodKind::ServerStream)));
        assert!(methods.iter().all(|(service, ..)| *service != PEER_SERVICE));
        assert!(METHODS.iter().any(|method| method.service == PEER_SERVICE));
    }

    /// CVE-2026-33413: some calls of etcd had no permission check.
    #[test]
    fn every_method_has_an_access_rule() {
        let methods: HashSet<String> =
            served().into_iter().map(|(service, name, _)| format!("/{service}/{name}")).collect();
        let ruled: HashSet<String> = ACCESS.iter().map(|(path, _)| (*path).to_owned()).collect();
        assert_eq!(methods, ruled);
    }

    #[test]
    fn every_method_has_a_rule_for_relays() {
        for (service, name, _) in served() {
            let path = format!("/{service}/{name}");
            assert!(stentor_relay::requests::handling(&path).is_some(), "{path}");
        }
    }

    #[test]
    fn rules_name_existing_methods() {
        for path in LEARNERS.map(|(path, _)| path).iter().chain(WAITING) {
            assert!(METHODS.iter().any(|method| method.path == *path), "{path}");
        }
        let serves = |path| [false, true].map(|is_allowed| learner_serves(path, is_allowed));
        assert_eq!(serves("/etcdserverpb.KV/Range"), [true, true]);
        assert_eq!(serves("/etcdserverpb.Watch/Watch"), [false, true]);
        assert_eq!(serves("/etcdserverpb.KV/Put"), [false, false]);
        assert_eq!(serves("/grpc.health.v1.Health/Check"), [true, true]);
    }
}
