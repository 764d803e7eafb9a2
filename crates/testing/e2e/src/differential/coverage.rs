//! Counts the situations that a run has reached, and lists the required ones.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};
use stentor_proto::EtcdError;

use super::request::Request;
use super::response::ComparedResponse;
use crate::stream::Confirmation;

/// Number of requests after which everything must have been reached.
pub const MIN_REQUESTS: u64 = 3000;
/// Like [`MIN_REQUESTS`], for runs with authentication: each situation is rarer, because there are more of them.
pub const MIN_REQUESTS_WITH_AUTH: u64 = 20_000;

/// Number of occurrences of each situation.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<String, u64>);

impl Coverage {
    /// Increments a counter.
    pub(crate) fn add(&mut self, what: impl Into<String>) {
        *self.0.entry(what.into()).or_default() += 1;
    }

    /// Counts a request and the reference server's response.
    pub(crate) fn count(&mut self, request: &Request, response: &ComparedResponse) {
        self.add(format!("request {}", request.kind()));

        match response {
            ComparedResponse::Failed { text, .. }
                if text.starts_with("grpc: received message larger") =>
            {
                self.add("error grpc: received message larger");
            }
            ComparedResponse::Failed { text, .. } => self.add(format!("error {text}")),
            ComparedResponse::Range(range) | ComparedResponse::RangeStream(range) if range.more => {
                self.add("range more")
            }
            ComparedResponse::Txn(txn) if txn.succeeded => self.add("txn succeeded"),
            ComparedResponse::Txn(_) => self.add("txn failed"),
            ComparedResponse::TimeToLive(lease) if !lease.keys.is_empty() => {
                self.add("lease with keys")
            }
            ComparedResponse::TimeToLive(lease) if lease.ttl == -1 => self.add("lease missing"),
            ComparedResponse::KeepAlive(lease) if lease.ttl > 0 => self.add("lease renewed"),
            ComparedResponse::KeepAlive(_) => self.add("lease not renewed"),
            ComparedResponse::Watch(responses) => {
                for response in responses {
                    self.count_confirmation(response);
                }
            }
            _ => {}
        }
    }

    fn count_confirmation(&mut self, response: &Confirmation) {
        if response.created && response.canceled {
            self.add(format!("watch refused {}", response.cancel_reason));
        } else if response.created {
            self.add("watch created");
        } else if response.compact_revision > 0 {
            self.add("watch compacted");
        } else {
            self.add("watch canceled");
        }
    }

    /// Counts whether a request by a user other than an administrator was permitted.
    pub(crate) fn count_permission(&mut self, request: &Request, refused: bool) {
        let kind = request.kind();
        if BY_PERMISSION.contains(&kind) || BY_ADMINISTRATORS.contains(&kind) {
            self.add(format!(
                "{kind} {}",
                if refused { "refused" } else { "permitted" }
            ));
        }
    }

    /// Adds the counters of another run.
    pub fn merge(&mut self, other: &Coverage) {
        for (what, count) in &other.0 {
            *self.0.entry(what.clone()).or_default() += count;
        }
    }

    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.0
            .iter()
            .filter(|(what, _)| what.starts_with("request "))
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns whether a situation has occurred.
    pub fn has_reached(&self, what: &str) -> bool {
        self.0.contains_key(what)
    }

    /// Checks that all required situations were reached. A run that is too short for that prints the missing ones.
    ///
    /// # Errors
    /// A situation is missing although there were enough requests.
    pub fn check(&self) -> Result<()> {
        let (min_requests, mut missing) = if self.has_reached(WITH_AUTH) {
            (MIN_REQUESTS_WITH_AUTH, required_with_auth())
        } else {
            (MIN_REQUESTS, required())
        };
        if self.has_reached(OLD_ETCD) {
            missing.retain(|what| !not_sent_to_old().contains(what));
        }
        missing.retain(|what| !self.has_reached(what));
        if missing.is_empty() {
            return Ok(());
        }

        let missing = missing.join(", ");
        ensure!(self.requests() < min_requests, "never reached: {missing}");
        println!(
            "never reached, which is a failure only from {min_requests} requests on: {missing}"
        );
        Ok(())
    }
}

/// Counted for runs against an older etcd, which doesn't get every kind of request.
pub(crate) const OLD_ETCD: &str = "run against an etcd before 3.7";

/// Counted for runs with authentication.
pub(crate) const WITH_AUTH: &str = "run with authentication";

/// Returns requests that crash etcd versions before 3.7.
fn not_sent_to_old() -> [String; 2] {
    [
        format!("error {}", EtcdError::InvalidSortOption),
        format!("watch refused {}", EtcdError::Compacted),
    ]
}

fn required() -> Vec<String> {
    const REACHED: &[&str] = &[
        "request Range",
        "request RangeStream",
        "request Put",
        "request DeleteRange",
        "request Txn",
        "request Compact",
        "request LeaseGrant",
        "request LeaseRevoke",
        "request LeaseTimeToLive",
        "request LeaseLeases",
        "request LeaseKeepAlive",
        "request HashKV",
        "request expiry",
        "request Watch create",
        "request Watch cancel",
        "request Watch progress",
        "request Watch nothing",
        "error grpc: received message larger",
        "range more",
        "txn succeeded",
        "txn failed",
        "lease with keys",
        "lease missing",
        "lease renewed",
        "lease not renewed",
        "watch created",
        "watch canceled",
        "watch compacted",
        "watch refused mvcc: watcher range is empty",
        "watch refused mvcc: duplicate watch ID provided on the WatchStream",
        "watch note",
        "event put",
        "event delete",
        "event with prev_kv",
        "event replayed",
        "event replayed at the compacted revision",
        "event of a key changed twice in a revision",
        "watcher with filters",
        "watcher in the future",
    ];

    let errors = [
        EtcdError::EmptyKey,
        EtcdError::KeyNotFound,
        EtcdError::ValueProvided,
        EtcdError::LeaseProvided,
        EtcdError::TooManyOps,
        EtcdError::DuplicateKey,
        EtcdError::InvalidSortOption,
        EtcdError::Compacted,
        EtcdError::FutureRev,
        EtcdError::LeaseNotFound,
        EtcdError::LeaseExist,
        EtcdError::LeaseTTLTooLarge,
        EtcdError::RequestTooLarge,
    ];

    let errors = errors.iter().map(|error| format!("error {error}"));
    let refused = format!("watch refused {}", EtcdError::Compacted);
    REACHED
        .iter()
        .map(ToString::to_string)
        .chain(errors)
        .chain([refused])
        .collect()
}

/// Calls that some users may send, so that both responses must occur.
const BY_PERMISSION: &[&str] = &[
    "Range",
    "RangeStream",
    "Put",
    "DeleteRange",
    "Txn",
    "LeaseRevoke",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "Watch create",
    "UserGet",
    "RoleGet",
];

/// Calls that only administrators may send.
const BY_ADMINISTRATORS: &[&str] = &[
    "Compact",
    "HashKV",
    "AuthEnable",
    "AuthDisable",
    "UserAdd",
    "UserList",
    "UserDelete",
    "UserChangePassword",
    "UserGrantRole",
    "UserRevokeRole",
    "RoleAdd",
    "RoleList",
    "RoleDelete",
    "RoleGrantPermission",
    "RoleRevokePermission",
    "Alarm activate",
    "Alarm disarm",
    "Defragment",
    "Hash",
    "Snapshot",
    "MoveLeader",
    "Downgrade",
    "MemberAdd",
    "MemberRemove",
    "MemberUpdate",
    "MemberPromote",
];

fn required_with_auth() -> Vec<String> {
    let errors = [
        EtcdError::RootUserNotExist,
        EtcdError::RootRoleNotExist,
        EtcdError::UserAlreadyExist,
        EtcdError::UserEmpty,
        EtcdError::UserNotFound,
        EtcdError::RoleAlreadyExist,
        EtcdError::RoleNotFound,
        EtcdError::RoleEmpty,
        EtcdError::AuthFailed,
        EtcdError::PermissionNotGiven,
        EtcdError::PermissionDenied,
        EtcdError::RoleNotGranted,
        EtcdError::PermissionNotGranted,
        EtcdError::AuthNotEnabled,
        EtcdError::InvalidAuthToken,
        EtcdError::InvalidAuthMgmt,
    ];

    let errors = errors.iter().map(|error| format!("error {error}"));
    let permitted = BY_PERMISSION.iter().map(|kind| format!("{kind} permitted"));
    let refused = BY_PERMISSION
        .iter()
        .chain(BY_ADMINISTRATORS)
        .map(|kind| format!("{kind} refused"));
    let revoked = ["difference watch-revoked".to_owned()];
    errors
        .chain(permitted)
        .chain(refused)
        .chain(revoked)
        .collect()
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, count) in &self.0 {
            writeln!(f, "{count:>8}  {what}")?;
        }
        Ok(())
    }
}
