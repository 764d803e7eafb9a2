//! Permissions of the clients of watch streams.

use std::sync::Arc;

use stentor_node::LocalState;
use stentor_proto::{EtcdError, KeyInterval};
use stentor_state::Caller;
use stentor_state::auth::AccessRequest;
use stentor_watch::engine::Authority;

/// Audit log for watchers, as an optional extension of the request. One call can create any number of watchers.
pub trait WatchAudit: Send + Sync {
    /// Records a permission check for a range: when a watcher is created, or when it loses the permission.
    fn checked(&self, range: &KeyInterval, result: &Result<(), EtcdError>);
}

/// Checks the permissions of a client against the newest state of this member, or, in a relay, against its source.
pub struct ClientAuthority {
    local: Arc<LocalState>,
    caller: Caller,
    /// In a relay: the decision of the source, which replaces this member's.
    source: Option<Arc<dyn Authority>>,
    audit: Option<Arc<dyn WatchAudit>>,
}

impl ClientAuthority {
    /// Creates the authority for the watchers of `caller`.
    pub fn new(local: Arc<LocalState>, caller: Caller) -> ClientAuthority {
        ClientAuthority {
            local,
            caller,
            source: None,
            audit: None,
        }
    }

    /// Creates the authority for the watchers of a call.
    pub(super) fn of_call(local: Arc<LocalState>, call: &http::Extensions) -> ClientAuthority {
        ClientAuthority {
            local,
            caller: crate::caller(call),
            source: call.get().cloned(),
            audit: call.get().cloned(),
        }
    }

    fn authorize_watch(&self, caller: &Caller, range: &KeyInterval) -> Result<(), EtcdError> {
        match &self.source {
            Some(source) => source.check(range),
            // The stream was opened before authentication was disabled.
            None if self.local.lacks_authentication() => Err(EtcdError::UserEmpty),
            None => self
                .local
                .view()
                .authorize(caller, &AccessRequest::Watch(range)),
        }
    }
}

impl Authority for ClientAuthority {
    fn version(&self) -> u64 {
        match &self.source {
            Some(source) => source.version(),
            None => self.local.store.access_revision(&self.caller),
        }
    }

    fn check(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        let result = self
            .local
            .ensure_unexpired(&self.caller)
            .and_then(|()| self.authorize_watch(&self.caller, range));

        if let Some(audit) = &self.audit {
            audit.checked(range, &result);
        }
        result
    }

    fn check_again(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        // As in etcd, watchers outlive their token. Many clients never log in again for a watch.
        let result = self.authorize_watch(&self.caller.admitted(), range);

        if result.is_err()
            && let Some(audit) = &self.audit
        {
            audit.checked(range, &result);
        }
        result
    }
}
