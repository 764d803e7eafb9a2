use std::time::Duration;

use tokio::time::Instant;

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
    /// The last failure, unless it may pass by itself.
    refusal: Option<Error>,
}

impl SyncState {
    pub(super) fn new(now: Instant) -> SyncState {
        SyncState {
            outage: Some(Outage {
                since: now,
                refusal: None,
            }),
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
        if let Some(outage) = &mut self.outage {
            outage.refusal = None;
        }
    }

    /// Records that updates stopped arriving at `since`, and will resume by themselves.
    pub(super) fn interrupted(&mut self, error: Option<Error>, since: Instant) {
        let since = self.outage.take().map_or(since, |outage| outage.since);
        self.outage = Some(Outage {
            since,
            refusal: None,
        });
        self.last_error = error.or(self.last_error.take());
    }

    /// Records that a call has failed.
    pub(super) fn failed(&mut self, error: Error, now: Instant) {
        let since = self.outage.take().map_or(now, |outage| outage.since);
        self.outage = Some(Outage {
            since,
            refusal: (!error.is_retryable()).then(|| error.clone()),
        });
        self.last_error = Some(error);
    }

    /// Returns the error that callers waiting for the copy should receive: the reflector has ended, or lacks a
    /// permission. Temporary failures don't count.
    pub(super) fn refusal(&self) -> Option<&Error> {
        self.ended
            .as_ref()
            .or_else(|| self.outage.as_ref()?.refusal.as_ref())
    }

    pub(super) fn status(&self, now: Instant) -> ReflectorStatus {
        ReflectorStatus {
            revision: self.revision,
            len: self.len,
            invalid: self.invalid,
            out_of_sync: self
                .outage
                .as_ref()
                .map(|outage| now.saturating_duration_since(outage.since)),
            last_error: self.last_error.clone(),
            lists: self.lists,
            ended: self.ended.is_some(),
        }
    }
}
