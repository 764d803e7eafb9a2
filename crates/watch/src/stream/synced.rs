//! Common cursor of the synced watchers, and the queue of *victims*: synced watchers with undelivered events.
//!
//! Synced watchers advance together, so a change that matches none of them costs nothing. Every change up to the
//! *matched revision* was matched against all of them. The next revisions are matched as a *batch*. The batch is
//! finished when each victim has received its events, or has received one response and continues as an unsynced
//! watcher. Nothing else is matched until then, so a stream has at most one list of victims, even if its client reads
//! nothing.
//!
//! This module only tracks positions. It neither matches nor delivers changes.

use std::collections::VecDeque;

use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_proto::Revision;

use crate::integrity::InternalError;
use crate::watcher::WatcherKey;

pub(super) struct Synced {
    matched: Revision,
    batch: Option<MatchedBatch>,
}

/// Revisions that were matched and are being delivered.
struct MatchedBatch {
    from: Revision,
    to: Revision,
    /// Commit time of the first change.
    since_unix_ms: u64,
    /// Victims in the order of their first event. May contain keys of removed watchers.
    victims: VecDeque<WatcherKey>,
    /// Number of victims that have not received everything and still exist.
    unfinished_victims: usize,
}

/// A victim whose turn it is, with the first and the last revision of its batch.
#[derive(Clone, Copy)]
pub(super) struct Victim {
    pub(super) key: WatcherKey,
    pub(super) from: Revision,
    pub(super) to: Revision,
}

impl Synced {
    pub(super) fn at(matched: Revision) -> Synced {
        Synced {
            matched,
            batch: None,
        }
    }

    pub(super) fn matched(&self) -> Revision {
        self.matched
    }

    /// Marks everything below `revision` as matched. The caller ensures that no synced watcher loses events by that.
    pub(super) fn skip_to(&mut self, revision: Revision) -> Result<(), Violation> {
        invariant!(
            self.is_delivered(),
            "revision {revision} is matched before the last batch was delivered"
        )?;
        self.matched = self.matched.max(revision.previous());
        Ok(())
    }

    /// Begins the delivery of matched revisions.
    pub(super) fn begin_batch(
        &mut self,
        from: Revision,
        to: Revision,
        victims: VecDeque<WatcherKey>,
        since_unix_ms: u64,
    ) {
        self.batch = Some(MatchedBatch {
            from,
            to,
            since_unix_ms,
            unfinished_victims: victims.len(),
            victims,
        });
    }

    /// Returns whether every event up to the matched revision was delivered.
    pub(super) fn is_delivered(&self) -> bool {
        self.batch.is_none()
    }

    /// Returns the lowest revision that a victim still needs.
    pub(super) fn batch_from(&self) -> Revision {
        self.batch
            .as_ref()
            .map_or(self.matched.next(), |batch| batch.from)
    }

    pub(super) fn victim_count(&self) -> usize {
        self.batch
            .as_ref()
            .map_or(0, |batch| batch.unfinished_victims)
    }

    /// Returns the commit time of the first undelivered change.
    pub(super) fn behind_since_unix_ms(&self) -> Option<u64> {
        self.batch
            .as_ref()
            .filter(|batch| batch.unfinished_victims > 0)
            .map(|batch| batch.since_unix_ms)
    }

    pub(super) fn peek_victim(&self) -> Option<WatcherKey> {
        self.batch.as_ref()?.victims.front().copied()
    }

    /// Takes the next victim from the queue. Ends the batch if there is none.
    ///
    /// # Errors
    /// Fails if a victim is missing, since its events would be lost.
    pub(super) fn next_victim(&mut self) -> Result<Option<Victim>, InternalError> {
        let Some(batch) = &mut self.batch else {
            return Ok(None);
        };

        if let Some(key) = batch.victims.pop_front() {
            return Ok(Some(Victim {
                key,
                from: batch.from,
                to: batch.to,
            }));
        }

        if batch.unfinished_victims > 0 {
            return Err(InternalError::report(format_args!(
                "{} victims were not served",
                batch.unfinished_victims
            )));
        }
        self.batch = None;
        Ok(None)
    }

    /// Returns a victim to the front of the queue, because its events have to be read first.
    pub(super) fn retry_victim(&mut self, key: WatcherKey) -> Result<(), InternalError> {
        self.batch_of_victim()?.victims.push_front(key);
        Ok(())
    }

    /// Returns a victim to the end of the queue. Its other events follow after the other victims had their turn.
    pub(super) fn requeue_victim(&mut self, key: WatcherKey) -> Result<(), InternalError> {
        self.batch_of_victim()?.victims.push_back(key);
        Ok(())
    }

    /// Stops counting a victim that has received everything, became unsynced or was cancelled.
    pub(super) fn remove_victim(&mut self) -> Result<(), InternalError> {
        self.batch_of_victim()?.unfinished_victims -= 1;
        Ok(())
    }

    fn batch_of_victim(&mut self) -> Result<&mut MatchedBatch, InternalError> {
        match &mut self.batch {
            Some(batch) if batch.unfinished_victims > 0 => Ok(batch),
            _ => Err(InternalError::report(format_args!(
                "a victim belongs to no batch"
            ))),
        }
    }
}
