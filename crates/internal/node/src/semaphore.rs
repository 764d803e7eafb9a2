//! Concurrency limits with a fair, bounded queue.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::EtcdError;
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::{Instant, timeout_at};

use crate::environment::Workers;

/// Maximum length of a semaphore's queue. Beyond it, the last call of the connection with the most waiting calls is
/// refused with "too many requests".
pub(crate) const MAX_WAITING: usize = 1_000;

/// Interval at which waiting calls check whether fewer permits are [taken](FairSemaphore::with_taken) without a call that
/// holds them, since nothing else reports this.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a connection by its task, in which all of its requests run (docs/design/decisions/0010).
pub(crate) type Client = Option<task::Id>;

/// Semaphore with a queue that is bounded in length and time, and fair between connections.
///
/// The queue uses virtual time (self-clocked fair queueing): each call is scheduled to finish its cost after the
/// previous call of the same connection, and the earliest finish time goes first. A connection with many or expensive
/// calls therefore delays its own calls, but hardly the calls of other connections.
#[derive(Clone, Debug)]
pub(crate) struct FairSemaphore {
    queue: Arc<Mutex<Queue>>,
    /// Total number of permits.
    most: usize,
    time_limit: Duration,
}

#[derive(Debug)]
struct Queue {
    free: usize,
    /// Total number of permits.
    most: usize,
    taken: Taken,
    waiting: BTreeMap<Turn, Waiting>,
    /// Current virtual time: the finish time of the last admitted call.
    now: u64,
    /// Finish time of each client's last call.
    ends: HashMap<Client, u64>,
    last_number: u64,
}

/// Returns the number of permits that are taken without a call that holds them.
struct Taken(Box<dyn Fn() -> usize + Send + Sync>);

impl fmt::Debug for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Taken").field(&(self.0)()).finish()
    }
}

/// Sort key of the queue: the virtual finish time of a call, and a unique number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    end: u64,
    number: u64,
}

#[derive(Debug)]
struct Waiting {
    client: Client,
    permits: usize,
    answer: oneshot::Sender<Result<Permits, EtcdError>>,
}

/// Places held by a call; released when dropped.
#[derive(Debug)]
pub(crate) struct Permits {
    queue: Arc<Mutex<Queue>>,
    permits: usize,
}

/// Removes a call from the queue when its future is dropped.
struct Queued<'a> {
    queue: &'a Arc<Mutex<Queue>>,
    turn: Turn,
}

impl FairSemaphore {
    /// Creates a semaphore with this number of permits. Calls wait for at most `time_limit`.
    pub(crate) fn new(permits: usize, time_limit: Duration) -> FairSemaphore {
        FairSemaphore::with_taken(permits, time_limit, || 0)
    }

    /// Like [`FairSemaphore::new`], with permits that are taken without a call that holds them. `taken` returns their
    /// current number. It is called whenever calls begin to wait or release permits, and periodically while calls wait.
    /// While no call holds permits, the first waiting one is admitted regardless of it.
    pub(crate) fn with_taken(
        permits: usize,
        time_limit: Duration,
        taken: impl Fn() -> usize + Send + Sync + 'static,
    ) -> FairSemaphore {
        let queue = Queue {
            free: permits,
            most: permits,
            taken: Taken(Box::new(taken)),
            waiting: BTreeMap::new(),
            now: 0,
            ends: HashMap::new(),
            last_number: 0,
        };
        FairSemaphore { queue: Arc::new(Mutex::new(queue)), most: permits, time_limit }
    }

    /// Waits for this number of permits, which must not exceed the total. Cancel safe.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the queue is full, `Timeout` if the call waited too long, and `Stopped` if
    /// the member is stopping.
    pub(crate) async fn acquire(&self, permits: usize) -> Result<Permits, EtcdError> {
        self.acquire_for(task::try_id(), permits, permits as u64).await
    }

    /// Waits for permits on behalf of `client`, for a call that costs `cost` in virtual time. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`FairSemaphore::acquire`].
    pub(crate) async fn acquire_for(&self, client: Client, permits: usize, cost: u64) -> Result<Permits, EtcdError> {
        let (answer, mut answered) = oneshot::channel();
        let turn = {
            let mut queue = self.queue.lock();
            let turn = queue.next_turn(client, cost.max(1));
            queue.waiting.insert(turn, Waiting { client, permits, answer });
            queue.admit(&self.queue);
            queue.shorten();
            turn
        };
        if let Ok(answer) = answered.try_recv() {
            return answer;
        }
        let _queued = Queued { queue: &self.queue, turn };
        let deadline = Instant::now() + self.time_limit;
        while Instant::now() < deadline {
            match timeout_at(deadline.min(Instant::now() + RECHECK_INTERVAL), &mut answered).await {
                Ok(answer) => return answer.unwrap_or(Err(EtcdError::Stopped)),
                Err(_) => self.queue.lock().admit(&self.queue),
            }
        }
        // The last check may have admitted it.
        answered.try_recv().unwrap_or(Err(EtcdError::Timeout))
    }

    /// Runs a blocking call with one permit, which is held until the call ends, even if its caller is dropped.
    ///
    /// # Errors
    /// Returns the errors of [`FairSemaphore::acquire`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        workers: Workers,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let permit = self.acquire(1).await?;
        permit.run(workers, call).await
    }

    /// Returns the number of permits in use.
    pub(crate) fn in_use(&self) -> usize {
        self.most - self.queue.lock().free
    }
}

impl Queue {
    fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Schedules a call of a client.
    fn next_turn(&mut self, client: Client, cost: u64) -> Turn {
        let begin = self.ends.get(&client).map_or(self.now, |end| self.now.max(*end));
        let end = begin.saturating_add(cost);
        if self.ends.len() >= MAX_WAITING {
            let now = self.now;
            self.ends.retain(|_, end| *end > now);
        }
        self.ends.insert(client, end);
        self.last_number += 1;
        Turn { end, number: self.last_number }
    }

    /// Admits calls from the front of the queue while there are enough permits for the first.
    fn admit(&mut self, shared: &Arc<Mutex<Queue>>) {
        loop {
            let left = if self.free == self.most { self.free } else { self.free.saturating_sub((self.taken.0)()) };
            let Some(first) = self.waiting.first_entry().filter(|first| first.get().permits <= left) else { break };
            self.now = self.now.max(first.key().end);
            let Waiting { permits, answer, .. } = first.remove();
            self.free -= permits;
            if let Err(Ok(mut unwanted)) = answer.send(Ok(Permits { queue: shared.clone(), permits })) {
                // The caller has just gone. Dropping `unwanted` with its permits would lock the queue again.
                self.free += std::mem::take(&mut unwanted.permits);
            }
        }
    }

    /// Refuses the last call of the client with the most waiting calls if the queue is too long.
    fn shorten(&mut self) {
        if self.waiting.len() <= MAX_WAITING {
            return;
        }
        let mut counts: HashMap<Client, (usize, Turn)> = HashMap::new();
        for (turn, waiting) in &self.waiting {
            let (count, last) = counts.entry(waiting.client).or_insert((0, *turn));
            (*count, *last) = (*count + 1, *turn);
        }
        let busiest = counts.into_values().max();
        if let Some(refused) = busiest.and_then(|(_, last)| self.waiting.remove(&last)) {
            // The caller may have gone.
            let _ = refused.answer.send(Err(EtcdError::RequestTooManyRequests));
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        if queue.waiting.remove(&self.turn).is_some() {
            // Calls behind it may fit now.
            queue.admit(self.queue);
        }
    }
}

impl Permits {
    /// Runs a blocking call, and holds the permits until it ends, even if its caller is dropped.
    ///
    /// # Errors
    /// Returns `Stopped` if the runtime is stopping.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        workers: Workers,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let call = move || {
            let _permits = self;
            call()
        };
        workers.blocking(call).await.map_err(|_| EtcdError::Stopped)
    }

    /// Returns whether other calls are waiting for permits.
    pub(crate) fn are_awaited(&self) -> bool {
        self.queue.lock().waiting() > 0
    }

    /// Releases permits until only this number is held.
    pub(crate) fn shrink_to(&mut self, permits: usize) {
        let spare = self.permits.saturating_sub(permits);
        if spare > 0 {
            self.permits -= spare;
            let mut queue = self.queue.lock();
            queue.free += spare;
            queue.admit(&self.queue);
        }
    }
}

impl Drop for Permits {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::time::advance;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(7);

    /// Returns the identity of a new task.
    async fn new_client() -> Client {
        task::spawn(async { task::try_id() }).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn queued_calls_time_out() {
        let semaphore = FairSemaphore::new(2, LIMIT);
        let held = semaphore.acquire(2).await.unwrap();
        let begun = Instant::now();
        assert_eq!(semaphore.acquire(1).await.unwrap_err(), EtcdError::Timeout);
        assert_eq!(begun.elapsed(), LIMIT);
        // A call that gave up is out of the queue, and holds nothing.
        drop(held);
        assert_eq!((semaphore.in_use(), semaphore.queue.lock().waiting.len()), (0, 0));
        drop(semaphore.acquire(2).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_has_a_maximum_length() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let mut waiting = Box::pin(join_all((0..MAX_WAITING).map(|_| semaphore.acquire(1))));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(semaphore.acquire(1).await.unwrap_err(), EtcdError::RequestTooManyRequests);
        advance(LIMIT).await;
        assert!(waiting.await.into_iter().all(|result| result.err() == Some(EtcdError::Timeout)));
        drop(held);
        assert!(semaphore.acquire(1).await.is_ok(), "there is room again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_refuses_the_client_with_most_calls() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let clients = [new_client().await, new_client().await];
        let held = semaphore.acquire(1).await.unwrap();
        let call = async |client| semaphore.acquire_for(client, 1, 1).await.map(drop);
        let mut busy = Box::pin(join_all((0..MAX_WAITING).map(|_| call(clients[0]))));
        assert!(busy.as_mut().now_or_never().is_none());
        let mut other = Box::pin(call(clients[1]));
        assert!(other.as_mut().now_or_never().is_none());
        drop(held);
        let (busy, other) = tokio::join!(busy, other);
        assert_eq!(other, Ok(()));
        let refused = busy.iter().filter(|result| **result == Err(EtcdError::RequestTooManyRequests));
        assert_eq!((refused.count(), busy.last()), (1, Some(&Err(EtcdError::RequestTooManyRequests))));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_of_one_client_stay_in_order() {
        let semaphore = FairSemaphore::new(4, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let mut large = Box::pin(semaphore.acquire(4));
        assert!(large.as_mut().now_or_never().is_none());
        let mut small = Box::pin(semaphore.acquire(1));
        assert!(small.as_mut().now_or_never().is_none(), "the free permits are reserved for the first call");
        drop(held);
        let large = large.await.unwrap();
        assert!(small.as_mut().now_or_never().is_none());
        drop(large);
        assert!(small.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_take_turns_by_cost() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let clients = [new_client().await, new_client().await, new_client().await];
        let held = semaphore.acquire(1).await.unwrap();
        let order = Mutex::new(Vec::new());
        let call = async |client: usize, cost| {
            let _permits = semaphore.acquire_for(clients[client], 1, cost).await.unwrap();
            order.lock().push(client);
        };
        // Client and cost of each call, in order of arrival.
        let calls = [(0, 100), (0, 100), (0, 100), (0, 100), (1, 50), (1, 50), (2, 1)];
        let mut calls = Box::pin(join_all(calls.map(|(client, cost)| call(client, cost))));
        assert!(calls.as_mut().now_or_never().is_none());
        drop(held);
        calls.await;
        assert_eq!(*order.lock(), [2, 1, 0, 1, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn cheap_calls_do_not_starve_expensive_ones() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let mut expensive = Box::pin(semaphore.acquire_for(None, 1, 100));
        assert!(expensive.as_mut().now_or_never().is_none());
        let mut present = held;
        let mut passed = 0;
        while expensive.as_mut().now_or_never().is_none() {
            let mut cheap = Box::pin(semaphore.acquire_for(new_client().await, 1, 10));
            assert!(cheap.as_mut().now_or_never().is_none());
            drop(present);
            match cheap.as_mut().now_or_never() {
                Some(permit) => present = permit.unwrap(),
                None => break,
            }
            passed += 1;
        }
        assert!((5..=10).contains(&passed), "{passed}");
    }

    #[tokio::test(start_paused = true)]
    async fn permits_taken_by_no_call_are_not_available() {
        let taken = Arc::new(AtomicUsize::new(3));
        let current = taken.clone();
        let semaphore = FairSemaphore::with_taken(4, LIMIT, move || current.load(Ordering::Relaxed));
        let first = semaphore.acquire(2).await.unwrap();
        let mut second = Box::pin(semaphore.acquire(1));
        assert!(second.as_mut().now_or_never().is_none());
        // No call holds permits any more, so the taken ones are ignored.
        drop(first);
        let second = second.as_mut().now_or_never().unwrap().unwrap();
        let begun = Instant::now();
        let mut third = Box::pin(semaphore.acquire(1));
        assert!(third.as_mut().now_or_never().is_none());
        taken.store(2, Ordering::Relaxed);
        assert!(third.await.is_ok());
        assert_eq!(begun.elapsed(), RECHECK_INTERVAL);
        drop(second);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_calls_leave_the_queue() {
        let semaphore = FairSemaphore::new(2, LIMIT);
        let _held = semaphore.acquire(1).await.unwrap();
        let mut large = Box::pin(semaphore.acquire(2));
        assert!(large.as_mut().now_or_never().is_none());
        let mut small = Box::pin(semaphore.acquire(1));
        assert!(small.as_mut().now_or_never().is_none());
        drop(large);
        assert!(small.as_mut().now_or_never().is_some_and(|result| result.is_ok()));
        assert_eq!(semaphore.in_use(), 1, "its permit was released");
    }

    #[tokio::test]
    async fn permits_are_held_until_the_call_ends() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let inside = semaphore.clone();
        assert_eq!(semaphore.run(Workers::Threads, move || inside.in_use()).await, Ok(1));
        assert_eq!(semaphore.in_use(), 0);
    }
}
