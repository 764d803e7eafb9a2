//! Concurrency limits with a fair queue.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use stentor_mvcc::work;
use stentor_proto::EtcdError;
use stentor_transport::{ClientId, WorkAccount};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::environment::Workers;

/// Default maximum length of a semaphore's queue. Beyond it, the last call of the client with the most waiting calls is
/// refused with "too many requests".
pub(crate) const MAX_WAITING: usize = 1_000;

/// Interval at which waiting calls check whether fewer permits are [taken](FairSemaphore::with_taken) without a call that
/// holds them, since nothing else reports this.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Semaphore with a queue that is fair between addresses, and then between the connections of each address. Calls are
/// made for the client of the current task ([`WorkAccount`]).
///
/// Each client is charged for its calls: the estimated cost when a call is admitted, and the rest when its real
/// [work](stentor_mvcc::work) is known. The client that would have the least charges after its next call goes first. One
/// with many or expensive calls therefore delays its own calls, but hardly those of others. Charges are forgotten
/// whenever the semaphore is unused.
#[derive(Clone, Debug)]
pub struct FairSemaphore {
    queue: Arc<Mutex<Queue>>,
    /// `None` if calls wait however long it takes.
    time_limit: Option<Duration>,
    max_waiting: usize,
}

#[derive(Debug)]
struct Queue {
    free: usize,
    /// Total number of permits.
    most: usize,
    taken: Option<Taken>,
    addresses: Level<IpAddr, Level<u64, Calls>>,
    last_number: u64,
}

/// The waiting calls of a connection, by their number, which is the order of their arrival.
type Calls = BTreeMap<u64, Waiting>;

/// Addresses, or the connections of one address, that wait or have had more than their share.
#[derive(Debug)]
struct Level<K, T> {
    /// The charges that each would have if all had been served equally. Newcomers start here.
    even: u128,
    shares: BTreeMap<K, Share<T>>,
}

#[derive(Debug)]
struct Share<T> {
    /// Sum of the costs so far, [scaled].
    charges: u128,
    /// Number of waiting calls.
    waiting: usize,
    below: T,
}

/// Scales a cost, so that even the smallest can be divided between many shares.
fn scaled(cost: u64) -> u128 {
    u128::from(cost) << 20
}

/// Returns the number of permits that are taken without a call that holds them.
struct Taken(Box<dyn Fn() -> usize + Send + Sync>);

impl fmt::Debug for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Taken").field(&(self.0)()).finish()
    }
}

#[derive(Debug)]
struct Waiting {
    call: Call,
    permits: usize,
    cost: u64,
    answer: oneshot::Sender<Result<Permits, EtcdError>>,
}

/// Identifies a call in the queue.
#[derive(Clone, Copy, Debug)]
struct Call {
    client: ClientId,
    number: u64,
}

/// Places held by a call; released when dropped.
#[derive(Debug)]
pub(crate) struct Permits {
    queue: Arc<Mutex<Queue>>,
    permits: usize,
    client: ClientId,
    /// The estimate that was charged.
    cost: u64,
}

/// Removes a call from the queue when its future is dropped.
struct Queued<'a> {
    queue: &'a Arc<Mutex<Queue>>,
    call: Call,
}

impl FairSemaphore {
    /// Creates a semaphore with this number of permits. Calls wait for at most `time_limit`.
    pub(crate) fn new(permits: usize, time_limit: Duration) -> FairSemaphore {
        FairSemaphore { time_limit: Some(time_limit), max_waiting: MAX_WAITING, ..FairSemaphore::patient(permits) }
    }

    /// Creates a semaphore with this number of permits that refuses no call, however many wait and for however long.
    pub fn patient(permits: usize) -> FairSemaphore {
        let queue = Queue { free: permits, most: permits, taken: None, addresses: Level::default(), last_number: 0 };
        FairSemaphore { queue: Arc::new(Mutex::new(queue)), time_limit: None, max_waiting: usize::MAX }
    }

    /// Like [`FairSemaphore::new`], with permits that are taken without a call that holds them. `taken` returns their
    /// current number. It is called whenever calls begin to wait or release permits, and periodically while calls wait.
    /// While no call holds permits, the first waiting one is admitted regardless of it.
    pub(crate) fn with_taken(
        permits: usize,
        time_limit: Duration,
        taken: impl Fn() -> usize + Send + Sync + 'static,
    ) -> FairSemaphore {
        let semaphore = FairSemaphore::new(permits, time_limit);
        semaphore.queue.lock().taken = Some(Taken(Box::new(taken)));
        semaphore
    }

    /// Replaces [`MAX_WAITING`].
    pub(crate) fn with_max_waiting(self, max_waiting: usize) -> FairSemaphore {
        FairSemaphore { max_waiting, ..self }
    }

    /// Waits for this number of permits, which must not exceed the total. Cancel safe.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the queue is full, `Timeout` if the call waited too long, and `Stopped` if
    /// the member is stopping.
    pub(crate) async fn acquire(&self, permits: usize) -> Result<Permits, EtcdError> {
        self.acquire_with_cost(permits, permits as u64).await
    }

    /// Waits for permits for a call with an estimated `cost`. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`FairSemaphore::acquire`].
    pub(crate) async fn acquire_with_cost(&self, permits: usize, cost: u64) -> Result<Permits, EtcdError> {
        let (answer, mut answered) = oneshot::channel();
        let (call, rechecks) = {
            let mut queue = self.queue.lock();
            queue.last_number += 1;
            let call = Call { client: WorkAccount::client(), number: queue.last_number };
            queue.insert(Waiting { call, permits, cost: cost.max(1), answer });
            queue.admit(&self.queue);
            queue.shorten(self.max_waiting);
            (call, queue.taken.is_some())
        };
        if let Ok(answer) = answered.try_recv() {
            return answer;
        }
        let _queued = Queued { queue: &self.queue, call };
        let Some(time_limit) = self.time_limit else { return answered.await.unwrap_or(Err(EtcdError::Stopped)) };
        let (deadline, interval) = (Instant::now() + time_limit, if rechecks { RECHECK_INTERVAL } else { time_limit });
        while Instant::now() < deadline {
            match timeout_at(deadline.min(Instant::now() + interval), &mut answered).await {
                Ok(answer) => return answer.unwrap_or(Err(EtcdError::Stopped)),
                Err(_) => self.queue.lock().admit(&self.queue),
            }
        }
        // The last check may have admitted it.
        answered.try_recv().unwrap_or(Err(EtcdError::Timeout))
    }

    /// Runs a blocking call with one permit, and charges its work. The permit is held until the call ends, even if its
    /// caller is dropped.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the queue is full, `Timeout` if the call waited too long, and `Stopped` if
    /// the member is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        workers: Workers,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        self.run_with_cost(workers, 1, call).await
    }

    /// Like [`FairSemaphore::run`], for a call with an estimated `cost`.
    pub(crate) async fn run_with_cost<T: Send + 'static>(
        &self,
        workers: Workers,
        cost: u64,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let (result, has_result) = oneshot::channel();
        // The caller may be gone.
        self.run_boxed(workers, cost, Box::new(move || drop(result.send(call())))).await?;
        has_result.await.map_err(|_| EtcdError::Stopped)
    }

    /// Not generic, so that the code of the task is compiled only once.
    fn run_boxed(
        &self,
        workers: Workers,
        cost: u64,
        call: Box<dyn FnOnce() + Send>,
    ) -> BoxFuture<'static, Result<(), EtcdError>> {
        let semaphore = self.clone();
        let run = async move {
            let permit = semaphore.acquire_with_cost(1, cost).await?;
            let call = move || permit.charge(work::measure(call).1);
            workers.blocking(call).await.map_err(|_| EtcdError::Stopped)
        };
        // A stream is polled only while its client reads. Without a task, a client could keep a permit by not reading.
        let task = AbortOnDropHandle::new(tokio::spawn(WorkAccount::scope(WorkAccount::client(), run)));
        Box::pin(async { task.await.unwrap_or(Err(EtcdError::Stopped)) })
    }

    /// Returns the number of permits in use.
    pub(crate) fn in_use(&self) -> usize {
        let queue = self.queue.lock();
        queue.most - queue.free
    }
}

impl<K, T> Default for Level<K, T> {
    fn default() -> Level<K, T> {
        Level { even: 0, shares: BTreeMap::new() }
    }
}

impl<K: Ord, T: Default> Level<K, T> {
    fn share(&mut self, key: K) -> &mut Share<T> {
        let share = self.shares.entry(key).or_insert_with(|| Share { charges: 0, waiting: 0, below: T::default() });
        if share.waiting == 0 {
            // Being idle earns no credit.
            share.charges = share.charges.max(self.even);
        }
        share
    }

    fn charge(&mut self, key: K, cost: u64) {
        self.share(key).charges += scaled(cost);
        self.even += scaled(cost) / self.shares.len() as u128;
        self.shares.retain(|_, share| share.waiting > 0 || share.charges > self.even);
    }

    /// Returns the next call to admit. `next_of` returns the first call of a share.
    fn next<'a>(&'a self, next_of: impl Fn(&'a T) -> Option<&'a Waiting>) -> Option<&'a Waiting> {
        let candidates = self.shares.values().filter_map(|share| Some((share.charges, next_of(&share.below)?)));
        candidates.min_by_key(|(charges, next)| (charges + scaled(next.cost), next.call.number)).map(|(_, next)| next)
    }

    /// Returns what is below the share with the most waiting calls.
    fn busiest(&self) -> Option<&T> {
        self.shares.values().max_by_key(|share| share.waiting).map(|share| &share.below)
    }
}

impl Queue {
    fn insert(&mut self, waiting: Waiting) {
        let Call { client, number } = waiting.call;
        let address = self.addresses.share(client.address());
        address.waiting += 1;
        let connection = address.below.share(client.connection());
        connection.waiting += 1;
        connection.below.insert(number, waiting);
    }

    fn remove(&mut self, Call { client, number }: Call) -> Option<Waiting> {
        let address = self.addresses.shares.get_mut(&client.address())?;
        let connection = address.below.shares.get_mut(&client.connection())?;
        let waiting = connection.below.remove(&number)?;
        connection.waiting -= 1;
        address.waiting -= 1;
        Some(waiting)
    }

    fn charge(&mut self, client: ClientId, cost: u64) {
        self.addresses.share(client.address()).below.charge(client.connection(), cost);
        self.addresses.charge(client.address(), cost);
    }

    fn waiting(&self) -> usize {
        self.addresses.shares.values().map(|address| address.waiting).sum()
    }

    /// Admits calls in turn while there are enough permits for the next one.
    fn admit(&mut self, shared: &Arc<Mutex<Queue>>) {
        while self.free > 0 {
            let taken = self.taken.as_ref().filter(|_| self.free < self.most).map_or(0, |taken| taken.0());
            let next = self.addresses.next(|connections| connections.next(|calls| calls.values().next()));
            let Some(next) = next.filter(|next| next.permits <= self.free.saturating_sub(taken)) else { break };
            let (call @ Call { client, .. }, cost) = (next.call, next.cost);
            self.charge(client, cost);
            let Some(Waiting { permits, answer, .. }) = self.remove(call) else { break };
            self.free -= permits;
            if let Err(Ok(mut unwanted)) = answer.send(Ok(Permits { queue: shared.clone(), permits, client, cost })) {
                // The caller has just gone. Dropping `unwanted` with its permits would lock the queue again.
                self.free += std::mem::take(&mut unwanted.permits);
            }
        }
        if self.free == self.most && self.waiting() == 0 {
            self.addresses = Level::default();
        }
    }

    /// Refuses the last call of the client with the most waiting calls if the queue is too long.
    fn shorten(&mut self, max_waiting: usize) {
        if self.waiting() <= max_waiting {
            return;
        }
        let last = self.addresses.busiest().and_then(Level::busiest).and_then(|calls| calls.values().next_back());
        if let Some(refused) = last.map(|last| last.call).and_then(|call| self.remove(call)) {
            // The caller may have gone.
            let _ = refused.answer.send(Err(EtcdError::RequestTooManyRequests));
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        if queue.remove(self.call).is_some() {
            // Calls behind it may fit now.
            queue.admit(self.queue);
        }
    }
}

impl Permits {
    /// Charges the client for the part of the call's real work that exceeds the estimate.
    pub(crate) fn charge(&self, work: u64) {
        if work > self.cost {
            self.queue.lock().charge(self.client, work - self.cost);
        }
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

    /// Waits for one permit on behalf of a connection from an address.
    async fn acquire_for(
        semaphore: &FairSemaphore,
        (address, connection): (u8, u64),
        cost: u64,
    ) -> Result<Permits, EtcdError> {
        let client = ClientId::new(([10, 0, 0, address], 1).into(), connection);
        WorkAccount::scope(client, semaphore.acquire_with_cost(1, cost)).await
    }

    /// Queues calls, each with its client, estimate and real work. Returns their clients in the order of their turns.
    async fn turns(calls: impl IntoIterator<Item = ((u8, u64), u64, u64)>) -> Vec<(u8, u64)> {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let order = Mutex::new(Vec::new());
        let call = async |(client, cost, work)| {
            let permits = acquire_for(&semaphore, client, cost).await.unwrap();
            permits.charge(work);
            order.lock().push(client);
        };
        let mut calls = Box::pin(join_all(calls.into_iter().map(call)));
        assert!(calls.as_mut().now_or_never().is_none());
        drop(held);
        calls.await;
        assert!(semaphore.queue.lock().addresses.shares.is_empty());
        order.lock().clone()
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
        assert_eq!(semaphore.in_use(), 0);
        assert_eq!(semaphore.queue.lock().waiting(), 0);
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
        let held = semaphore.acquire(1).await.unwrap();
        let call = async |client| acquire_for(&semaphore, client, 1).await.map(drop);
        let mut busy = Box::pin(join_all((0..MAX_WAITING).map(|_| call((1, 1)))));
        assert!(busy.as_mut().now_or_never().is_none());
        let mut other = Box::pin(call((1, 2)));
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
        let calls = [(0, 100), (0, 100), (0, 100), (0, 100), (1, 50), (1, 50), (2, 1)];
        let order = turns(calls.map(|(connection, cost)| ((1, connection), cost, cost))).await;
        assert_eq!(order, [2, 1, 0, 1, 0, 0, 0].map(|connection| (1, connection)));
    }

    #[tokio::test(start_paused = true)]
    async fn many_connections_of_one_address_have_one_share() {
        let many = (0..20).map(|connection| ((1, connection), 10, 10));
        let order = turns(many.chain([((2, 20), 10, 10); 3])).await;
        assert_eq!(order[..6], [(1, 0), (2, 20), (1, 1), (2, 20), (1, 2), (2, 20)]);
    }

    #[tokio::test(start_paused = true)]
    async fn work_beyond_the_estimate_is_charged() {
        let (underestimated, exact) = (((1, 1), 1, 1_000), ((1, 2), 10, 10));
        let order = turns([underestimated, underestimated, exact, exact, exact]).await;
        assert_eq!(order, [(1, 1), (1, 2), (1, 2), (1, 2), (1, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn cheap_calls_do_not_starve_expensive_ones() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let mut expensive = Box::pin(acquire_for(&semaphore, (1, 0), 100));
        assert!(expensive.as_mut().now_or_never().is_none());
        let mut present = held;
        let mut passed = 0;
        while expensive.as_mut().now_or_never().is_none() {
            let mut cheap = Box::pin(acquire_for(&semaphore, (1, passed + 1), 10));
            assert!(cheap.as_mut().now_or_never().is_none());
            drop(present);
            match cheap.as_mut().now_or_never() {
                Some(permit) => present = permit.unwrap(),
                None => break,
            }
            passed += 1;
        }
        // More than ten pass, since each comes from a new connection, which has a share of its own.
        assert!((10..=150).contains(&passed), "{passed}");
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

    #[tokio::test(start_paused = true)]
    async fn a_call_that_is_no_longer_polled_keeps_no_permit() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let held = semaphore.acquire(1).await.unwrap();
        let mut stalled = Box::pin(semaphore.run(Workers::Tasks, || ()));
        assert!(stalled.as_mut().now_or_never().is_none());
        drop(held);
        assert_eq!(semaphore.run(Workers::Tasks, || 1).await, Ok(1));
    }

    #[tokio::test]
    async fn permits_are_held_until_the_call_ends() {
        let semaphore = FairSemaphore::new(1, LIMIT);
        let inside = semaphore.clone();
        assert_eq!(semaphore.run(Workers::Threads, move || inside.in_use()).await, Ok(1));
        assert_eq!(semaphore.in_use(), 0);
    }
}
