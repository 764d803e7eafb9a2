//! Entries of the audit log, which are queued when a call has its result. Their requests are not decoded yet.

use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use jiff::Timestamp;
use stentor_proto::EtcdError;
use stentor_proto::grpc::{Audit, GrpcMethod, Handling};
use stentor_state::Caller;
use stentor_transport::{CertificateName, ClientId};
use tonic::{Code, Status};

use super::response::ResponseStart;

/// Maximum number of characters kept of an error, which may quote the request.
const ERROR_CHARS: usize = 256;

/// A call for the audit log.
#[derive(Clone, Debug)]
pub(super) struct AuditEntry {
    /// Time at which the call began.
    pub(super) time: Timestamp,
    pub(super) method: &'static GrpcMethod,
    /// Name of the user, if authenticated.
    pub(super) user: Option<Arc<str>>,
    /// True if authentication is enabled, and the caller has no valid credentials.
    pub(super) is_unauthenticated: bool,
    /// Common name of the client's certificate.
    pub(super) certificate: Option<Arc<str>>,
    pub(super) client: ClientId,
    /// Framed messages; none if they were not read. For a watcher, a `RangeRequest` with its keys.
    pub(super) request: Bytes,
    /// True if the service has received the request.
    pub(super) was_served: bool,
    pub(super) outcome: AuditOutcome,
    /// Bytes of the queue's budget that this entry holds; 0 until they are reserved.
    pub(super) reserved_bytes: usize,
}

/// Result of a call.
#[derive(Clone, Debug)]
pub(super) enum AuditOutcome {
    /// The call succeeded, and its response begins with these bytes.
    Succeeded(ResponseStart),
    Failed(Code, String),
    /// The call ended before its result was known, because the client left or its deadline passed. A write may have
    /// been applied.
    Interrupted,
}

impl AuditOutcome {
    pub(super) fn failed(status: &Status) -> AuditOutcome {
        let message = status.message().chars().take(ERROR_CHARS).collect();
        AuditOutcome::Failed(status.code(), message)
    }

    pub(super) fn code(&self) -> Code {
        match self {
            AuditOutcome::Succeeded(_) => Code::Ok,
            AuditOutcome::Failed(code, _) => *code,
            AuditOutcome::Interrupted => Code::Cancelled,
        }
    }
}

impl AuditEntry {
    /// Creates an entry for a call that begins now. `caller` is `None` if the call needs no authentication. The request
    /// and the outcome are filled in later.
    pub(super) fn new(
        method: &'static GrpcMethod,
        extensions: &Extensions,
        caller: Option<&Caller>,
    ) -> AuditEntry {
        let user = match caller {
            Some(Caller::User(identity)) => Some(identity.name.clone()),
            _ => None,
        };
        let certificate = match extensions.get() {
            Some(CertificateName(name)) if !name.is_empty() => Some(name.clone()),
            _ => None,
        };

        AuditEntry {
            time: Timestamp::now(),
            method,
            user,
            is_unauthenticated: matches!(caller, Some(Caller::Anonymous | Caller::Unidentified(_))),
            certificate,
            client: extensions.get().copied().unwrap_or_default(),
            request: Bytes::new(),
            was_served: false,
            outcome: AuditOutcome::Interrupted,
            reserved_bytes: 0,
        }
    }

    /// Returns the approximate memory used by the entry, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<AuditEntry>() + self.request.len()
    }

    /// Returns whether the call may run indefinitely before it is recorded, like a watch or a wait for a lock.
    pub(super) fn is_open_ended(&self) -> bool {
        self.method.waits()
            || matches!(
                self.method.relay_handling,
                Handling::Watch | Handling::ForwardStream
            )
    }

    /// Returns whether the call certainly changed nothing, and revealed nothing that needs a permission. Floods of such
    /// calls are only counted.
    pub(super) fn has_no_effect(&self) -> bool {
        let GrpcMethod { name, audit, .. } = *self.method;
        let code = self.outcome.code();
        if code == Code::Ok {
            return self.is_unauthenticated
                && matches!(name, "AuthStatus" | "Status" | "RelayStatus");
        }

        let may_have_written = self.was_served
            && !self.is_unauthenticated
            && audit == Audit::Always
            && name != "Authenticate";
        if !may_have_written {
            return true;
        }

        // Invalid and refused requests write nothing. The exceptions are waiting calls such as Lock, which can be
        // refused after they have put their key.
        !self.method.waits() && (code == Code::InvalidArgument || self.is_refused())
    }

    /// Returns whether the call failed because the client couldn't be authenticated or lacked a permission.
    pub(super) fn is_refused(&self) -> bool {
        let AuditOutcome::Failed(_, error) = &self.outcome else {
            return false;
        };

        matches!(
            EtcdError::from_text(error),
            Some(
                EtcdError::AuthFailed
                    | EtcdError::AuthOldRevision
                    | EtcdError::InvalidAuthMgmt
                    | EtcdError::InvalidAuthToken
                    | EtcdError::PermissionDenied
                    | EtcdError::UserEmpty
            )
        )
    }
}

#[cfg(test)]
impl AuditEntry {
    pub(super) fn of_put(address: u8, connection: u64) -> AuditEntry {
        let method = super::audited("/etcdserverpb.KV/Put").unwrap();
        AuditEntry {
            client: ClientId::new(([10, 0, 0, address], 1).into(), connection),
            ..AuditEntry::new(method, &Extensions::new(), None)
        }
    }
}
