//! Keeps the runtime responsive while a task blocks on a disk.
//!
//! In tokio, the worker that polls the network goes on to run the tasks that it wakes. If such a task blocks
//! on a disk, no worker polls the network. Waking another worker for each write would cost more than most
//! writes take. Instead, a separate thread checks periodically whether a task has been blocked for long, and
//! only then wakes another worker.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;

use scopeguard::defer;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Maximum time a disk write may delay other tasks.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Time between further wake-ups while a call stays blocked. The woken worker may block too, outside any monitored
/// call, such as on a lock. That is rare, and each wake-up costs CPU time.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Wakes another worker of the runtime if a task blocks for long. The monitoring thread ends with the last clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockingMonitor(Option<Arc<MonitorThread>>);

#[derive(Debug)]
struct MonitorThread {
    activity: Arc<BlockingActivity>,
    thread: Thread,
    handle: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct BlockingActivity {
    /// Numbers of blocking calls that have begun and ended.
    begun: AtomicU64,
    ended: AtomicU64,
    /// True while the thread waits to be woken.
    is_parked: AtomicBool,
    /// Tells the thread to stop.
    should_stop: AtomicBool,
}

impl BlockingMonitor {
    /// Starts to monitor the tasks of the current runtime. Does nothing if the runtime has only one thread.
    ///
    /// # Errors
    /// Returns an error if the thread can't be started.
    pub(crate) fn start() -> io::Result<BlockingMonitor> {
        let runtime = Handle::current();
        if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Ok(BlockingMonitor::default());
        }

        let activity = Arc::<BlockingActivity>::default();
        let watching = activity.clone();
        let thread = thread::Builder::new()
            .name("block-monitor".into())
            .spawn(move || watching.watch(&runtime))?;

        Ok(BlockingMonitor(Some(Arc::new(MonitorThread {
            activity,
            thread: thread.thread().clone(),
            handle: Some(thread),
        }))))
    }

    /// Runs work that may block on a disk.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(monitor) = &self.0 else {
            return work();
        };

        monitor.activity.begun.fetch_add(1, Ordering::SeqCst);
        if monitor.activity.is_parked.load(Ordering::SeqCst) {
            monitor.thread.unpark();
        }

        // The end counts even after a panic.
        defer! { monitor.activity.ended.fetch_add(1, Ordering::SeqCst); }
        work()
    }

    /// Makes another worker poll the network at once, instead of after the next check. Call it right before
    /// spawning a task that will block for long.
    ///
    /// This spawns an empty task. The next spawn pushes it out of this thread's LIFO slot, which makes the
    /// runtime wake another worker for it.
    pub(crate) fn hand_over_polling(&self) {
        if self.0.is_some() {
            tokio::spawn(async {});
        }
    }
}

/// Yields to all tasks that are ready now. With tokio's `yield_now`, a busy thread resumes after up to 61 other polls.
pub(crate) async fn yield_to_ready_tasks() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        // Waking itself puts this task at the back of the run queue.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Drop for MonitorThread {
    fn drop(&mut self) {
        self.activity.should_stop.store(true, Ordering::SeqCst);
        self.thread.unpark();

        if let Some(handle) = self.handle.take() {
            // This takes at most one interval.
            let _ = handle.join();
        }
    }
}

impl BlockingActivity {
    /// Runs on the monitoring thread until it is told to stop.
    fn watch(&self, runtime: &Handle) {
        let mut last_begun = 0;
        while !self.should_stop.load(Ordering::SeqCst) {
            let begun = self.begun.load(Ordering::SeqCst);
            let is_blocked = self.ended.load(Ordering::SeqCst) != begun;

            if begun != last_begun {
                last_begun = begun;
                thread::sleep(CHECK_INTERVAL);
                continue;
            }

            if is_blocked {
                // A task has been blocked since the last check. Spawning an empty task wakes another worker,
                // which polls the network afterwards.
                runtime.spawn(async {});
            }
            self.park_until_next_call(last_begun, is_blocked.then_some(REPEAT_INTERVAL));
        }
    }

    /// Parks the monitoring thread for at most `limit`, unless more than `last_begun` pieces of work have begun.
    fn park_until_next_call(&self, last_begun: u64, limit: Option<Duration>) {
        // Set the flag before checking again. Work that begins after the check then sees it, and unparks the thread.
        self.is_parked.store(true, Ordering::SeqCst);
        if self.begun.load(Ordering::SeqCst) == last_begun
            && !self.should_stop.load(Ordering::SeqCst)
        {
            match limit {
                Some(limit) => thread::park_timeout(limit),
                None => thread::park(),
            }
        }
        self.is_parked.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Blocks a task in each round until another one has received a reply over the network.
    #[test]
    fn the_network_is_served_while_a_task_blocks() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let monitor = BlockingMonitor::start().unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut server, _) = listener.accept().await.unwrap();

            let echo = tokio::spawn(async move {
                let mut byte = [0];
                while server.read_exact(&mut byte).await.is_ok() {
                    server.write_all(&byte).await.unwrap();
                }
            });

            for round in 0..50 {
                let (asked, ask) = mpsc::channel();
                let (reply_sender, reply) = mpsc::channel();
                let mut socket = client.try_clone().unwrap();
                let asking = thread::spawn(move || {
                    ask.recv().unwrap();
                    let mut byte = [round];
                    io::Write::write_all(&mut socket, &byte).unwrap();
                    io::Read::read_exact(&mut socket, &mut byte).unwrap();
                    reply_sender.send(byte[0]).unwrap();
                });

                let monitor = monitor.clone();
                let blocked = tokio::spawn(async move {
                    monitor.run(|| {
                        asked.send(()).unwrap();
                        reply.recv_timeout(Duration::from_secs(30))
                    })
                });

                assert_eq!(blocked.await.unwrap(), Ok(round));
                asking.join().unwrap();
            }

            drop(client);
            echo.await.unwrap();
        });
    }

    #[test]
    fn timers_fire_although_the_woken_worker_blocks_too() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(3)
            .enable_all()
            .build()
            .unwrap();
        let _context = runtime.enter();
        let monitor = BlockingMonitor::start().unwrap();
        let (release_first, first) = mpsc::channel();
        let (release_second, second) = mpsc::channel();

        // The worker that polls a timer also runs its task, so no worker polls once that task blocks.
        let monitored = runtime.spawn(async move {
            tokio::time::sleep(4 * CHECK_INTERVAL).await;
            monitor.run(|| first.recv_timeout(Duration::from_secs(30)))
        });
        runtime.spawn(async move {
            tokio::time::sleep(20 * CHECK_INTERVAL).await;
            second.recv()
        });
        runtime.spawn(async move {
            tokio::time::sleep(40 * CHECK_INTERVAL).await;
            (release_first.send(()), release_second.send(()))
        });

        assert_eq!(runtime.block_on(monitored).unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn a_single_threaded_runtime_needs_no_monitor() {
        let monitor = BlockingMonitor::start().unwrap();
        assert!(monitor.0.is_none());
        assert_eq!(monitor.run(|| 7), 7);
    }
}
