//! Errors that calls return.

use std::error::Error as _;
use std::fmt;

use stentor_conventions::debug_fields;
use stentor_conventions::invariants::Violation;
use stentor_proto::kv::InvalidKeys;
use stentor_proto::{EtcdError, Revision};
use tonic::Code;

use crate::Endpoint;
use crate::endpoint::InvalidEndpoint;
use crate::fault::{Fault, Reaction};
use crate::reason::Reason;

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Error of a call or a watch.
///
/// Use [`kind`](Error::kind) to decide how to react. The message is for humans. If a call has timed out, it says which
/// endpoints respond, and whether they have a leader.
///
/// A cause in this process is the [`source`](std::error::Error::source): the [`std::io::Error`] of a connection or a file,
/// the error of rustls, a [`DecodeError`](crate::DecodeError), or the error of your own codec or source of credentials.
/// If several endpoints have failed, it is the cause of the last one named. `{}` leaves the source out, and `{:#}`
/// includes it.
///
/// ```no_run
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// use stentor_client::ErrorKind;
///
/// match client.put("/config/limit", "10").await {
///     Ok(revision) => println!("written at revision {revision}"),
///     Err(error) if error.may_have_applied() => println!("read the key to find out: {error:#}"),
///     Err(error) if error.kind() == ErrorKind::NoSpace => println!("call an operator: {error:#}"),
///     Err(error) if error.is_retryable() => println!("try again later: {error:#}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Error(Box<ErrorDetails>);

#[derive(Clone)]
struct ErrorDetails {
    kind: ErrorKind,
    /// Message of the server, or a description of the failure.
    detail: Option<Reason>,
    /// State of the endpoints when the call timed out.
    findings: Option<Reason>,
    /// True if `detail` is displayed alone, without the text of the kind.
    detail_is_full_message: bool,
    from_server: bool,
    /// True if the cause was temporary, but the time for retries ran out.
    is_temporary: bool,
    endpoint: Option<Endpoint>,
    attempts: u32,
    compact_revision: Option<Revision>,
    cluster_id: Option<u64>,
}

/// Meaning of an [`Error`] for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The requested history was compacted. A watch that ends with this error has missed changes: use
    /// [`Client::follow`](crate::Client::follow), which recovers. See [`Error::compact_revision`].
    Compacted,
    /// The store has not reached the requested revision.
    FutureRevision,
    /// The store was restored from a backup, or the client has moved to another cluster. Data read before may not be part of
    /// the new history. See [`Error::cluster_id`].
    HistoryReset,
    /// The user lacks the permission, even with a new token.
    PermissionDenied,
    /// The user or password is wrong, or missing.
    Unauthenticated,
    /// The request is invalid.
    InvalidArgument,
    /// The program can't decode the value of a key.
    InvalidValue,
    /// The key doesn't exist.
    KeyNotFound,
    /// The lease doesn't exist.
    LeaseNotFound,
    /// The user doesn't exist.
    UserNotFound,
    /// There is a user with this name already.
    UserExists,
    /// The role doesn't exist.
    RoleNotFound,
    /// There is a role with this name already.
    RoleExists,
    /// The user does not have the role, or the role does not have a permission for exactly this range.
    NotGranted,
    /// Authentication can't be enabled without an administrator: add a user `root` and grant it the role `root` first.
    RootUserMissing,
    /// A lock or leadership is not held, or was lost: its lease ended, or its key was deleted.
    LeaseLost,
    /// The keys read by a transaction of `Client::stm` were changed by other clients in every
    /// attempt. No data was written. Also returned if a key of a `RestorePlan` has
    /// changed.
    Conflict,
    /// The transaction has more operations than the server allows.
    TooManyOps,
    /// The request or the response is larger than one side accepts.
    TooLarge,
    /// The store is out of space and takes no writes.
    NoSpace,
    /// The server is overloaded.
    Busy,
    /// No endpoint can serve the call now. Nothing was changed.
    Unavailable,
    /// TLS failed: the client trusts no endpoint's certificate, no endpoint trusts the client's, or only one side uses
    /// TLS. From [`build`](crate::ClientBuilder::build), the TLS settings are invalid. No data was changed.
    Tls,
    /// The deadline passed. Nothing was changed.
    DeadlineExceeded,
    /// The outcome of a write is unknown: it was sent, but no response arrived.
    Ambiguous,
    /// The cluster found that its members' data differs.
    Corrupt,
    /// The server ended the watch, with this reason.
    Cancelled,
    /// The client was closed, or the runtime that drove it is gone.
    Closed,
    /// The server doesn't implement the call, or a saved position is from a newer version.
    Unsupported,
    /// An address is invalid, or there are no endpoints.
    InvalidEndpoint,
    /// The response violates the protocol.
    Protocol,
    /// Any other error, described by its text.
    Other,
    /// A moment is before the history that the server keeps, or is a revision that the store
    /// has not reached. The message says which moments can be read.
    OutsideHistory,
    /// The revision of a time is not reliable, so nothing was changed. Look at
    /// the history, and choose a revision instead.
    UnreliableTime,
    /// An update would lose or change a part of the stored value, such as an unknown field. Nothing was changed. See
    /// `Collection::allow_lossy_updates`.
    LossyUpdate,
    /// Every endpoint leads to a cluster that is neither the client's cluster nor related to it by restores. A
    /// [`Position`](crate::Position) that was saved in another cluster causes this too. Nothing was changed. See
    /// [`ClientBuilder::accept_replaced_cluster`](crate::ClientBuilder::accept_replaced_cluster).
    OtherCluster,
    /// `Lock::try_lock` found that the lock is held or has waiters.
    Locked,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind) -> Error {
        Error(Box::new(ErrorDetails {
            kind,
            detail: None,
            findings: None,
            detail_is_full_message: false,
            from_server: false,
            is_temporary: false,
            endpoint: None,
            attempts: 0,
            compact_revision: None,
            cluster_id: None,
        }))
    }

    /// Creates an error with a message of this crate.
    pub(crate) fn with(kind: ErrorKind, detail: impl Into<Reason>) -> Error {
        let mut error = Error::new(kind);
        error.0.detail = Some(detail.into());
        error
    }

    /// Creates an error with a message that replaces the text of the kind.
    pub(crate) fn with_full_message(kind: ErrorKind, text: impl Into<Reason>) -> Error {
        let mut error = Error::with(kind, text);
        error.0.detail_is_full_message = true;
        error
    }

    /// Creates the error for history that was compacted at a revision.
    pub(crate) fn compacted(at: Revision) -> Error {
        let mut error = Error::new(ErrorKind::Compacted);
        error.0.compact_revision = Some(at);
        error
    }

    /// Creates the error for a store with a different history, and the id of its cluster, 0 if unknown.
    pub(crate) fn history_reset(cluster_id: u64, detail: impl Into<Reason>) -> Error {
        let mut error = Error::with(ErrorKind::HistoryReset, detail);
        if cluster_id != 0 {
            error.0.cluster_id = Some(cluster_id);
        }
        error
    }

    /// Creates the error of an operation that has found an internal invariant violated.
    pub(crate) fn internal(violation: Violation) -> Error {
        let detail = violation.detail();
        Error::with(
            ErrorKind::Other,
            format!("internal error of the client, please report it: {detail}"),
        )
    }

    pub(crate) fn closed() -> Error {
        Error::new(ErrorKind::Closed)
    }

    /// Creates an error with the server's message.
    pub(crate) fn from_server(kind: ErrorKind, text: impl Into<Reason>) -> Error {
        let mut error = Error::with(kind, text);
        error.0.from_server = true;
        error
    }

    /// Sets the endpoint of the last attempt.
    pub(crate) fn at(mut self, endpoint: &Endpoint) -> Error {
        self.0.endpoint = Some(endpoint.clone());
        self
    }

    pub(crate) fn with_findings(mut self, findings: Option<Reason>) -> Error {
        self.0.findings = findings;
        self
    }

    pub(crate) fn with_attempts(mut self, attempts: u32) -> Error {
        self.0.attempts = attempts;
        self
    }

    /// Returns the kind, for programs to decide by.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the revision below which history was compacted, for [`Compacted`](ErrorKind::Compacted). `None` if the
    /// server did not report it, as for reads.
    ///
    /// If a watch needs the compacted revision itself, and an old etcd may have lost its deletes, this is the revision
    /// after it.
    pub fn compact_revision(&self) -> Option<Revision> {
        self.0.compact_revision
    }

    /// Returns the id of the cluster that responds now, for [`HistoryReset`](ErrorKind::HistoryReset). `None` if it is
    /// unknown.
    pub fn cluster_id(&self) -> Option<u64> {
        self.0.cluster_id
    }

    /// Returns the endpoint of the last attempt, if there was one.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        self.0.endpoint.as_ref()
    }

    /// Returns the number of attempts, including attempts that could not be sent.
    pub fn attempts(&self) -> u32 {
        self.0.attempts
    }

    /// Returns the server's message, if the error comes from the server.
    pub fn server_message(&self) -> Option<&str> {
        if !self.0.from_server {
            return None;
        }
        self.0.detail.as_ref().map(Reason::as_str)
    }

    /// Returns whether a write may have been applied although it failed.
    pub fn may_have_applied(&self) -> bool {
        self.0.kind == ErrorKind::Ambiguous
    }

    /// Returns whether the same call may succeed later without any change of configuration.
    pub fn is_retryable(&self) -> bool {
        use ErrorKind as K;
        matches!(
            self.0.kind,
            K::Unavailable | K::DeadlineExceeded | K::Busy | K::Conflict | K::Locked
        )
    }

    /// Like [`is_retryable`](Self::is_retryable), but also true if an operator may fix the cause while the client runs.
    /// Watches keep waiting in that case.
    pub(crate) fn is_recoverable(&self) -> bool {
        self.0.is_temporary || self.is_retryable() || self.0.kind == ErrorKind::Tls
    }

    /// Returns whether retrying in the background is pointless. A denied permission isn't final, since it may still be
    /// granted. Nor is a refused token that the credentials callback may replace.
    pub(crate) fn is_final(&self) -> bool {
        let is_final = matches!(
            self.kind(),
            ErrorKind::InvalidArgument
                | ErrorKind::Unauthenticated
                | ErrorKind::Unsupported
                | ErrorKind::InvalidEndpoint
                | ErrorKind::Closed
        );
        is_final && !self.is_recoverable()
    }

    /// Converts the failure of the last attempt. If that attempt may have changed data, the caller must mark the error
    /// as [`ambiguous`](Self::ambiguous).
    pub(crate) fn from_fault(fault: &Fault) -> Error {
        let kind = kind_of_fault(fault);
        let mut error = match fault {
            Fault::Etcd(etcd) => Error::from_server(kind, etcd.text()),
            Fault::Dropped => Error::from_server(kind, fault.reason()),
            Fault::Server { message, .. } => Error::from_server(kind, message.clone()),
            // The text of the kind says it all.
            Fault::DeadlineExceeded => Error::new(kind),
            _ => Error::with(kind, fault.reason()),
        };

        error.0.is_temporary = matches!(
            fault.reaction(),
            Reaction::RetryElsewhere(_) | Reaction::RetryLater
        );
        error
    }

    /// Creates the error for a response that violates the protocol.
    pub(crate) fn unexpected(what: &'static str) -> Error {
        Error::from_fault(&Fault::Protocol(what))
    }

    /// Copies the endpoint and the number of attempts from the `original` error, which `self` replaces.
    pub(crate) fn with_origin_of(mut self, original: Error) -> Error {
        self.0.endpoint = original.0.endpoint;
        self.with_attempts(original.0.attempts)
    }

    /// Marks the cause as temporary.
    pub(crate) fn temporary(mut self) -> Error {
        self.0.is_temporary = true;
        self
    }

    /// Marks the outcome of a write as unknown.
    pub(crate) fn ambiguous(mut self) -> Error {
        self.0
            .detail
            .get_or_insert_with(|| "the deadline passed".into());
        self.0.kind = ErrorKind::Ambiguous;
        self.0.is_temporary = false;
        self
    }
}

fn kind_of_fault(fault: &Fault) -> ErrorKind {
    match fault {
        Fault::Etcd(error) => kind_of_etcd_error(*error),
        Fault::Server { code, .. } => kind_of_code(*code),
        Fault::NoEndpoint | Fault::InvalidEndpoint(_) => ErrorKind::InvalidEndpoint,
        Fault::Closed => ErrorKind::Closed,
        Fault::Name => ErrorKind::InvalidArgument,
        Fault::Dropped
        | Fault::Unreachable { .. }
        | Fault::Connection { .. }
        | Fault::Credentials { .. }
        | Fault::OtherCluster { .. } => ErrorKind::Unavailable,
        Fault::Replaced(_) => ErrorKind::OtherCluster,
        Fault::OutdatedPassword => ErrorKind::Unauthenticated,
        Fault::Tls { .. } | Fault::Untrusted | Fault::Settings(_) => ErrorKind::Tls,
        Fault::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        Fault::TooLarge(_) => ErrorKind::TooLarge,
        Fault::Protocol(_) => ErrorKind::Protocol,
    }
}

/// Maps the errors of etcd to their meaning for callers.
fn kind_of_etcd_error(error: EtcdError) -> ErrorKind {
    use EtcdError as E;
    match error {
        E::Compacted => ErrorKind::Compacted,
        E::FutureRev => ErrorKind::FutureRevision,
        E::KeyNotFound => ErrorKind::KeyNotFound,
        E::LeaseNotFound => ErrorKind::LeaseNotFound,
        E::TooManyOps => ErrorKind::TooManyOps,
        E::RequestTooLarge => ErrorKind::TooLarge,
        E::NoSpace => ErrorKind::NoSpace,
        E::RequestTooManyRequests => ErrorKind::Busy,
        E::PermissionDenied => ErrorKind::PermissionDenied,
        E::AuthFailed | E::InvalidAuthToken | E::AuthOldRevision | E::UserEmpty => {
            ErrorKind::Unauthenticated
        }
        E::UserNotFound => ErrorKind::UserNotFound,
        E::UserAlreadyExist => ErrorKind::UserExists,
        E::RoleNotFound => ErrorKind::RoleNotFound,
        E::RoleAlreadyExist => ErrorKind::RoleExists,
        E::RoleNotGranted | E::PermissionNotGranted => ErrorKind::NotGranted,
        E::RootUserNotExist | E::RootRoleNotExist => ErrorKind::RootUserMissing,
        E::Corrupt => ErrorKind::Corrupt,
        E::WatchCanceled => ErrorKind::Cancelled,
        E::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        E::NoLeader
        | E::NotLeader
        | E::LeaderChanged
        | E::NotCapable
        | E::Stopped
        | E::Timeout
        | E::TimeoutDueToLeaderFail
        | E::TimeoutDueToConnectionLost
        | E::TimeoutWaitAppliedIndex
        | E::Unhealthy
        | E::Frozen
        | E::NotSupportedForLearner
        | E::Canceled => ErrorKind::Unavailable,
        E::EmptyKey
        | E::ValueProvided
        | E::LeaseProvided
        | E::DuplicateKey
        | E::InvalidClientAPIVersion
        | E::InvalidSortOption
        | E::InvalidAuthMgmt
        | E::PermissionNotGiven
        | E::RoleEmpty
        | E::LeaseTTLTooLarge => ErrorKind::InvalidArgument,
        _ => ErrorKind::Other,
    }
}

fn kind_of_code(code: i32) -> ErrorKind {
    match Code::from_i32(code) {
        Code::InvalidArgument => ErrorKind::InvalidArgument,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::OutOfRange => ErrorKind::OutsideHistory,
        Code::Unimplemented => ErrorKind::Unsupported,
        Code::Unavailable => ErrorKind::Unavailable,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        _ => ErrorKind::Other,
    }
}

/// Creates an error without details, for a test of your program.
impl From<ErrorKind> for Error {
    fn from(kind: ErrorKind) -> Error {
        Error::new(kind)
    }
}

#[doc(hidden)]
impl From<InvalidKeys> for Error {
    fn from(error: InvalidKeys) -> Error {
        Error::with(ErrorKind::InvalidArgument, error.to_string())
    }
}

impl From<InvalidEndpoint> for Error {
    fn from(error: InvalidEndpoint) -> Error {
        Error::with(ErrorKind::InvalidEndpoint, error.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `{}` leaves out the source, since error reports print it by themselves.
        let omitted_source = if f.alternate() { None } else { self.source() };
        if self.0.detail_is_full_message
            && let Some(text) = &self.0.detail
        {
            return f.write_str(&text.without(omitted_source));
        }

        match self.0.compact_revision {
            Some(revision) => write!(f, "history before revision {revision} has been compacted")?,
            None => write!(f, "{}", self.0.kind)?,
        }

        if let Some(detail) = &self.0.detail {
            let detail = detail.without(omitted_source);
            if !detail.is_empty() {
                write!(f, ": {detail}")?;
            }
        }
        if let Some(endpoint) = &self.0.endpoint {
            write!(f, " (endpoint {endpoint})")?;
        }
        if let Some(findings) = &self.0.findings {
            write!(f, "; {}", findings.without(omitted_source))?;
        }
        Ok(())
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ErrorKind::Compacted => "the revision has been compacted",
            ErrorKind::FutureRevision => "the store has not reached this revision",
            ErrorKind::HistoryReset => {
                "the store's history was replaced, for example by a restored backup"
            }
            ErrorKind::PermissionDenied => "permission denied",
            ErrorKind::Unauthenticated => "not authenticated",
            ErrorKind::InvalidArgument => "invalid argument",
            ErrorKind::InvalidValue => "the value can't be decoded",
            ErrorKind::KeyNotFound => "key not found",
            ErrorKind::LeaseNotFound => "lease not found",
            ErrorKind::UserNotFound => "user not found",
            ErrorKind::UserExists => "the user exists already",
            ErrorKind::RoleNotFound => "role not found",
            ErrorKind::RoleExists => "the role exists already",
            ErrorKind::NotGranted => "the role or permission is not granted",
            ErrorKind::RootUserMissing => "add a user `root` with the role `root` first",
            ErrorKind::LeaseLost => "the lock or leadership is not held",
            ErrorKind::Conflict => {
                "other clients changed the keys that were read, in every attempt"
            }
            ErrorKind::TooManyOps => "too many operations in one transaction",
            ErrorKind::TooLarge => "message too large",
            ErrorKind::NoSpace => "the store is out of space",
            ErrorKind::Busy => "the server is overloaded",
            ErrorKind::Unavailable => "no endpoint is available",
            ErrorKind::Tls => "TLS failed",
            ErrorKind::DeadlineExceeded => "deadline exceeded",
            ErrorKind::Ambiguous => "it is unknown whether the write was applied",
            ErrorKind::Corrupt => "the cluster's data is corrupt",
            ErrorKind::Cancelled => "the server ended the watch",
            ErrorKind::Closed => "the client is closed",
            ErrorKind::Unsupported => "the server doesn't support this call",
            ErrorKind::InvalidEndpoint => "no valid endpoint",
            ErrorKind::Protocol => "the server's response violates the protocol",
            ErrorKind::Other => "failed",
            ErrorKind::OutsideHistory => "the moment is outside of the kept history",
            ErrorKind::UnreliableTime => {
                "the revision of that time is uncertain: choose a revision instead"
            }
            ErrorKind::LossyUpdate => "the update would lose a part of the stored value",
            ErrorKind::OtherCluster => "another cluster has taken the place of this client's",
            ErrorKind::Locked => "the lock is not free",
        })
    }
}

debug_fields!(Error {
    kind: 0.kind,
    detail: 0.detail,
    findings: 0.findings,
    endpoint: 0.endpoint,
    attempts: 0.attempts,
});

/// Lets generic code treat it like `anyhow::Error` and boxed errors.
impl AsRef<dyn std::error::Error + Send + Sync> for Error {
    fn as_ref(&self) -> &(dyn std::error::Error + Send + Sync + 'static) {
        self
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0
            .findings
            .iter()
            .chain(&self.0.detail)
            .find_map(Reason::source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_with_an_unknown_outcome_are_ambiguous() {
        let broke = Fault::Connection {
            endpoint: "a:1".into(),
            reason: "reset".into(),
        };
        assert!(broke.may_have_applied());
        assert_eq!(Error::from_fault(&broke).kind(), ErrorKind::Unavailable);

        let refused = Fault::Unreachable {
            endpoint: "a:1".into(),
            reason: "refused".into(),
        };
        assert!(!refused.may_have_applied());
        assert_eq!(Error::from_fault(&refused).kind(), ErrorKind::Unavailable);

        assert!(Fault::DeadlineExceeded.may_have_applied());
        assert!(!Fault::Etcd(EtcdError::NoSpace).may_have_applied());
        assert_eq!(
            Error::from_fault(&Fault::Etcd(EtcdError::NoSpace)).kind(),
            ErrorKind::NoSpace
        );
    }

    #[test]
    fn error_messages_contain_kind_cause_and_endpoint() {
        let endpoint = Endpoint::parse("a:1").unwrap();
        let error =
            Error::from_server(ErrorKind::PermissionDenied, "etcdserver: permission denied")
                .at(&endpoint)
                .with_attempts(2);
        assert_eq!(
            error.to_string(),
            "permission denied: etcdserver: permission denied (endpoint a:1)"
        );
        assert_eq!(
            error.server_message(),
            Some("etcdserver: permission denied")
        );
        assert_eq!((error.endpoint(), error.attempts()), (Some(&endpoint), 2));

        let compacted = Error::compacted(Revision::new(7).unwrap());
        assert_eq!(
            compacted.to_string(),
            "history before revision 7 has been compacted"
        );
        assert_eq!(
            (compacted.server_message(), compacted.compact_revision()),
            (None, Revision::new(7))
        );
    }
}
