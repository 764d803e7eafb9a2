//! Clients that put values with timestamps.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

pub use crate::clients::Pace;
use crate::clients::{Clients, Done, Load, PER_CONNECTION};
use crate::endpoint::Endpoint;
use crate::histogram::Histogram;
pub use crate::schedule::Until;
use crate::wire::Keys;
use crate::work::Puts;

/// A writing task.
#[derive(Clone, Debug)]
pub struct Job {
    /// Keys, written in order.
    pub keys: Keys,
    /// Size of each value in bytes.
    pub value_size: usize,
    /// Number of writers to use.
    pub writers: usize,
    /// When writers send their next request.
    pub pace: Pace,
    /// End of the task.
    pub until: Until,
}

/// Result of a writing task.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// Number of acknowledged puts.
    pub puts: u64,
    /// Duration of the task.
    pub elapsed: Duration,
    /// Latency of each put in nanoseconds.
    pub latency: Histogram,
    /// Lowest revision; 0 without any.
    pub first_revision: i64,
    /// Highest revision.
    pub last_revision: i64,
    /// Revisions with the time of their acknowledgement, if recorded.
    pub acknowledged: Vec<(i64, u64)>,
}

impl Written {
    /// Puts per second.
    pub fn rate(&self) -> f64 {
        self.puts as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

impl From<Done> for Written {
    fn from(done: Done) -> Written {
        Written {
            puts: done.calls,
            elapsed: done.elapsed,
            latency: done.latency,
            first_revision: done.first_revision,
            last_revision: done.last_revision,
            acknowledged: done.acknowledged,
        }
    }
}

/// Connected writers.
pub struct Writers {
    clients: Clients,
}

impl Writers {
    /// Connects `count` writers on a new thread.
    ///
    /// # Errors
    /// The server is unreachable.
    pub async fn connect(endpoint: &Endpoint, count: usize) -> Result<Writers> {
        Ok(Writers { clients: Clients::connect(slice::from_ref(endpoint), count, PER_CONNECTION).await? })
    }

    /// Number of writers.
    pub fn count(&self) -> usize {
        self.clients.count()
    }

    /// Runs a task until every put was acknowledged.
    ///
    /// # Errors
    /// A put failed.
    pub async fn run(&self, job: Job) -> Result<Written> {
        self.start(job)?.await
    }

    /// Starts a task. The returned future waits for its end.
    ///
    /// # Errors
    /// The task is invalid.
    pub fn start(&self, job: Job) -> Result<impl Future<Output = Result<Written>> + use<>> {
        self.begin(job, false)
    }

    /// Like [`Writers::start`], and records acknowledgements.
    ///
    /// # Errors
    /// The task is invalid.
    pub fn start_recorded(&self, job: Job) -> Result<impl Future<Output = Result<Written>> + use<>> {
        self.begin(job, true)
    }

    fn begin(&self, job: Job, record: bool) -> Result<impl Future<Output = Result<Written>> + use<>> {
        let Job { keys, value_size, writers, pace, until } = job;
        let work = Arc::new(Puts::in_turn(keys, value_size)?);
        let done = self.clients.start(Load { work, clients: writers, pace, until, record });
        Ok(async { Ok(done.await?.all_right()?.into()) })
    }
}
