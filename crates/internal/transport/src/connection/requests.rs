//! Runs the requests of a connection in the connection's own task; see docs/design/decisions/0010.
//!
//! A *pass* polls some requests that are ready, and then the connection, so that their output leaves in one write. A
//! *round* has as many passes as it takes to poll all ready requests once.
//!
//! A connection is *busy* if its last poll left work undone, or polled enough requests to fill a pass. A busy
//! connection waits in the [queue of busy connections](super::busy) before its next poll.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, Waker, ready};

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use stentor_conventions::cpu;
use tokio::task::coop::has_budget_remaining;

use crate::call::executor::RequestExecutor;
use crate::client::{BLOCKED_ROUNDS, CurrentConnection};
use crate::connection::busy::BusyHandle;
use crate::wake_flags::WakeFlags;

/// Maximum number of passes before the task yields to others. A call takes two or three passes, and each pass may
/// transfer 64 KiB.
const MAX_PASSES: usize = 4;

/// Number of polls of requests after which a pass sends their output. The output of a thousand streams at once would
/// overflow the socket, and wait in memory where no stream notices that it is late.
const POLLS_PER_PASS: u32 = 64;

/// Flag: the connection must be polled.
const CONNECTION: u8 = 1;
/// Flag: some requests must be polled.
const REQUESTS: u8 = 2;

/// The unfinished requests of a connection.
pub(super) struct RunningRequests {
    executor: RequestExecutor,
    busy: BusyHandle,
    running: FuturesUnordered<RunningRequest>,
    round: Arc<Round>,
    wakes: Arc<WakeFlags>,
    connection_waker: Waker,
    requests_waker: Waker,
}

impl RunningRequests {
    /// Creates the set of requests received through `executor`.
    pub(super) fn new(executor: RequestExecutor, busy: BusyHandle) -> RunningRequests {
        let wakes = WakeFlags::new(CONNECTION);
        let connection_waker = wakes.waker(CONNECTION);
        let requests_waker = wakes.waker(REQUESTS);

        RunningRequests {
            executor,
            busy,
            running: FuturesUnordered::new(),
            round: Arc::default(),
            wakes,
            connection_waker,
            requests_waker,
        }
    }

    /// Schedules a poll of the connection, after its state was changed from outside.
    pub(super) fn wake_connection(&self) {
        self.connection_waker.wake_by_ref();
    }

    /// Polls the requests and then the connection, for up to [`MAX_PASSES`] passes. Ready when the connection has ended.
    pub(super) fn poll_with<C: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        cx: &mut Context<'_>,
    ) -> Poll<C::Output> {
        let permit = ready!(self.busy.poll_ready(cx));
        self.wakes.begin(cx);

        let mut request_polls = 0;
        for _ in 0..MAX_PASSES {
            let completed_rounds = self.poll_requests();
            request_polls += self.round.polls_in_pass.load(Ordering::Relaxed);
            if self.wakes.take(CONNECTION) {
                let mut cx = Context::from_waker(&self.connection_waker);
                if let Poll::Ready(output) = connection.as_mut().poll(&mut cx) {
                    return Poll::Ready(output);
                }
            }
            self.adopt_new_requests();

            CurrentConnection::count_rounds(completed_rounds);
            if self.wakes.try_sleep() {
                // Nothing is left to do, so any unfinished response isn't waiting for the CPU. Advance the round far
                // enough for `was_blocked_since` to show that.
                CurrentConnection::count_rounds(BLOCKED_ROUNDS);

                // Calls come in batches, since one commit completes the writes of all connections at once. A connection
                // that finishes each batch in one poll would otherwise never queue.
                if request_polls >= POLLS_PER_PASS {
                    self.busy.enqueue_when_polled();
                }
                return Poll::Pending;
            }

            // Once tokio's cooperative budget is used up, the socket accepts no writes, so another pass would only pile
            // up frames.
            if !has_budget_remaining() {
                break;
            }
        }

        // Work remains. Give way, since a busy connection would delay other threads by milliseconds
        // (docs/design/decisions/0011). Then queue behind the other busy connections; the queue wakes this task.
        if !CurrentConnection::take_skip_yield() {
            cpu::give_way();
        }
        drop(permit);
        self.busy.enqueue(cx);
        Poll::Pending
    }

    /// Takes over the requests that have begun in this pass, and schedules their first poll.
    fn adopt_new_requests(&mut self) {
        let started = self.executor.take();
        if started.is_empty() {
            return;
        }

        for future in started {
            self.running
                .push(RunningRequest::new(future, self.round.clone()));
        }
        self.requests_waker.wake_by_ref();
    }

    /// Polls the requests for one pass. Returns 1 if that completed a round, and 0 otherwise.
    fn poll_requests(&mut self) -> u64 {
        self.round.polls_in_pass.store(0, Ordering::Relaxed);
        while !self.round.is_over.load(Ordering::Relaxed) {
            if self.round.polls_in_pass.load(Ordering::Relaxed) >= POLLS_PER_PASS {
                return 0;
            }
            if !self.wakes.take(REQUESTS) {
                break;
            }

            let mut cx = Context::from_waker(&self.requests_waker);
            while let Poll::Ready(Some(())) = self.running.poll_next_unpin(&mut cx) {}
        }

        self.round.begin();
        1
    }
}

impl Drop for RunningRequests {
    fn drop(&mut self) {
        // Break a reference cycle: a request that was not adopted yet is stored in `executor`, and holds a clone of it.
        drop(self.executor.take());
    }
}

/// One poll of each ready request. It ends when a request is polled for the second time. Requests are polled in the
/// order of their wakeups, so all that were ready have run by then.
///
/// Waiting until none is ready wouldn't do: a writer on another core can wake watch streams as fast as they are polled.
#[derive(Default)]
struct Round {
    number: AtomicU32,
    is_over: AtomicBool,
    polls_in_pass: AtomicU32,
}

impl Round {
    fn begin(&self) {
        self.number.fetch_add(1, Ordering::Relaxed);
        self.is_over.store(false, Ordering::Relaxed);
    }
}

/// A request that ends the round if it is polled twice in it.
struct RunningRequest {
    future: BoxFuture<'static, ()>,
    round: Arc<Round>,
    last_round: Option<u32>,
}

impl RunningRequest {
    fn new(future: BoxFuture<'static, ()>, round: Arc<Round>) -> RunningRequest {
        RunningRequest {
            future,
            round,
            last_round: None,
        }
    }
}

impl Future for RunningRequest {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let round = self.round.number.load(Ordering::Relaxed);
        if self.last_round.replace(round) == Some(round) {
            self.round.is_over.store(true, Ordering::Relaxed);
        }

        // End a long pass by waking ourselves, which is the only way to make `FuturesUnordered` return early.
        if self.round.polls_in_pass.fetch_add(1, Ordering::Relaxed) >= POLLS_PER_PASS {
            cx.waker().wake_by_ref();
        }
        self.future.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;

    use parking_lot::Mutex;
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
        const PASSES: usize = 5 * MAX_PASSES;
        let queue = BusyQueue::new(None);
        let total = Arc::new(AtomicUsize::new(0));
        let mut tasks = tokio::task::JoinSet::new();

        for _ in 0..CONNECTIONS {
            let total = total.clone();
            let mut passes = 0;
            let mut connection = poll_fn(move |cx| {
                total.fetch_add(1, Ordering::SeqCst);
                passes += 1;
                cx.waker().wake_by_ref();
                if passes == PASSES {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let mut requests = RunningRequests::new(RequestExecutor::default(), queue.handle());
            tasks.spawn(poll_fn(move |cx| {
                requests.poll_with(Pin::new(&mut connection), cx)
            }));
        }

        let mut last = None;
        tasks.spawn(poll_fn(move |cx| {
            let now = total.load(Ordering::SeqCst);
            let waited = now - last.replace(now).unwrap_or(now);
            assert!(waited <= MAX_PASSES, "waited for {waited} passes");
            cx.waker().wake_by_ref();
            if now == CONNECTIONS * PASSES {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        }));

        tasks.join_all().await;
    }

    /// A connection with as many streams as fill a pass. Each stream sends one event whenever it is notified.
    struct Streams {
        requests: RunningRequests,
        notify: Arc<Notify>,
        sent: Arc<AtomicUsize>,
    }

    impl Streams {
        const COUNT: usize = POLLS_PER_PASS as usize;

        /// Starts the streams, which makes the connection busy.
        fn start(queue: &BusyQueue) -> Streams {
            let executor = RequestExecutor::default();
            let notify = Arc::new(Notify::new());
            let sent = Arc::new(AtomicUsize::new(0));
            for _ in 0..Streams::COUNT {
                let notify = notify.clone();
                let sent = sent.clone();
                executor.execute(async move {
                    loop {
                        notify.notified().await;
                        sent.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }

            let mut streams = Streams {
                requests: RunningRequests::new(executor, queue.handle()),
                notify,
                sent,
            };
            assert_eq!(streams.poll(), 0);
            streams
        }

        /// Polls the connection once. Returns the number of events that were sent.
        fn poll(&mut self) -> usize {
            let mut cx = Context::from_waker(Waker::noop());
            let polled = self.requests.poll_with(pin!(pending::<()>()), &mut cx);
            assert!(polled.is_pending());
            self.sent.swap(0, Ordering::SeqCst)
        }
    }

    /// Returns another connection that holds the queue's only permit.
    fn occupy(queue: &BusyQueue) -> BusyHandle {
        let mut other = queue.handle();
        other.enqueue(&mut Context::from_waker(Waker::noop()));
        other
    }

    #[tokio::test]
    async fn a_connection_with_large_batches_waits_only_for_other_busy_connections() {
        let queue = BusyQueue::new(None);
        let mut streams = Streams::start(&queue);

        streams.notify.notify_waiters();
        assert_eq!(streams.poll(), Streams::COUNT);

        let other = occupy(&queue);
        streams.notify.notify_waiters();
        assert_eq!(streams.poll(), 0);

        drop(other);
        assert_eq!(streams.poll(), Streams::COUNT);
    }

    #[tokio::test]
    async fn idle_streams_do_not_keep_a_connection_busy() {
        let queue = BusyQueue::new(None);
        let mut streams = Streams::start(&queue);

        streams.notify.notify_one();
        assert_eq!(streams.poll(), 1);

        let _other = occupy(&queue);
        streams.notify.notify_one();
        assert_eq!(streams.poll(), 1);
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

        let mut requests = RunningRequests::new(executor, BusyQueue::new(None).handle());
        assert!(
            requests
                .poll_with(
                    Pin::new(&mut connection),
                    &mut Context::from_waker(Waker::noop())
                )
                .is_pending()
        );
        assert!(
            (POLLS_PER_PASS as usize..STREAMS).contains(&longest_wait),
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
                let mut connection = pin!(connection(executor.clone(), requests));
                let mut requests = RunningRequests::new(executor, BusyQueue::new(None).handle());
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
            for responder in responders {
                responder.join().unwrap();
            }
            runtime.block_on(serving).unwrap();
        }
    }

    #[tokio::test]
    async fn a_request_that_begins_as_the_connection_ends_is_dropped() {
        let executor = RequestExecutor::default();
        let mut requests = RunningRequests::new(executor.clone(), BusyQueue::new(None).handle());
        let connection = async { executor.execute(std::future::ready(executor.clone())) };

        assert!(
            requests
                .poll_with(pin!(connection), &mut Context::from_waker(Waker::noop()))
                .is_ready()
        );

        drop(requests);
        assert_eq!(executor.clone_count(), 1);
    }
}
