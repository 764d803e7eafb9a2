//! Runs outgoing connections in the task that uses them; see docs/design/decisions/0010.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::future::{BoxFuture, FutureExt as _, RemoteHandle};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;

use crate::wake_flags::WakeFlags;

/// Flag: some futures of the group must be polled.
const FUTURES: u8 = 1;

/// Maximum number of times that the ready futures are polled before the owner gets its turn. A message takes about
/// three until it is in the socket.
const MAX_PASSES: usize = 8;

/// Futures that run in the task of their owner, and end with the group. They wake each other without the scheduler, so
/// what the owner sends is in the socket by the time the task sleeps. None of them may block.
pub struct TaskGroup {
    spawned: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
    wakes: Arc<WakeFlags>,
    waker: Waker,
}

/// Adds futures to a [`TaskGroup`] from any task. It is also an executor for hyper.
#[derive(Clone)]
pub struct GroupSpawner(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl TaskGroup {
    /// Creates an empty group.
    pub fn new() -> (TaskGroup, GroupSpawner) {
        let (spawner, spawned) = mpsc::unbounded_channel();
        let wakes = WakeFlags::new(FUTURES);
        let group = TaskGroup {
            spawned,
            running: FuturesUnordered::new(),
            waker: wakes.waker(FUTURES),
            wakes,
        };
        (group, GroupSpawner(spawner))
    }

    /// Runs the group until `owner` has ended, and has had its last messages sent as far as that needs no waiting.
    pub async fn run_with<T>(mut self, owner: impl Future<Output = T>) -> T {
        let mut owner = pin!(owner);

        poll_fn(|cx| {
            // The group also goes first, since a busy owner uses up the cooperative budget that sockets need.
            self.wakes.begin(cx);
            self.poll_ready_futures();
            let polled = owner.as_mut().poll(cx);
            self.poll_ready_futures();

            if !self.wakes.try_sleep() {
                cx.waker().wake_by_ref();
            }
            polled
        })
        .await
    }

    fn poll_ready_futures(&mut self) {
        let cx = &mut Context::from_waker(&self.waker);
        for _ in 0..MAX_PASSES {
            if !self.wakes.take(FUTURES) {
                return;
            }

            while let Poll::Ready(Some(future)) = self.spawned.poll_recv(cx) {
                self.running.push(future);
            }
            while let Poll::Ready(Some(())) = self.running.poll_next_unpin(cx) {}
        }
    }
}

impl GroupSpawner {
    /// Runs a future until it ends, or until the handle or the group is dropped.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> RemoteHandle<()> {
        let (future, handle) = future.remote_handle();
        hyper::rt::Executor::execute(self, future.boxed());
        handle
    }
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for GroupSpawner {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        // An error means that the group has ended, and so must its futures.
        let _ = self.0.send(future);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use tokio::sync::oneshot;
    use tokio::task::consume_budget;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_message_passes_through_the_group_without_a_wakeup() {
        let (group, spawner) = TaskGroup::new();
        let (first, mut last) = oneshot::channel();
        let mut handles = Vec::new();
        for _ in 0..3 {
            let (sender, receiver) = oneshot::channel();
            let previous = std::mem::replace(&mut last, receiver);
            handles.push(spawner.spawn(async { sender.send(previous.await.unwrap()).unwrap() }));
        }

        let wakes = Arc::new(WakeCount::default());
        let waker = Waker::from(wakes.clone());
        let running = pin!(group.run_with(async { first.send("message").unwrap() }));
        assert!(running.poll(&mut Context::from_waker(&waker)).is_ready());

        assert_eq!(last.try_recv(), Ok("message"));
        assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
    }

    #[tokio::test]
    async fn a_busy_owner_does_not_starve_the_group() {
        let (group, spawner) = TaskGroup::new();
        let (start, started) = oneshot::channel();
        let (finish, mut finished) = oneshot::channel();
        let _handle = spawner.spawn(async { finish.send(started.await.unwrap()).unwrap() });

        let owner = async {
            start.send("message").unwrap();
            for _ in 0..1_000 {
                consume_budget().await;
            }
            finished.try_recv()
        };
        assert_eq!(group.run_with(owner).await, Ok("message"));
    }

    #[tokio::test]
    async fn a_future_ends_with_its_handle() {
        let (group, spawner) = TaskGroup::new();
        let (alive, ended) = oneshot::channel::<()>();
        drop(spawner.spawn(async {
            let _alive = alive;
            pending().await
        }));

        assert!(group.run_with(ended).await.is_err());
    }
}
