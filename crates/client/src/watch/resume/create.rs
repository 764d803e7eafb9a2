//! Create requests in flight, and the classification of refusals.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::WatchResponse;
use tokio::time::Instant;

use crate::error::{Error, ErrorKind};
use crate::keyspace::revision;
use crate::watch::resume::watcher::WatcherId;

/// Create requests that wait for their responses, oldest first.
#[derive(Debug, Default)]
pub(super) struct Creates {
    /// `None` for a watcher that was removed meanwhile.
    in_flight: VecDeque<Option<WatcherId>>,
    /// Time of the last response, or of the oldest request if that is later; `None` if there are no requests.
    silent_since: Option<Instant>,
}

/// Maximum number of create requests in flight per stream. It hides the round-trip time without flooding a server to
/// which thousands of watchers return.
const IN_FLIGHT: usize = 64;

impl Creates {
    pub(super) fn abandon(&mut self, id: WatcherId) {
        for slot in &mut self.in_flight {
            if *slot == Some(id) {
                *slot = None;
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() >= IN_FLIGHT
    }

    pub(super) fn sent(&mut self, id: WatcherId, now: Instant) {
        self.in_flight.push_back(Some(id));
        self.silent_since.get_or_insert(now);
    }

    pub(super) fn data_received(&mut self, now: Instant) {
        if let Some(since) = &mut self.silent_since {
            *since = now;
        }
    }

    pub(super) fn answered(&mut self) -> Option<Option<WatcherId>> {
        let slot = self.in_flight.pop_front();
        if self.in_flight.is_empty() {
            self.silent_since = None;
        }
        slot
    }

    /// Returns when the requests time out, or `other` if that is earlier.
    pub(super) fn due(&self, patience: Duration, other: Instant) -> Instant {
        self.silent_since.map_or(other, |since| other.min(since + patience))
    }

    pub(super) fn overdue(&self, patience: Duration, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| since + patience <= now)
    }
}

/// Reason why the server refused a watcher.
pub(super) enum Refusal {
    /// A retry would fail too.
    Final(Error),
    /// A retry may succeed with a new token. If it fails too, the refusal is final.
    Token(Error),
    /// Users or permissions have changed since the server authenticated the client. Retry with a new token.
    Outdated(Error),
}

/// Classifies a refusal or cancellation by the server's message.
pub(super) fn refusal(response: &WatchResponse) -> Refusal {
    if response.compact_revision > 0 {
        return Refusal::Final(Error::compacted(revision(response.compact_revision)));
    }
    let text = without_code(&response.cancel_reason);
    match EtcdError::from_text(text) {
        // etcd 3.4 and 3.5 also send this for an expired token.
        Some(EtcdError::PermissionDenied) => Refusal::Token(Error::from_server(ErrorKind::PermissionDenied, text)),
        Some(EtcdError::InvalidAuthToken | EtcdError::UserEmpty) => {
            Refusal::Token(Error::from_server(ErrorKind::Unauthenticated, text))
        }
        Some(EtcdError::AuthOldRevision) => Refusal::Outdated(Error::from_server(ErrorKind::Unauthenticated, text)),
        Some(EtcdError::Compacted) => Refusal::Final(Error::from_server(ErrorKind::Compacted, text)),
        _ if text == EMPTY_RANGE => Refusal::Final(Error::from_server(ErrorKind::InvalidArgument, text)),
        _ if text.is_empty() => Refusal::Final(Error::with(ErrorKind::Cancelled, "no reason given")),
        _ => Refusal::Final(Error::from_server(ErrorKind::Cancelled, text)),
    }
}

/// Removes the prefix that etcd's Go library may add to a message: `rpc error: code = X desc = TEXT`.
fn without_code(reason: &str) -> &str {
    let printed = reason.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
    printed.map_or(reason, |(_, text)| text)
}

/// Message of etcd for an empty range, which ends at or before its start.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(compact_revision: i64, reason: &str) -> (ErrorKind, bool) {
        let cancel_reason = reason.to_owned();
        let response = WatchResponse { canceled: true, compact_revision, cancel_reason, ..WatchResponse::default() };
        match refusal(&response) {
            Refusal::Final(error) => (error.kind(), false),
            Refusal::Token(error) | Refusal::Outdated(error) => (error.kind(), true),
        }
    }

    /// Checks the table of watcher responses in docs/reference/client.md.
    #[test]
    fn errors_that_end_a_watcher_match_the_documentation() {
        assert_eq!(judge(7, ""), (ErrorKind::Compacted, false));
        assert_eq!(judge(7, "etcdserver: permission denied"), (ErrorKind::Compacted, false));
        let compacted = EtcdError::Compacted.text();
        assert_eq!(judge(0, compacted), (ErrorKind::Compacted, false));
        for (error, kind) in [
            (EtcdError::PermissionDenied, ErrorKind::PermissionDenied),
            (EtcdError::InvalidAuthToken, ErrorKind::Unauthenticated),
            (EtcdError::AuthOldRevision, ErrorKind::Unauthenticated),
            (EtcdError::UserEmpty, ErrorKind::Unauthenticated),
        ] {
            let printed = format!("rpc error: code = {:?} desc = {}", error.code(), error.text());
            assert_eq!(judge(0, error.text()), (kind, true), "{error:?}");
            assert_eq!(judge(0, &printed), (kind, true), "{printed}");
        }
        assert_eq!(judge(0, EMPTY_RANGE), (ErrorKind::InvalidArgument, false));
        for reason in ["", "etcdserver: duplicate watch ID", "anything"] {
            assert_eq!(judge(0, reason), (ErrorKind::Cancelled, false), "{reason}");
        }
    }
}
