//! Create requests in flight, and the classification of refusals.
//!
//! Only a create request gets a response from every server in every state, so it also shows that a stream is alive.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio::time::Instant;

use crate::keyspace::revision;
use crate::watch::resume::watcher::WatcherId;
use crate::{Error, ErrorKind};

/// Create requests that wait for their responses, oldest first.
#[derive(Debug)]
pub(super) struct Creates {
    /// `None` for a [ping], or a watcher that was removed meanwhile.
    in_flight: VecDeque<Option<WatcherId>>,
    /// Time of the last data on the stream.
    pub(super) last_heard: Instant,
    /// Like `last_heard`, but the time of the oldest request if that is later.
    silent_since: Instant,
    /// A shorter time limit that applies until the stream has received anything.
    pub(super) first_timeout: Option<Duration>,
}

/// Maximum number of create requests in flight per stream. It hides the round-trip time without flooding a server to
/// which thousands of watchers return.
const IN_FLIGHT: usize = 64;

/// Returns a request that the server refuses without creating anything.
pub(super) fn ping(cluster: u64) -> WatchCreateRequest {
    WatchCreateRequest {
        // Every server refuses an empty range.
        key: "ping".into(),
        range_end: "ping".into(),
        // Recent ones refuse this before they check, and log, permissions.
        start_revision: -1,
        // Old ones repeat the id in their refusal, and 0 would silence the first watcher.
        // kine, which has no cluster id, may ignore any other.
        watch_id: if cluster == 0 { 0 } else { -1 },
        ..WatchCreateRequest::default()
    }
}

impl Creates {
    pub(super) fn new(now: Instant) -> Creates {
        Creates {
            in_flight: VecDeque::new(),
            last_heard: now,
            silent_since: now,
            first_timeout: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn abandon(&mut self, id: WatcherId) {
        // The slot stays, since responses are matched by order. Without it, the next watcher would get this response.
        for slot in &mut self.in_flight {
            if *slot == Some(id) {
                *slot = None;
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() >= IN_FLIGHT
    }

    pub(super) fn sent(&mut self, id: Option<WatcherId>, now: Instant) {
        if self.is_empty() {
            self.silent_since = now;
        }
        self.in_flight.push_back(id);
    }

    pub(super) fn data_received(&mut self, at: Instant) {
        self.first_timeout = None;
        self.last_heard = self.last_heard.max(at);
        self.silent_since = self.silent_since.max(at);
    }

    pub(super) fn acknowledged(&mut self) -> Option<Option<WatcherId>> {
        self.in_flight.pop_front()
    }

    /// Returns when the requests time out, or when a ping is due if there are none.
    pub(super) fn due(&self, timeout: Duration) -> Instant {
        self.silent_since
            + self
                .first_timeout
                .filter(|_| !self.is_empty())
                .unwrap_or(timeout)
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
    let error = |kind| Error::from_server(kind, text);
    match EtcdError::from_text(text) {
        // etcd 3.4 and 3.5 also send this for an expired token.
        Some(EtcdError::PermissionDenied) => Refusal::Token(error(ErrorKind::PermissionDenied)),
        Some(EtcdError::InvalidAuthToken | EtcdError::UserEmpty) => {
            Refusal::Token(error(ErrorKind::Unauthenticated))
        }
        Some(EtcdError::AuthOldRevision) => Refusal::Outdated(error(ErrorKind::Unauthenticated)),
        Some(EtcdError::Compacted) => Refusal::Final(error(ErrorKind::Compacted)),
        _ if text == EMPTY_RANGE => Refusal::Final(error(ErrorKind::InvalidArgument)),
        _ if text.is_empty() => {
            Refusal::Final(Error::with(ErrorKind::Cancelled, "no reason given"))
        }
        _ => Refusal::Final(error(ErrorKind::Cancelled)),
    }
}

/// Removes the prefix that etcd's Go library may add to a message: `rpc error: code = X desc = TEXT`.
fn without_code(reason: &str) -> &str {
    let printed = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|rest| rest.split_once(" desc = "));
    printed.map_or(reason, |(_, text)| text)
}

/// Message of etcd for an empty range, which ends at or before its start.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(compact_revision: i64, reason: &str) -> (ErrorKind, bool) {
        let cancel_reason = reason.to_owned();
        let response = WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason,
            ..WatchResponse::default()
        };
        match refusal(&response) {
            Refusal::Final(error) => (error.kind(), false),
            Refusal::Token(error) | Refusal::Outdated(error) => (error.kind(), true),
        }
    }

    /// Checks the table of watcher responses in docs/reference/client.md.
    #[test]
    fn errors_that_end_a_watcher_match_the_documentation() {
        assert_eq!(classify(7, ""), (ErrorKind::Compacted, false));
        assert_eq!(
            classify(7, "etcdserver: permission denied"),
            (ErrorKind::Compacted, false)
        );
        let compacted = EtcdError::Compacted.text();
        assert_eq!(classify(0, compacted), (ErrorKind::Compacted, false));
        for (error, kind) in [
            (EtcdError::PermissionDenied, ErrorKind::PermissionDenied),
            (EtcdError::InvalidAuthToken, ErrorKind::Unauthenticated),
            (EtcdError::AuthOldRevision, ErrorKind::Unauthenticated),
            (EtcdError::UserEmpty, ErrorKind::Unauthenticated),
        ] {
            let printed = format!(
                "rpc error: code = {:?} desc = {}",
                error.code(),
                error.text()
            );
            assert_eq!(classify(0, error.text()), (kind, true), "{error:?}");
            assert_eq!(classify(0, &printed), (kind, true), "{printed}");
        }
        assert_eq!(
            classify(0, EMPTY_RANGE),
            (ErrorKind::InvalidArgument, false)
        );
        for reason in ["", "etcdserver: duplicate watch ID", "anything"] {
            assert_eq!(
                classify(0, reason),
                (ErrorKind::Cancelled, false),
                "{reason}"
            );
        }
    }
}
