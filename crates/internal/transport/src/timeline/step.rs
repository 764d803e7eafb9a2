//! The steps of a call. docs/guides/monitoring.md explains them to operators.

use std::fmt;
use std::time::Duration;

/// What a call is doing, or waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The request arrives.
    Receive,
    /// The caller is identified, or waits for memory or its turn.
    Admission,
    /// A write waits because watchers or compaction are behind.
    Backpressure,
    /// A write waits for a leader, or for room in Raft's log.
    Queue,
    /// A write waits for this member's disk.
    Sync,
    /// A write waits for other members.
    Replication,
    /// A write waits for the database of a journal.
    Database,
    /// A write is committed, and the store applies it or earlier ones.
    Apply,
    /// A linearizable read waits until this member is up to date.
    ReadBarrier,
    /// Keys are read and encoded.
    Read,
    /// A relay waits for its source's response.
    Source,
    /// A relay waits until its copy has a revision.
    Copy,
    /// The response is passed to the connection, as fast as the client takes it.
    Send,
    /// The service does anything else, or its task waits for a CPU.
    Other,
}

impl Step {
    const ALL: [Step; Step::Other as usize + 1] = [
        Step::Receive,
        Step::Admission,
        Step::Backpressure,
        Step::Queue,
        Step::Sync,
        Step::Replication,
        Step::Database,
        Step::Apply,
        Step::ReadBarrier,
        Step::Read,
        Step::Source,
        Step::Copy,
        Step::Send,
        Step::Other,
    ];

    /// Returns the name in logs and traces.
    pub fn name(self) -> &'static str {
        match self {
            Step::Receive => "receive",
            Step::Admission => "admission",
            Step::Backpressure => "backpressure",
            Step::Queue => "queue",
            Step::Sync => "sync",
            Step::Replication => "replication",
            Step::Database => "database",
            Step::Apply => "apply",
            Step::ReadBarrier => "read_barrier",
            Step::Read => "read",
            Step::Source => "source",
            Step::Copy => "copy",
            Step::Send => "send",
            Step::Other => "other",
        }
    }
}

/// The nanoseconds that a call has spent in each step.
#[derive(Debug, Default)]
pub(super) struct Totals([u64; Step::ALL.len()]);

impl Totals {
    pub(super) fn add(&mut self, step: Step, time: Duration) {
        self.0[step as usize] += time.as_nanos() as u64;
    }

    fn get(&self, step: Step) -> Duration {
        Duration::from_nanos(self.0[step as usize])
    }

    pub(super) fn slowest(&self) -> Step {
        let slowest = Step::ALL.into_iter().max_by_key(|step| self.get(*step));
        slowest.unwrap_or(Step::Other)
    }
}

/// Lists the steps that took a millisecond or more.
impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for step in Step::ALL {
            let millis = self.get(step).as_millis();
            if millis > 0 {
                write!(f, "{separator}{}={millis}ms", step.name())?;
                separator = " ";
            }
        }
        Ok(())
    }
}
