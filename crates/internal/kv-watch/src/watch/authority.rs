//! Permissions of the clients of watch streams.

use std::sync::Arc;

use stentor_node::LocalState;
use stentor_proto::{EtcdError, KeyInterval};
use stentor_state::Caller;
use stentor_state::auth::Request;
use stentor_watch::engine::Authority;

/// Optional extension of watch requests, to which the service reports its watchers. A call can have any number of them.
pub trait WatchAudit: Send + Sync {
    /// Records that the permission to watch a range was checked: when the watcher was created, or when it has lost
    /// the permission.
    fn checked(&self, range: &KeyInterval, result: &Result<(), EtcdError>);
}

/// Checks the permissions of a client in the newest state of this member, or at the source if there is one.
pub struct ClientAuthority {
    local: Arc<LocalState>,
    caller: Caller,
    /// Decision of the source, which replaces this member's.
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

    fn decide(&self, caller: &Caller, range: &KeyInterval) -> Result<(), EtcdError> {
        match &self.source {
            Some(source) => source.check(range),
            None => self.local.view().authorize(caller, &Request::Watch(range)),
        }
    }
}

impl Authority for ClientAuthority {
    fn version(&self) -> u64 {
        self.source.as_ref().map_or_else(
            || self.local.store.access_revision(&self.caller),
            |source| source.version(),
        )
    }

    fn check(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        let result = self
            .local
            .ensure_unexpired(&self.caller)
            .and_then(|()| self.decide(&self.caller, range));
        if let Some(audit) = &self.audit {
            audit.checked(range, &result);
        }
        result
    }

    fn check_again(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        // As in etcd, watchers outlive their token. Many clients never log in again for a watch.
        self.decide(&self.caller.admitted(), range)
            .inspect_err(|refusal| {
                self.audit
                    .iter()
                    .for_each(|log| log.checked(range, &Err(*refusal)))
            })
    }
}
