//! Runs the replica's writes and reads in separate tasks, so that the driver doesn't wait for the disk.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use stentor_raft::{FinishedRead, FinishedWrite, LogRead, LogWrite};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::environment::{BlockingMonitor, Stopping};
use crate::local_state::LocalState;

/// Duration of a write beyond which waking another thread is cheap in comparison.
const SLOW_WRITE: Duration = Duration::from_millis(1);

/// Owns the tasks that wait for the disk of the log.
pub(super) struct DiskTasks {
    local: Arc<LocalState>,
    blocking_monitor: BlockingMonitor,
    /// Returns the result of the write, and its duration.
    write: Option<AbortOnDropHandle<(FinishedWrite, Duration)>>,
    reads: JoinSet<Result<FinishedRead, Stopping>>,
    is_slow: bool,
}

/// The result of one of the [`DiskTasks`].
pub(super) enum Completion {
    Write(FinishedWrite),
    Read(FinishedRead),
}

impl DiskTasks {
    pub(super) fn new(local: Arc<LocalState>, blocking_monitor: BlockingMonitor) -> DiskTasks {
        DiskTasks {
            local,
            blocking_monitor,
            write: None,
            reads: JoinSet::new(),
            is_slow: false,
        }
    }

    pub(super) fn is_writing(&self) -> bool {
        self.write.is_some()
    }

    /// Returns whether the last write took long.
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Starts a write. It is a task of the runtime although it blocks, so that one thread can carry
    /// a lone put from start to finish: see docs/design/decisions/0006.
    pub(super) fn start_write(&mut self, write: LogWrite) {
        if self.is_slow {
            self.blocking_monitor.hand_over_polling();
        }
        let task = run_write(write, self.local.clone(), self.blocking_monitor.clone());
        self.write = Some(AbortOnDropHandle::new(tokio::spawn(task)));
    }

    /// Does a write in the caller's task, which it blocks.
    pub(super) async fn write(&mut self, write: LogWrite) -> FinishedWrite {
        let (written, took) =
            run_write(write, self.local.clone(), self.blocking_monitor.clone()).await;
        self.is_slow = took > SLOW_WRITE;
        written
    }

    pub(super) fn start_read(&mut self, read: LogRead) {
        let workers = self.local.environment.workers;
        self.reads.spawn(workers.blocking(|| read.run()));
    }

    /// Waits until a task has ended, or for ever if there is none. Cancel safe.
    pub(super) async fn next(&mut self) -> Completion {
        tokio::select! {
            biased;
            Some(joined) = OptionFuture::from(self.write.as_mut()) => {
                self.write = None;
                let (written, took) = task_output(joined).await;
                self.is_slow = took > SLOW_WRITE;
                Completion::Write(written)
            }
            Some(joined) = self.reads.join_next() => match task_output(joined).await {
                Ok(fetched) => Completion::Read(fetched),
                Err(Stopping) => panic!("a read of the log has panicked"),
            },
            else => pending().await,
        }
    }

    /// Waits for all tasks, so that none of them keeps the log open.
    pub(super) async fn close(&mut self) {
        while self.is_writing() || !self.reads.is_empty() {
            self.next().await;
        }
    }
}

async fn run_write(
    write: LogWrite,
    local: Arc<LocalState>,
    blocking_monitor: BlockingMonitor,
) -> (FinishedWrite, Duration) {
    let begun = Instant::now();
    let delay = (local.environment.log_write_delay)();
    if !delay.is_zero() {
        sleep(delay).await;
    }

    let has_entries = write.has_entries();
    let written = blocking_monitor.run(|| write.run());

    let took = begun.elapsed();
    if has_entries {
        local.metrics.disk.wal_fsync_duration.observe(took);
    }
    (written, took)
}

/// Returns the output of a task, or passes its panic on.
async fn task_output<T>(joined: Result<T, JoinError>) -> T {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and drops the driver next.
        Err(Err(_)) => pending().await,
    }
}
