use std::time::Duration;

use tokio::time::Instant;

use crate::follow::Freshness;
use crate::{Error, Revision};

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

impl ReflectorStatus {
    /// Returns whether a program can serve from the copy, for a readiness check. That is the case if the copy is complete,
    /// hasn't ended, and has been out of sync for at most `grace`.
    ///
    /// An outage of the store hits all programs at once. So make `grace` as long as old values are better than no service.
    pub fn is_ready(&self, grace: Duration) -> bool {
        self.lists > 0 && !self.ended && self.out_of_sync.is_none_or(|time| time <= grace)
    }
}

/// State reported by the task.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    pub(super) revision: Revision,
    pub(super) len: usize,
    pub(super) invalid: usize,
    pub(super) lists: u64,
    freshness: Freshness,
    /// The error that needs an operator, until an attempt succeeds.
    blocking_error: Option<Error>,
    /// Number of attempts that have ended in such an error.
    pub(super) blocking_error_count: u64,
    pub(super) ended: Option<Error>,
}

impl SyncState {
    pub(super) fn new(now: Instant) -> SyncState {
        SyncState {
            freshness: Freshness::new(now),
            ..SyncState::default()
        }
    }

    /// Returns whether a complete list was read.
    pub(super) fn is_complete(&self) -> bool {
        self.lists > 0
    }

    /// Records a complete list.
    pub(super) fn listed(&mut self) {
        self.lists += 1;
        self.blocking_error = None;
    }

    /// Records that a server has confirmed the watcher.
    pub(super) fn watching(&mut self) {
        self.blocking_error = None;
    }

    /// Records that the copy has every change, and that further changes arrive as they happen.
    pub(super) fn in_sync(&mut self) {
        self.freshness.in_sync();
    }

    /// Records that updates stopped arriving at `since`, and will resume by themselves.
    pub(super) fn interrupted(&mut self, error: Option<Error>, since: Instant) {
        self.freshness.interrupted(error, since);
    }

    /// Records an error that needs an operator.
    pub(super) fn failed(&mut self, error: Error, now: Instant) {
        self.freshness.interrupted(Some(error.clone()), now);
        self.blocking_error = Some(error);
        self.blocking_error_count += 1;
    }

    /// Returns the error that callers waiting for the copy should receive: the reflector has ended, or needs an operator.
    pub(super) fn blocking_error(&self) -> Option<&Error> {
        self.ended.as_ref().or(self.blocking_error.as_ref())
    }

    pub(super) fn status(&self, now: Instant) -> ReflectorStatus {
        ReflectorStatus {
            revision: self.revision,
            len: self.len,
            invalid: self.invalid,
            out_of_sync: self.freshness.out_of_sync(now),
            last_error: self.freshness.last_error(),
            lists: self.lists,
            ended: self.ended.is_some(),
        }
    }
}
