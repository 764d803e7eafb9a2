//! Determines for each method which calls are recorded.

use std::collections::HashMap;
use std::sync::LazyLock;

use stentor_proto::methods::METHODS;

use crate::methods;

/// Calls of a method that are recorded. Refused calls always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Records {
    /// Record every call.
    Always,
    /// Record calls only if reads are recorded.
    Reads,
    /// Only refused calls. For watches, the service reports each watcher: see [`WatchAudit`](super::WatchAudit).
    Refusals,
}

/// Methods that only read. All methods that are not listed here are always recorded: those that change something, and
/// snapshots, which copy everything.
const READS: [&str; 26] = [
    "Range",
    "RangeStream",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Hash",
    "HashKV",
    "AuthStatus",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
    "Leader",
    "Observe",
    "Watchers",
    "Top",
    "Replication",
    "Resolve",
    "Versions",
    "RangeAt",
    "Diff",
    "Changes",
    "Browse",
    "RelayStatus",
    "Watch",
];

/// Methods with many messages in one call.
const REFUSALS: [&str; 1] = ["LeaseKeepAlive"];

/// Recording rule of a method.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    /// Path of the method, such as `/etcdserverpb.KV/Put`.
    pub(super) path: &'static str,
    /// Name of the method, such as `Put`.
    pub(super) method: &'static str,
    pub(super) records: Records,
}

impl Rule {
    /// Returns the rule for the method at `path`. `None` for methods that show nothing about the cluster, such as
    /// health checks, and if there is no such method.
    pub(super) fn of(path: &str) -> Option<Rule> {
        static RULES: LazyLock<HashMap<&str, Rule>> = LazyLock::new(|| {
            let served = METHODS.iter().filter(|method| methods::access(method.path).is_some());
            served.map(|method| (method.path, Rule::new(method.path, method.name))).collect()
        });
        RULES.get(path).copied()
    }

    fn new(path: &'static str, method: &'static str) -> Rule {
        let records = match method {
            _ if REFUSALS.contains(&method) => Records::Refusals,
            _ if READS.contains(&method) => Records::Reads,
            _ => Records::Always,
        };
        Rule { path, method, records }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_method_of_clients_has_a_rule() {
        let standard = |service: &str| service.starts_with("grpc.");
        for (service, name, _) in methods::served() {
            let rule = Rule::of(&format!("/{service}/{name}"));
            assert_eq!(rule.is_some(), !standard(service), "{service}/{name}");
        }
        assert!(Rule::of("/stentor.peer.v1.Peer/Messages").is_none());
    }

    #[test]
    fn rules_refer_to_existing_methods_with_unique_names() {
        let served = methods::served();
        let names: Vec<_> =
            served.iter().filter(|(service, ..)| !service.starts_with("grpc.")).map(|(_, name, _)| *name).collect();
        assert!(READS.iter().chain(&REFUSALS).all(|name| names.contains(name)));
        assert_eq!(names.iter().collect::<HashSet<_>>().len(), names.len());
        let records = |path| Rule::of(path).unwrap().records;
        assert_eq!(records("/etcdserverpb.Maintenance/Snapshot"), Records::Always);
        assert_eq!(records("/etcdserverpb.Auth/Authenticate"), Records::Always);
        assert_eq!(records("/etcdserverpb.KV/Range"), Records::Reads);
    }
}
