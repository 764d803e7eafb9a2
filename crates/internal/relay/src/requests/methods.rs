//! Table of the methods that clients can call, with the place where a relay answers each one.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Rule by which a relay handles a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Answered locally: the method is about this process, or public.
    Local,
    /// Answered locally if the caller is an administrator of the source.
    Administration,
    /// A range, answered from the local store.
    Range,
    /// A transaction: answered from the local store if it only reads, and forwarded otherwise.
    Transaction,
    /// Watches, served from the local store.
    Watch,
    /// Forwarded. The answer is held back until local reads see the write.
    Write,
    /// A write that waits for other clients, and can be repeated.
    WaitingWrite,
    /// Forwarded, and then applied to the local history too.
    Compaction,
    /// Forwarded.
    Forward,
    /// Forwarded: a change of users or roles, which the source accepts even after a promotion.
    AccountChange,
    /// Forwarded: one request with an endless stream of responses.
    ForwardStream,
    /// Forwarded on the connection for large answers.
    ForwardLarge,
    /// Forwarded on the connection for lease renewals.
    ForwardRenewals,
}

const HANDLING: [(&str, Handling); 64] = [
    ("/etcdserverpb.KV/Range", Handling::Range),
    ("/etcdserverpb.KV/RangeStream", Handling::Range),
    ("/etcdserverpb.KV/Put", Handling::Write),
    ("/etcdserverpb.KV/DeleteRange", Handling::Write),
    ("/etcdserverpb.KV/Txn", Handling::Transaction),
    ("/etcdserverpb.KV/Compact", Handling::Compaction),
    ("/etcdserverpb.Watch/Watch", Handling::Watch),
    ("/etcdserverpb.Lease/LeaseGrant", Handling::Forward),
    // Deletes the keys of the lease.
    ("/etcdserverpb.Lease/LeaseRevoke", Handling::Write),
    ("/etcdserverpb.Lease/LeaseKeepAlive", Handling::ForwardRenewals),
    ("/etcdserverpb.Lease/LeaseTimeToLive", Handling::Forward),
    ("/etcdserverpb.Lease/LeaseLeases", Handling::Forward),
    ("/etcdserverpb.Cluster/MemberAdd", Handling::Forward),
    ("/etcdserverpb.Cluster/MemberRemove", Handling::Forward),
    ("/etcdserverpb.Cluster/MemberUpdate", Handling::Forward),
    ("/etcdserverpb.Cluster/MemberList", Handling::Forward),
    ("/etcdserverpb.Cluster/MemberPromote", Handling::Forward),
    ("/etcdserverpb.Maintenance/Alarm", Handling::Forward),
    ("/etcdserverpb.Maintenance/Status", Handling::Local),
    ("/etcdserverpb.Maintenance/Defragment", Handling::Administration),
    ("/etcdserverpb.Maintenance/Hash", Handling::Forward),
    ("/etcdserverpb.Maintenance/HashKV", Handling::Forward),
    // A backup needs the source's leases and users, which a relay doesn't have.
    ("/etcdserverpb.Maintenance/Snapshot", Handling::ForwardLarge),
    ("/etcdserverpb.Maintenance/MoveLeader", Handling::Forward),
    ("/etcdserverpb.Maintenance/Downgrade", Handling::Forward),
    ("/etcdserverpb.Auth/AuthEnable", Handling::AccountChange),
    ("/etcdserverpb.Auth/AuthDisable", Handling::AccountChange),
    ("/etcdserverpb.Auth/AuthStatus", Handling::Forward),
    ("/etcdserverpb.Auth/Authenticate", Handling::Forward),
    ("/etcdserverpb.Auth/UserAdd", Handling::AccountChange),
    ("/etcdserverpb.Auth/UserGet", Handling::Forward),
    ("/etcdserverpb.Auth/UserList", Handling::Forward),
    ("/etcdserverpb.Auth/UserDelete", Handling::AccountChange),
    ("/etcdserverpb.Auth/UserChangePassword", Handling::AccountChange),
    ("/etcdserverpb.Auth/UserGrantRole", Handling::AccountChange),
    ("/etcdserverpb.Auth/UserRevokeRole", Handling::AccountChange),
    ("/etcdserverpb.Auth/RoleAdd", Handling::AccountChange),
    ("/etcdserverpb.Auth/RoleGet", Handling::Forward),
    ("/etcdserverpb.Auth/RoleList", Handling::Forward),
    ("/etcdserverpb.Auth/RoleDelete", Handling::AccountChange),
    ("/etcdserverpb.Auth/RoleGrantPermission", Handling::AccountChange),
    ("/etcdserverpb.Auth/RoleRevokePermission", Handling::AccountChange),
    ("/v3lockpb.Lock/Lock", Handling::WaitingWrite),
    ("/v3lockpb.Lock/Unlock", Handling::Write),
    ("/v3electionpb.Election/Campaign", Handling::WaitingWrite),
    ("/v3electionpb.Election/Proclaim", Handling::Write),
    ("/v3electionpb.Election/Leader", Handling::Forward),
    ("/v3electionpb.Election/Observe", Handling::ForwardStream),
    ("/v3electionpb.Election/Resign", Handling::Write),
    ("/stentor.introspection.v1.Introspection/Watchers", Handling::Administration),
    ("/stentor.introspection.v1.Introspection/Top", Handling::Administration),
    ("/stentor.introspection.v1.Introspection/Replication", Handling::Forward),
    // Only the source knows when its changes were made.
    ("/stentor.history.v1.History/Resolve", Handling::Forward),
    ("/stentor.history.v1.History/Versions", Handling::ForwardLarge),
    ("/stentor.history.v1.History/RangeAt", Handling::ForwardLarge),
    ("/stentor.history.v1.History/Diff", Handling::ForwardLarge),
    ("/stentor.history.v1.History/Changes", Handling::ForwardLarge),
    ("/stentor.history.v1.History/Browse", Handling::ForwardLarge),
    ("/stentor.relay.v1.Relay/RelayStatus", Handling::Local),
    // The promotion checks the caller, since a forced one can't ask the source.
    ("/stentor.relay.v1.Relay/RelayPromote", Handling::Local),
    ("/grpc.health.v1.Health/Check", Handling::Local),
    ("/grpc.health.v1.Health/Watch", Handling::Local),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Handling::Local),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Handling::Local),
];

/// Returns how a relay handles the method at `path`, or `None` if there is no such method.
pub fn handling(path: &str) -> Option<Handling> {
    static BY_PATH: LazyLock<HashMap<&str, Handling>> = LazyLock::new(|| HANDLING.into());
    BY_PATH.get(path).copied()
}
