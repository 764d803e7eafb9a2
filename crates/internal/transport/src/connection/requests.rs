//! Runs the requests of a connection in the connection's own task; see docs/design/decisions/0010.
//!
//! Each turn polls requests that are ready, and then the connection, so that their output leaves in one write. A round
//! has as many turns as it takes to poll all of them.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::task::coop::has_budget_remaining;
use tokio::task::unconstrained;

use crate::client::{BLOCKED_ROUNDS, WorkAccount};
use crate::connection::busy::BusyHandle;

/// Maximum number of turns before the task yields to others. A call takes two or three turns, and each turn may
/// transfer 64 KiB.
const MAX_TURNS: usize = 4;

/// Number of polls of requests after which a turn sends their output. The output of a thousand streams at once would
/// overflow the socket, and wait in memory where no stream notices that it is late.
const POLLS_PER_TURN: u32 = 64;

/// Collects the requests that begin on a connection, and what they start in turn.
#[derive(Clone, Default)]
pub(crate) struct RequestExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl RequestExecutor {
    /// Runs a future in the task of the connection. Call it only from that task.
    pub(crate) fn execute(&self, request: impl Future + Send + 'static) {
        // The requests share tokio's budget of the connection's task. Without `unconstrained`, they would be polled in
        // vain once it is used up. A panic ends only its own request, by resetting the stream.
        let request = AssertUnwindSafe(unconstrained(request)).catch_unwind();
        self.0.lock().push(Box::pin(request.map(drop)));
    }
}

/// The unfinished requests of a connection.
pub(super) struct Requests {
    executor: RequestExecutor,
    busy: BusyHandle,
    running: FuturesUnordered<Request>,
    round: Arc<Round>,
    wakes: Arc<Wakes>,
    of_connection: Waker,
    of_requests: Waker,
}

impl Requests {
    /// Creates the set of requests received through `executor`.
    pub(super) fn new(executor: RequestExecutor, busy: BusyHandle) -> Requests {
        let wakes = Arc::new(Wakes {
            due: AtomicU8::new(CONNECTION),
            task: AtomicWaker::new(),
        });
        let waker = |part| {
            Waker::from(Arc::new(PartWaker {
                part,
                wakes: wakes.clone(),
            }))
        };
        let of_connection = waker(CONNECTION);
        let of_requests = waker(REQUESTS);
        Requests {
            executor,
            busy,
            running: FuturesUnordered::new(),
            round: Arc::default(),
            wakes,
            of_connection,
            of_requests,
        }
    }

    /// Schedules a poll of the connection, after its state was changed from outside.
    pub(super) fn wake_connection(&self) {
        self.of_connection.wake_by_ref();
    }

    /// Polls the connection and its requests. Ready when the connection has ended.
    pub(super) fn poll_with<C: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        cx: &mut Context<'_>,
    ) -> Poll<C::Output> {
        let permit = ready!(self.busy.poll_ready(cx));
        self.wakes.begin(cx);
        for _ in 0..MAX_TURNS {
            let rounds = self.poll_requests();
            if self.wakes.take(CONNECTION) {
                let mut cx = Context::from_waker(&self.of_connection);
                if let Poll::Ready(output) = connection.as_mut().poll(&mut cx) {
                    return Poll::Ready(output);
                }
            }
            let started = std::mem::take(&mut *self.executor.0.lock());
            if !started.is_empty() {
                self.running.extend(
                    started
                        .into_iter()
                        .map(|future| Request::new(future, self.round.clone())),
                );
                self.of_requests.wake_by_ref();
            }
            WorkAccount::count_rounds(rounds);
            if self.wakes.end() {
                WorkAccount::count_rounds(BLOCKED_ROUNDS);
                return Poll::Pending;
            }
            // The socket takes nothing without budget, so another turn would only pile up frames.
            if !has_budget_remaining() {
                break;
            }
        }
        // Yields to other threads: a busy connection would delay them by milliseconds (docs/design/decisions/0011).
        if !WorkAccount::take_hurry() {
            std::thread::yield_now();
        }
        drop(permit);
        self.busy.enqueue(cx);
        Poll::Pending
    }

    /// Polls the requests for one turn. Returns the number of rounds that it has completed, 0 or 1.
    fn poll_requests(&mut self) -> u64 {
        self.round.polls_in_turn.store(0, Ordering::Relaxed);
        while !self.round.is_over.load(Ordering::Relaxed) {
            if self.round.polls_in_turn.load(Ordering::Relaxed) >= POLLS_PER_TURN {
                return 0;
            }
            if !self.wakes.take(REQUESTS) {
                break;
            }
            let mut cx = Context::from_waker(&self.of_requests);
            while let Poll::Ready(Some(())) = self.running.poll_next_unpin(&mut cx) {}
        }
        self.round.begin();
        1
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        // A request that began in the last poll of the connection has a clone of `executor`, and would keep itself
        // alive.
        self.executor.0.lock().clear();
    }
}

/// A round ends when one of the requests comes up again. They are polled in the order of their wakeups, so all
/// that were ready have run by then.
///
/// Waiting until none is ready wouldn't do: a writer on another core can wake watch streams as fast as they are polled.
#[derive(Default)]
struct Round {
    number: AtomicU32,
    is_over: AtomicBool,
    polls_in_turn: AtomicU32,
}

impl Round {
    fn begin(&self) {
        self.number.fetch_add(1, Ordering::Relaxed);
        self.is_over.store(false, Ordering::Relaxed);
    }
}

/// A request that ends the round if it is polled twice in it.
struct Request {
    future: BoxFuture<'static, ()>,
    round: Arc<Round>,
    last_round: Option<u32>,
}

impl Request {
    fn new(future: BoxFuture<'static, ()>, round: Arc<Round>) -> Request {
        Request {
            future,
            round,
            last_round: None,
        }
    }
}

impl Future for Request {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let round = self.round.number.load(Ordering::Relaxed);
        if self.last_round.replace(round) == Some(round) {
            self.round.is_over.store(true, Ordering::Relaxed);
        }

        // `FuturesUnordered` returns early only if its futures wake themselves.
        if self.round.polls_in_turn.fetch_add(1, Ordering::Relaxed) >= POLLS_PER_TURN {
            cx.waker().wake_by_ref();
        }
        self.future.as_mut().poll(cx)
    }
}

/// Flag: the connection must be polled.
const CONNECTION: u8 = 1;
/// Flag: some requests must be polled.
const REQUESTS: u8 = 2;
/// Flag: the task is running. It will find new work without being woken.
const RUNNING: u8 = 4;

/// Pending work, and the task to wake for it. Avoids wakeups by the task itself, each of which costs a scheduler turn
/// and often wakes another thread in vain.
struct Wakes {
    due: AtomicU8,
    task: AtomicWaker,
}

impl Wakes {
    fn begin(&self, cx: &Context<'_>) {
        // Registered before any work is taken, so that a wakeup right after `end` finds the waker.
        self.task.register(cx.waker());
        self.due.fetch_or(RUNNING, Ordering::AcqRel);
    }

    fn take(&self, part: u8) -> bool {
        self.due.fetch_and(!part, Ordering::AcqRel) & part != 0
    }

    /// Finishes the current turn unless work is pending. Later work wakes the task.
    fn end(&self) -> bool {
        self.due
            .compare_exchange(RUNNING, 0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    fn wake(&self, part: u8) {
        // If work was already pending, the task was woken or is running.
        if self.due.fetch_or(part, Ordering::AcqRel) == 0 {
            self.task.wake();
        }
    }
}

struct PartWaker {
    part: u8,
    wakes: Arc<Wakes>,
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wakes.wake(self.part);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wakes.wake(self.part);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::{Notify, mpsc, oneshot};

    use super::*;
    use crate::connection::busy::BusyQueue;

    /// Simulates a connection that starts the requests it receives, and ends after all of them.
    async fn connection(
        executor: RequestExecutor,
        mut requests: mpsc::UnboundedReceiver<oneshot::Receiver<()>>,
    ) {
        let running = Arc::new(AtomicUsize::new(0));
        let ended = Arc::new(Notify::new());
        while let Some(request) = requests.recv().await {
            running.fetch_add(1, Ordering::SeqCst);
            let running = running.clone();
            let ended = ended.clone();
            executor.execute(async move {
                request.await.unwrap();
                running.fetch_sub(1, Ordering::SeqCst);
                ended.notify_one();
            });
        }
        while running.load(Ordering::SeqCst) > 0 {
            ended.notified().await;
        }
    }

    #[tokio::test]
    async fn other_tasks_wait_for_one_busy_connection_instead_of_all() {
        const CONNECTIONS: usize = 20;
        const TURNS: usize = 5 * MAX_TURNS;
        let queue = BusyQueue::new();
        let total = Arc::new(AtomicUsize::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..CONNECTIONS {
            let total = total.clone();
            let mut turns = 0;
            let mut connection = poll_fn(move |cx| {
                total.fetch_add(1, Ordering::SeqCst);
                turns += 1;
                cx.waker().wake_by_ref();
                if turns == TURNS {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let mut requests = Requests::new(RequestExecutor::default(), queue.handle());
            tasks.spawn(poll_fn(move |cx| {
                requests.poll_with(Pin::new(&mut connection), cx)
            }));
        }
        let mut last = None;
        tasks.spawn(poll_fn(move |cx| {
            let now = total.load(Ordering::SeqCst);
            let waited = now - last.replace(now).unwrap_or(now);
            assert!(waited <= MAX_TURNS, "waited for {waited} turns");
            cx.waker().wake_by_ref();
            if now == CONNECTIONS * TURNS {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        }));
        tasks.join_all().await;
    }

    #[tokio::test]
    async fn requests_that_are_always_ready_do_not_starve_the_connection() {
        const STREAMS: usize = 100;
        let executor = RequestExecutor::default();
        let polls = Arc::new(AtomicUsize::new(0));
        let previous = Arc::new(Mutex::new(Waker::noop().clone()));
        for _ in 0..STREAMS {
            let polls = polls.clone();
            let previous = previous.clone();
            executor.execute(poll_fn(move |cx| {
                polls.fetch_add(1, Ordering::SeqCst);
                // Like a writer that has a new event for each stream as soon as it has run.
                std::mem::replace(&mut *previous.lock(), cx.waker().clone()).wake();
                Poll::<()>::Pending
            }));
        }
        let mut longest_wait = 0;
        let mut connection = poll_fn(|cx| {
            longest_wait = longest_wait.max(polls.swap(0, Ordering::SeqCst));
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let mut requests = Requests::new(executor, BusyQueue::new().handle());
        assert!(
            requests
                .poll_with(
                    Pin::new(&mut connection),
                    &mut Context::from_waker(Waker::noop())
                )
                .is_pending()
        );
        assert!(
            (POLLS_PER_TURN as usize..STREAMS).contains(&longest_wait),
            "{longest_wait}"
        );
    }

    /// A lost wakeup would make this test wait forever.
    #[test]
    fn wakeups_from_other_threads_are_not_lost() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .build()
            .unwrap();
        for _ in 0..200 {
            let (queue, requests) = mpsc::unbounded_channel();
            let executor = RequestExecutor::default();
            let serving = runtime.spawn(async move {
                let mut connection = std::pin::pin!(connection(executor.clone(), requests));
                let mut requests = Requests::new(executor, BusyQueue::new().handle());
                poll_fn(|cx| requests.poll_with(connection.as_mut(), cx)).await;
            });
            let responders: Vec<_> = (0..2)
                .map(|_| {
                    let queue = queue.clone();
                    std::thread::spawn(move || {
                        for _ in 0..50 {
                            let (sender, receiver) = oneshot::channel();
                            queue.send(receiver).unwrap();
                            sender.send(()).unwrap();
                        }
                    })
                })
                .collect();
            drop(queue);
            responders
                .into_iter()
                .for_each(|thread| thread.join().unwrap());
            runtime.block_on(serving).unwrap();
        }
    }

    #[tokio::test]
    async fn a_request_that_begins_as_the_connection_ends_is_dropped() {
        let executor = RequestExecutor::default();
        let mut requests = Requests::new(executor.clone(), BusyQueue::new().handle());
        let connection = async { executor.execute(std::future::ready(executor.clone())) };
        assert!(
            requests
                .poll_with(
                    std::pin::pin!(connection),
                    &mut Context::from_waker(Waker::noop())
                )
                .is_ready()
        );
        drop(requests);
        assert_eq!(Arc::strong_count(&executor.0), 1);
    }
}
