//! Checker for watches: every requested event arrives once and in order, in whole revisions, with the right previous
//! value; and no reported progress is ahead of the delivered events.

use std::iter::Peekable;

use stentor_proto::mvccpb::Event;

use crate::keys::Keys;
use crate::log::{Change, Log, Pair, Published};

/// The events selected by a watch.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Selection {
    pub keys: Keys,
    pub prev_kv: bool,
    pub skip_puts: bool,
    pub skip_deletes: bool,
}

impl Selection {
    /// Returns whether the watch selects a change.
    pub fn matches(&self, change: &Change) -> bool {
        let skipped = if change.after.is_some() {
            self.skip_puts
        } else {
            self.skip_deletes
        };
        !skipped && self.keys.contains(&change.key)
    }

    /// Returns the changes that a watch must deliver, starting at a revision.
    pub fn due<'a>(&'a self, log: &'a Log, start: i64) -> impl Iterator<Item = &'a Change> {
        log.changes_from(start)
            .iter()
            .filter(|change| self.matches(change))
    }
}

/// A batch as received by a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    /// Revision up to which all events have been delivered, including this batch.
    pub revision: i64,
    /// The events of the batch.
    pub events: Vec<WatchEvent>,
}

/// A received event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct WatchEvent {
    pub key: Vec<u8>,
    pub revision: i64,
    pub after: Option<Pair>,
    pub before: PreviousPair,
}

impl WatchEvent {
    /// Converts an event of the protocol. `prev_kv` says whether the watch has requested previous pairs.
    ///
    /// # Errors
    /// Returns the errors of [`Published::of_event`].
    pub fn of(event: &Event, prev_kv: bool) -> Result<WatchEvent, String> {
        let Published {
            revision,
            key,
            after,
        } = Published::of_event(event)?;
        let before = match &event.prev_kv {
            Some(kv) => PreviousPair::Pair(kv.key.to_vec(), Pair::from(kv)),
            None if prev_kv => PreviousPair::Nothing,
            None => PreviousPair::NotRequested,
        };
        Ok(WatchEvent {
            key: key.into(),
            revision,
            after,
            before,
        })
    }
}

/// Information about the previous pair in an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviousPair {
    /// The watch did not request the previous pair.
    NotRequested,
    /// The key didn't exist.
    Nothing,
    /// The previous pair is no longer available.
    Unknown,
    /// The previous key-value pair.
    Pair(Vec<u8>, Pair),
}

/// Compares received batches with the expected changes.
pub struct WatchChecker<I: Iterator> {
    due: Peekable<I>,
    prev_kv: bool,
}

impl<'a, I: Iterator<Item = &'a Change>> WatchChecker<I> {
    /// Creates a checker for a watch that must deliver the changes `due`.
    pub fn new(due: I, prev_kv: bool) -> WatchChecker<I> {
        WatchChecker {
            due: due.peekable(),
            prev_kv,
        }
    }

    /// Checks a received batch.
    ///
    /// # Errors
    /// Description of the violation.
    pub fn check_batch(&mut self, batch: &WatchBatch) -> Result<(), String> {
        for event in &batch.events {
            let Some(change) = self.due.next() else {
                return Err(format!("unexpected event: {event:?}"));
            };
            if let Some(what) = differs(event, change, self.prev_kv) {
                return Err(format!(
                    "{what}: {event:.300?} instead of {}",
                    describe(change)
                ));
            }
        }
        if batch.events.is_empty() {
            return Err("an empty batch".to_owned());
        }
        self.check_progress(batch.revision, "a batch")
    }

    /// Checks that all events up to `revision` were delivered. `source` names the origin of the revision in the error.
    ///
    /// # Errors
    /// Description of the violation.
    pub fn check_progress(&mut self, revision: i64, source: &str) -> Result<(), String> {
        match self.due.peek() {
            Some(change) if change.revision <= revision => Err(format!(
                "{source} reports revision {revision}, but {} was not delivered",
                describe(change)
            )),
            _ => Ok(()),
        }
    }
}

/// Returns how an event differs from the expected change.
fn differs(event: &WatchEvent, change: &Change, prev_kv: bool) -> Option<&'static str> {
    if event.key != change.key.as_bytes() || event.revision != change.revision {
        return Some("wrong key or revision");
    }
    if event.after != change.after {
        return Some("wrong key-value pair");
    }
    let right = match (&event.before, &change.before) {
        (PreviousPair::NotRequested, _) => !prev_kv,
        (PreviousPair::Nothing, before) => prev_kv && before.is_none(),
        // Stentor keeps the previous pair as long as the event itself.
        (PreviousPair::Unknown, _) => false,
        (PreviousPair::Pair(key, pair), Some(before)) => {
            prev_kv && key == change.key.as_bytes() && pair == before
        }
        (PreviousPair::Pair(..), None) => false,
    };
    (!right).then_some("wrong previous pair")
}

fn describe(change: &Change) -> String {
    let what = if change.after.is_some() {
        "put"
    } else {
        "delete"
    };
    format!("{what} {} at {}", change.key, change.revision)
}

#[cfg(test)]
#[path = "watch_tests.rs"]
mod tests;
