use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, ErrorKind, Revision};

/// Status of a [`Reflector`](crate::Reflector).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReflectorStatus {
    /// Revision of the copy; [`Revision::ZERO`] until it is complete for the first time.
    pub revision: Revision,
    /// Number of keys.
    pub len: usize,
    /// Number of keys with a value that can't be decoded.
    pub invalid: usize,
    /// Time since the copy was last known to be up to date; `None` while it is. After an interruption, it counts from
    /// the server's last sign of life. It can take several seconds to notice that a server is silent.
    pub out_of_sync: Option<Duration>,
    /// Last error, which may have been resolved since.
    pub last_error: Option<Error>,
    /// Number of times the whole range was listed.
    pub lists: u64,
    /// True if the reflector has stopped because of [`last_error`](Self::last_error).
    pub ended: bool,
}

/// State reported by the task.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    pub(super) revision: Revision,
    pub(super) len: usize,
    pub(super) invalid: usize,
    pub(super) lists: u64,
    pub(super) outage: Option<Outage>,
    pub(super) last_error: Option<Error>,
    pub(super) ended: Option<Error>,
}

#[derive(Debug)]
pub(super) struct Outage {
    since: Instant,
    error: Option<Error>,
}

impl SyncState {
    pub(super) fn new(now: Instant) -> SyncState {
        SyncState { outage: Some(Outage { since: now, error: None }), ..SyncState::default() }
    }

    /// Returns whether a complete list was read.
    pub(super) fn is_complete(&self) -> bool {
        self.lists > 0
    }

    /// Records a complete list.
    pub(super) fn listed(&mut self) {
        self.lists += 1;
        if let Some(outage) = &mut self.outage {
            outage.error = None;
        }
    }

    /// Records that updates stopped arriving at `since`.
    pub(super) fn out_of_sync(&mut self, error: Option<Error>, since: Instant) {
        let outage = self.outage.get_or_insert(Outage { since, error: None });
        if let Some(error) = error {
            outage.error = Some(error.clone());
            self.last_error = Some(error);
        }
    }

    /// Returns the error that callers waiting for the copy should receive: the reflector has ended, or lacks a
    /// permission. Temporary failures don't count.
    pub(super) fn refusal(&self) -> Option<&Error> {
        let error = self.outage.as_ref().and_then(|outage| outage.error.as_ref());
        self.ended.as_ref().or(error.filter(|error| !passes(error)))
    }

    pub(super) fn status(&self, now: Instant) -> ReflectorStatus {
        ReflectorStatus {
            revision: self.revision,
            len: self.len,
            invalid: self.invalid,
            out_of_sync: self.outage.as_ref().map(|outage| now.saturating_duration_since(outage.since)),
            last_error: self.last_error.clone(),
            lists: self.lists,
            ended: self.ended.is_some(),
        }
    }
}

/// Returns whether a new list is necessary. That includes a revision that is too large for a message, since a list is
/// read in pages.
pub(super) fn needs_list(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Compacted | ErrorKind::HistoryReset | ErrorKind::TooLarge)
}

/// Returns whether an error can resolve itself without intervention.
fn passes(error: &Error) -> bool {
    error.is_retryable() || needs_list(error)
}
