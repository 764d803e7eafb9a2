//! Environment of the server apart from its network and engine: time, randomness, connections to other members, and the
//! runtime for background work. Simulations provide their own.

mod blocking;
mod dial;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub(crate) use self::blocking::{BlockingMonitor, yield_to_ready_tasks};
pub(crate) use self::dial::KEEPALIVE;
pub use self::dial::{DialFuture, Dialer, PeerIo, Target};

/// Clock, randomness, workers and connections of a member.
#[derive(Clone)]
pub struct Environment {
    /// Wall clock, milliseconds since 1970. Monotonic time is tokio's, which a simulation controls anyway.
    pub wall_unix_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Random numbers: ids of clusters, members and leases, and jitter.
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Executor of long-running and blocking work.
    pub workers: Workers,
    /// Connects to other members.
    pub dialer: Dialer,
    /// Returns how much longer the next write to the Raft log takes. A simulated disk can't block,
    /// so its latency comes from here.
    pub log_write_delay: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Cancelled if the member must stop before it has started. Opening a large store then gives up.
    pub stop_opening: CancellationToken,
}

impl Environment {
    /// Returns the environment of a real server: the system's clock and randomness, threads, and TCP without TLS.
    pub fn system() -> Environment {
        Environment {
            wall_unix_ms: Arc::new(system_unix_ms),
            random: Arc::new(rand::random),
            workers: Workers::Threads,
            dialer: Dialer::system(),
            log_write_delay: Arc::new(|| Duration::ZERO),
            stop_opening: CancellationToken::new(),
        }
    }
}

/// Returns the time of this machine in milliseconds since 1970, or 0 if it is earlier.
fn system_unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as u64
}

/// Executor of work that would block the async threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workers {
    /// Long-lived work on a thread of its own, blocking calls on the runtime's blocking threads.
    Threads,
    /// Runs everything as tasks of the runtime, including blocking calls, on a single thread.
    Tasks,
}

impl Workers {
    /// Starts long-lived work, which must end by itself when it is told to. [`Worker::ended`] waits for the end.
    pub fn spawn(
        self,
        name: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> std::io::Result<Worker> {
        self.spawn_boxed(name, Box::pin(work))
    }

    /// Not generic, so that the code of tasks, threads and runtimes is compiled only once.
    fn spawn_boxed(self, name: &str, work: BoxFuture<'static, ()>) -> std::io::Result<Worker> {
        let (ended, has_ended) = oneshot::channel();
        let panicked = CancellationToken::new();
        let panic_guard = panicked.clone().drop_guard();
        let work = async move {
            work.await;
            panic_guard.disarm();
            // The receiver may be gone.
            let _ = ended.send(());
        };

        let thread = match self {
            Workers::Tasks => {
                tokio::spawn(work);
                None
            }
            Workers::Threads => {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build()?;
                let thread = std::thread::Builder::new().name(name.to_owned());
                Some(thread.spawn(move || runtime.block_on(work))?)
            }
        };

        Ok(Worker {
            has_ended,
            panicked,
            thread,
        })
    }

    /// Starts the thread that lets tasks of the runtime block on a disk.
    pub(crate) fn blocking_monitor(self) -> std::io::Result<BlockingMonitor> {
        match self {
            Workers::Tasks => Ok(BlockingMonitor::default()),
            Workers::Threads => BlockingMonitor::start(),
        }
    }

    /// Runs a call that may block. The call runs to its end even if the caller is cancelled.
    pub async fn blocking<T: Send + 'static>(
        self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopping> {
        match self {
            Workers::Tasks => Ok(call()),
            Workers::Threads => {
                let (sender, receiver) = oneshot::channel();
                // The caller may be gone.
                spawn_blocking(Box::new(move || drop(sender.send(call()))));
                receiver.await.map_err(|_| Stopping)
            }
        }
    }
}

/// Not generic, so that the code of blocking tasks is compiled only once.
fn spawn_blocking(call: Box<dyn FnOnce() + Send>) {
    tokio::task::spawn_blocking(call);
}

/// Handle to long-lived work.
#[derive(Debug)]
pub struct Worker {
    has_ended: oneshot::Receiver<()>,
    /// Cancelled if the work was dropped before it was complete.
    pub(crate) panicked: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Waits until the work has ended.
    pub async fn ended(self) {
        // An error means that the work ended without sending this message, for example in a panic.
        let _ = self.has_ended.await;

        if let Some(thread) = self.thread {
            // The thread has nothing left to do, so this blocks only for a moment.
            let _ = thread.join();
        }
    }
}

/// Error returned if the runtime is stopping, so that a call did not run or did not end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server is stopping")]
pub struct Stopping;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_worker_reports_its_panic() {
        for (workers, panics) in [
            (Workers::Tasks, true),
            (Workers::Threads, true),
            (Workers::Threads, false),
        ] {
            let worker = workers
                .spawn("test", async move { assert!(!panics) })
                .unwrap();
            let panicked = worker.panicked.clone();
            worker.ended().await;
            assert_eq!(panicked.is_cancelled(), panics, "{workers:?}");
        }
    }
}
