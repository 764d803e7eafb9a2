//! Functions behind the derived `Serialize` of messages, which gives the JSON of etcdctl and not that of the gateway.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Serializer;

use crate::introspectionpb::WatcherState;

/// Returns whether Go's `omitempty` omits a value.
pub fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes bytes as a string in base64.
pub fn base64<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&BASE64_STANDARD.encode(bytes))
}

pub(crate) fn watcher_state<S: Serializer>(state: &i32, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(state_name(
        WatcherState::try_from(*state).unwrap_or_default(),
    ))
}

/// Returns the name of a state in every output format.
pub fn state_name(state: WatcherState) -> &'static str {
    match state {
        WatcherState::Synced => "synced",
        WatcherState::Unsynced => "unsynced",
        WatcherState::Blocked => "blocked",
        WatcherState::Unspecified => "unknown",
    }
}
