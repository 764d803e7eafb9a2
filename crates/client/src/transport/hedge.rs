//! Decides whether a silent call may be sent again while its first attempt goes on. Free of I/O and clocks.
//!
//! A second attempt, a *hedge*, helps if the first one was lost, and harms if the server is busy. Silence doesn't tell
//! which is the case. So one call tries it, and the other silent ones follow only if that has helped.

use std::time::Duration;

use tokio::time::Instant;

/// Time without trials after a server has proved to be merely slow.
pub(super) const RESPITE: Duration = Duration::from_secs(20);

/// What the calls of a client have learnt about hedges.
#[derive(Debug, Default)]
pub(crate) struct Hedges {
    next_trial: Option<Instant>,
    respite_until: Option<Instant>,
    /// Last time that a hedge was answered promptly, and before the attempt that it repeated.
    helped: Option<Instant>,
}

impl Hedges {
    /// Returns whether a call that has been silent since this time may hedge. A trial takes `patience`.
    pub(super) fn admit(&mut self, silent_since: Instant, patience: Duration, now: Instant) -> bool {
        if self.helped > Some(silent_since) {
            return true;
        }
        let is_due = self.next_trial <= Some(now);
        if is_due {
            self.next_trial = Some(now + patience);
        }
        is_due
    }

    /// Returns whether a server has recently proved to be merely slow.
    pub(super) fn is_respite(&self, now: Instant) -> bool {
        self.respite_until > Some(now)
    }

    pub(super) fn helped(&mut self, now: Instant) {
        *self = Hedges { helped: Some(now), ..Hedges::default() };
    }

    /// Records that a silent attempt was answered after all.
    pub(super) fn was_needless(&mut self, now: Instant) {
        *self = Hedges { respite_until: Some(now + RESPITE), ..Hedges::default() };
    }
}
