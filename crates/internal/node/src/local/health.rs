//! Tracks whether this member can write, and retries writes that lacked disk space or file descriptors.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{error, info};

use crate::error::Halt;
use crate::wait::{until, until_found};

/// Delay before the first retry.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Maximum delay between retries.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Tracks whether this member can write. Used to refuse proposals, to serve health checks, and to end the process.
#[derive(Debug, Default)]
pub(crate) struct WriteHealth(watch::Sender<Condition>);

#[derive(Debug, Default)]
struct Condition {
    /// Permanent failure: only a restart helps.
    failed: Option<Halt>,
    /// Temporary errors of the log and of the store, by [`Part`].
    waiting: [Option<Halt>; 2],
    /// Time at which the member became unable to write.
    since: Option<Instant>,
}

/// Part of the member that writes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Log,
    Store,
}

impl Condition {
    fn blocker(&self) -> Option<&Halt> {
        self.failed
            .as_ref()
            .or_else(|| self.waiting.iter().flatten().next())
    }
}

impl WriteHealth {
    /// Returns the error that keeps the member from writing, temporary or permanent.
    pub(crate) fn blocker(&self) -> Option<Halt> {
        self.0.borrow().blocker().cloned()
    }

    /// Returns the permanent failure, if any.
    pub(crate) fn failure(&self) -> Option<Halt> {
        self.0.borrow().failed.clone()
    }

    /// Returns the time since the member could last write, or `None` if it can write.
    pub(crate) fn unable_for(&self) -> Option<Duration> {
        self.0.borrow().since.map(|since| since.elapsed())
    }

    /// Waits for a permanent failure. Cancel safe.
    pub(crate) async fn failed(&self) -> Halt {
        until_found(self.0.subscribe(), |condition| condition.failed.clone()).await
    }

    /// Waits until the store lacks disk space or file descriptors. Cancel safe.
    pub(crate) async fn wait_for_exhausted_store(&self) {
        until(self.0.subscribe(), |condition| {
            condition.waiting[Part::Store as usize].is_some()
        })
        .await;
    }

    /// Records a permanent failure. The first one is kept as the cause.
    pub(crate) fn fail(&self, part: Part, halt: &Halt) {
        let is_first = self.0.send_if_modified(|condition| {
            condition.since.get_or_insert_with(Instant::now);
            let is_first = condition.failed.is_none();
            condition.failed.get_or_insert_with(|| halt.clone());
            is_first
        });
        // Damage is logged when it is reported.
        if is_first && !halt.is_damage() {
            match part {
                Part::Log => error!(error = %halt, "can't write to the log any more"),
                Part::Store => error!(error = %halt, "can't apply writes to the store any more"),
            }
        }
    }

    fn set_waiting(&self, part: Part, waiting: Option<Halt>) {
        self.0.send_modify(|condition| {
            condition.waiting[part as usize] = waiting;
            if condition.blocker().is_none() {
                condition.since = None;
            } else {
                condition.since.get_or_insert_with(Instant::now);
            }
        });
    }
}

/// Retry schedule, with exponential backoff, of a write that lacked disk space or a file descriptor.
#[derive(Debug)]
pub(crate) struct Retry {
    part: Part,
    since: Instant,
    pause: Duration,
    pub(crate) at: Instant,
}

impl Retry {
    /// Schedules the next attempt. `retry` is the schedule so far, `None` after the first failure.
    pub(crate) fn schedule(
        retry: Option<Retry>,
        part: Part,
        halt: &Halt,
        health: &WriteHealth,
    ) -> Retry {
        let now = Instant::now();
        let Some(retry) = retry else {
            match part {
                Part::Log => {
                    error!(error = %halt, "can't write to the log: retrying until it works")
                }
                Part::Store => {
                    error!(error = %halt, "can't apply writes to the store: retrying until it works")
                }
            }
            health.set_waiting(part, Some(halt.clone()));
            return Retry {
                part,
                since: now,
                pause: FIRST_PAUSE,
                at: now + FIRST_PAUSE,
            };
        };
        let pause = (2 * retry.pause).min(LONGEST_PAUSE);
        Retry {
            pause,
            at: now + pause,
            ..retry
        }
    }

    /// Records that an attempt succeeded.
    pub(crate) fn succeeded(self, health: &WriteHealth) {
        let after_ms = self.since.elapsed().as_millis() as u64;
        match self.part {
            Part::Log => info!(after_ms, "writing to the log works again"),
            Part::Store => info!(after_ms, "applying writes to the store works again"),
        }
        health.set_waiting(self.part, None);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use stentor_mvcc::engine::EngineError;
    use stentor_raft::ReplicaError;
    use stentor_raft::log::LogError;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writes_resume_once_log_and_store_are_writable() {
        let health = WriteHealth::default();
        let exhausted = LogError::Exhausted(io::ErrorKind::StorageFull.into());
        let log = Halt::Log(Arc::new(ReplicaError::from(exhausted)));
        let store = Halt::Store(EngineError::Full("full".into()).into());
        assert!(log.is_transient() && store.is_transient());
        let mut waits = Retry::schedule(None, Part::Log, &log, &health);
        let other = Retry::schedule(None, Part::Store, &store, &health);
        for _ in 0..10 {
            tokio::time::sleep_until(waits.at).await;
            waits = Retry::schedule(Some(waits), Part::Log, &log, &health);
        }
        assert_eq!(waits.pause, LONGEST_PAUSE);
        assert!(health.unable_for().unwrap() > Duration::from_secs(1));
        waits.succeeded(&health);
        assert!(matches!(health.blocker(), Some(Halt::Store(_))) && health.failure().is_none());
        other.succeeded(&health);
        assert!(health.blocker().is_none() && health.unable_for().is_none());

        let failed = Halt::Store(EngineError::Io("broken".into()).into());
        health.fail(Part::Store, &failed);
        assert!(!health.failed().await.is_transient() && health.unable_for().is_some());
    }
}
