//! Watch over gRPC. These tests cover what the tests of the engine can't, and repeat each of their cases from the
//! perspective of a client. docs/guarantees.md states what clients can rely on.
//!
//! Most tests run on one thread with a paused clock, which advances only when all tasks are idle. Waiting therefore
//! takes no real time, and missing responses are detected immediately.

pub(crate) mod client;
pub(crate) mod compaction;
mod raw;
pub(crate) mod writes;

pub(crate) mod backpressure;
mod cancel;
mod create;
mod fragments;
mod guarantees;
mod introspection;
mod kubernetes;
mod live;
mod progress;
mod replay;
mod sharing;
mod slow;
mod stream;

use stentor_checks::ledger::{Ledger, Seen};

/// Returns whether the watcher with this id exists and has received an event.
fn has_events(ledger: &Ledger, id: i64) -> bool {
    ledger
        .watchers
        .get(&id)
        .is_some_and(|seen| !seen.events.is_empty())
}

/// Returns the revision of a watcher's last event, or `None` if its creation isn't confirmed yet.
fn last_revision(ledger: &Ledger, id: i64) -> Option<i64> {
    ledger.watchers.get(&id).map(Seen::last)
}

/// Counts the watchers whose cancellation has arrived.
fn cancelled_watchers(ledger: &Ledger) -> i64 {
    ledger
        .watchers
        .values()
        .filter(|seen| seen.cancel.is_some())
        .count() as i64
}
