//! A semaphore with a fair queue.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;
use stentor_conventions::{debug_fields, harmless_bug, invariant};

use super::ledger::Ledger;
use super::queue::{FairQueue, Ticket};
use crate::client::{ClientId, CurrentConnection};

/// A client that holds more than one in this many permits has far more than its share.
const GREEDY_SHARE: usize = 8;

/// Semaphore with a queue that is fair between addresses, and then between the connections of each address. Calls are
/// made for the client of the current task ([`CurrentConnection`]). The queue has no maximum length and no time limit.
///
/// **The call whose client has been charged the least goes first, and starts as soon as any permit is free.** So nobody
/// waits behind a call that can't start, and the permits are exceeded by one call at most.
///
/// Each client is charged for its calls: the estimated cost when a call is admitted, and the rest when it is known. A
/// client with many or expensive calls therefore delays its own calls, but hardly those of others. Charges are forgotten
/// whenever the semaphore is unused.
#[derive(Clone)]
pub struct FairSemaphore(Arc<Mutex<Allocation>>);

struct Allocation {
    permits: usize,
    per_address: usize,
    held: Ledger,
    queue: FairQueue,
    /// The calls in the queue, by their number.
    waiting: BTreeMap<u64, Waker>,
    last_number: u64,
    /// Number of calls that hold permits or wait for them.
    calls: usize,
}

/// The permits of a call, or its place in the queue; released when dropped.
#[derive(Debug)]
pub struct Permits {
    semaphore: FairSemaphore,
    ticket: Ticket,
}

/// How a client that holds permits affects other clients.
pub(super) struct Contention {
    /// Number of permits that the client's connection holds.
    pub(super) held: usize,
    /// True if any call is waiting.
    pub(super) is_awaited: bool,
    /// True if its address or its connection holds far more than its share, and another one is waiting.
    pub(super) is_greedy: bool,
}

impl FairSemaphore {
    /// Creates a semaphore with this number of permits.
    pub fn new(permits: usize) -> FairSemaphore {
        FairSemaphore::with_address_limit(permits, usize::MAX)
    }

    /// Like [`FairSemaphore::new`], but an address that holds `per_address` permits gets no more.
    pub(super) fn with_address_limit(permits: usize, per_address: usize) -> Self {
        FairSemaphore(Arc::new(Mutex::new(Allocation {
            permits,
            per_address,
            held: Ledger::default(),
            queue: FairQueue::default(),
            waiting: BTreeMap::new(),
            last_number: 0,
            calls: 0,
        })))
    }

    /// Waits for `permits`, capped at the semaphore's total. The estimated `cost` determines the call's place in the
    /// queue. Cancel safe.
    pub async fn acquire(&self, permits: usize, cost: u64) -> Permits {
        let ticket = self.0.lock().enqueue(permits, cost);
        // Create the guard before waiting, so that a cancelled call leaves the queue, or returns the permits that it
        // was just granted.
        let permits = Permits {
            semaphore: self.clone(),
            ticket,
        };

        poll_fn(|cx| {
            let mut state = self.0.lock();
            let Some(waker) = state.waiting.get_mut(&ticket.number) else {
                return Poll::Ready(());
            };
            waker.clone_from(cx.waker());
            Poll::Pending
        })
        .await;
        permits
    }

    /// Like [`FairSemaphore::acquire`], but returns `None` instead of waiting, and if any other call waits. This is much
    /// cheaper, since there is nobody to be fair to: the client isn't charged the estimate.
    pub fn try_acquire(&self, permits: usize, cost: u64) -> Option<Permits> {
        let mut state = self.0.lock();
        let ticket = state.new_ticket(permits, cost);
        if !state.waiting.is_empty() || !state.has_room_for(ticket.client) {
            return None;
        }

        state.calls += 1;
        state.hold(ticket);
        Some(Permits {
            semaphore: self.clone(),
            ticket,
        })
    }

    /// Returns the number of permits that calls hold.
    pub fn in_use(&self) -> usize {
        self.0.lock().held.total()
    }

    /// Returns whether no permit is free.
    pub fn is_full(&self) -> bool {
        let state = self.0.lock();
        state.held.total() >= state.permits
    }
}

debug_fields!(FairSemaphore {});

impl Allocation {
    fn new_ticket(&mut self, permits: usize, cost: u64) -> Ticket {
        self.last_number += 1;
        Ticket {
            client: CurrentConnection::client(),
            number: self.last_number,
            cost: cost.max(1),
            permits: permits.min(self.permits),
        }
    }

    fn enqueue(&mut self, permits: usize, cost: u64) -> Ticket {
        let ticket = self.new_ticket(permits, cost);
        self.calls += 1;
        self.waiting.insert(ticket.number, Waker::noop().clone());
        self.queue.update(ticket.client, 0, |calls| {
            _ = calls.insert(ticket.number, ticket)
        });

        self.admit();
        ticket
    }

    /// Removes a call from the queue and charges `cost`. Returns its waker, or `None` if it wasn't waiting.
    fn dequeue(&mut self, ticket: Ticket, cost: u64) -> Option<Waker> {
        let waker = self.waiting.remove(&ticket.number)?;
        self.queue.update(ticket.client, cost, |calls| {
            _ = calls.remove(&ticket.number)
        });
        Some(waker)
    }

    /// Returns whether any permit is free, and the client's address may have it.
    fn has_room_for(&self, client: ClientId) -> bool {
        self.held.total() < self.permits
            && self.held.of_address(client.address()) < self.per_address
    }

    fn hold(&mut self, ticket: Ticket) {
        self.held
            .update(ticket.client, |held, _| held + ticket.permits);
    }

    /// Returns the first call in the queue that can start.
    fn next_admissible(&self) -> Option<Ticket> {
        // Checked apart, so that a full semaphore doesn't visit every address.
        if self.held.total() >= self.permits {
            return None;
        }
        self.queue
            .by_address()
            .find(|next| self.has_room_for(next.client))
    }

    /// Grants permits to as many waiting calls as possible. A call learns of that by its removal from `waiting`.
    fn admit(&mut self) {
        while let Some(next) = self.next_admissible()
            && let Some(waker) = self.dequeue(next, next.cost)
        {
            self.hold(next);
            waker.wake();
        }

        // A call that is missing from the queue would wait for ever, and one that is left in it would block the others.
        let checked = invariant!(
            self.waiting.is_empty() == self.queue.is_empty(),
            "{} calls wait, but the queue has calls of {} addresses",
            self.waiting.len(),
            self.queue.by_address().count()
        );
        if checked.is_err() {
            // Exceed the permits once instead.
            self.queue = FairQueue::default();
            for waker in std::mem::take(&mut self.waiting).into_values() {
                waker.wake();
            }
        }

        if self.held.total() == 0 && self.waiting.is_empty() {
            self.queue = FairQueue::default();
        }
    }

    fn contention(&self, client: ClientId) -> Contention {
        let address = client.address();
        let held = self.held.of_connection(client);
        let greedy_threshold = self.permits / GREEDY_SHARE;

        let other_address_waits = self
            .queue
            .by_address()
            .any(|next| next.client.address() != address);
        let address_is_greedy =
            self.held.of_address(address) > greedy_threshold && other_address_waits;
        let connection_is_greedy = held > greedy_threshold && self.queue.has_neighbour_of(client);

        Contention {
            held,
            is_awaited: !self.waiting.is_empty(),
            is_greedy: address_is_greedy || connection_is_greedy,
        }
    }
}

impl Permits {
    /// Charges the client for the part of the call's real cost that exceeds the estimate.
    pub fn charge(&self, cost: u64) {
        if cost > self.ticket.cost {
            let excess = cost - self.ticket.cost;
            let mut state = self.semaphore.0.lock();
            state.queue.update(self.ticket.client, excess, |_| ());
        }
    }

    /// Returns a function that reports the client's current [`Contention`]. The function doesn't keep the permits
    /// alive.
    pub(super) fn inspector(&self) -> impl Fn() -> Contention + use<> {
        let semaphore = self.semaphore.clone();
        let client = self.ticket.client;
        move || semaphore.0.lock().contention(client)
    }
}

impl Drop for Permits {
    fn drop(&mut self) {
        let mut state = self.semaphore.0.lock();
        let was_waiting = state.dequeue(self.ticket, 0).is_some();
        if !was_waiting {
            let permits = self.ticket.permits;
            state.held.update(self.ticket.client, |held, _| {
                if permits > held {
                    // The connection holds none afterwards, so no call waits because of this.
                    harmless_bug!(
                        "a call returns {permits} permits, but its connection holds {held}"
                    );
                }
                held.saturating_sub(permits)
            });
        }

        state.calls -= 1;
        let checked = invariant!(
            state.calls > state.waiting.len() || state.held.total() == 0,
            "{} permits are taken, but no call holds any",
            state.held.total()
        );
        if checked.is_err() {
            // Nobody would ever return them.
            state.held = Ledger::default();
        }

        state.admit();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;
    use crate::ClientId;

    /// Waits for one permit on behalf of a connection from an address.
    async fn acquire_for(
        semaphore: &FairSemaphore,
        (address, connection): (u8, u64),
        cost: u64,
    ) -> Permits {
        let client = ClientId::new(([10, 0, 0, address], 1).into(), connection);
        CurrentConnection::scope(client, semaphore.acquire(1, cost)).await
    }

    /// Queues calls, each with its client, estimate and real work. Returns their clients in the order of their turns.
    async fn turns(calls: impl IntoIterator<Item = ((u8, u64), u64, u64)>) -> Vec<(u8, u64)> {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.acquire(1, 1).await;
        let order = Mutex::new(Vec::new());
        let call = async |(client, cost, work)| {
            let permits = acquire_for(&semaphore, client, cost).await;
            permits.charge(work);
            order.lock().push(client);
        };

        let mut calls = Box::pin(join_all(calls.into_iter().map(call)));
        assert!(calls.as_mut().now_or_never().is_none());

        drop(held);
        calls.await;
        assert!(semaphore.0.lock().waiting.is_empty());
        order.lock().clone()
    }

    #[tokio::test]
    async fn any_number_of_calls_can_wait() {
        let clients = (0..20_000).map(|connection| (1, connection));
        assert!(
            turns(clients.clone().map(|client| (client, 1, 1)))
                .await
                .into_iter()
                .eq(clients)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_starts_as_soon_as_any_permit_is_free() {
        let semaphore = FairSemaphore::new(4);
        let held = semaphore.try_acquire(3, 3).unwrap();
        let large = semaphore.acquire(4, 4).now_or_never().unwrap();
        assert_eq!(semaphore.in_use(), 7);

        let mut small = Box::pin(semaphore.acquire(1, 1));
        drop(held);
        assert!(small.as_mut().now_or_never().is_none());
        assert!(semaphore.try_acquire(1, 1).is_none());

        drop(large);
        assert!(small.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_take_turns_by_cost() {
        let calls = [
            (0, 100),
            (0, 100),
            (0, 100),
            (0, 100),
            (1, 50),
            (1, 50),
            (2, 1),
        ];
        let order = turns(calls.map(|(connection, cost)| ((1, connection), cost, cost))).await;
        assert_eq!(
            order,
            [2, 1, 0, 1, 0, 0, 0].map(|connection| (1, connection))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn many_connections_of_one_address_have_one_share() {
        let many = (0..20).map(|connection| ((1, connection), 10, 10));
        let order = turns(many.chain([((2, 20), 10, 10); 3])).await;
        assert_eq!(
            order[..6],
            [(1, 0), (2, 20), (1, 1), (2, 20), (1, 2), (2, 20)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn work_beyond_the_estimate_is_charged() {
        let underestimated = ((1, 1), 1, 1_000);
        let exact = ((1, 2), 10, 10);
        let order = turns([underestimated, underestimated, exact, exact, exact]).await;
        assert_eq!(order, [(1, 1), (1, 2), (1, 2), (1, 2), (1, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn cheap_calls_do_not_starve_expensive_ones() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.acquire(1, 1).await;
        let mut expensive = Box::pin(acquire_for(&semaphore, (1, 0), 100));
        assert!(expensive.as_mut().now_or_never().is_none());

        let mut present = held;
        let mut passed = 0;
        while expensive.as_mut().now_or_never().is_none() {
            let mut cheap = Box::pin(acquire_for(&semaphore, (1, passed + 1), 10));
            assert!(cheap.as_mut().now_or_never().is_none());
            drop(present);
            match cheap.as_mut().now_or_never() {
                Some(permit) => present = permit,
                None => break,
            }
            passed += 1;
        }

        // More than ten pass, since each comes from a new connection, which has a share of its own.
        assert!((10..=150).contains(&passed), "{passed}");
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_calls_leave_the_queue() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.acquire(1, 1).await;
        let mut first = Box::pin(semaphore.acquire(1, 1));
        assert!(first.as_mut().now_or_never().is_none());
        let mut second = Box::pin(semaphore.acquire(1, 1));
        assert!(second.as_mut().now_or_never().is_none());

        drop(first);
        drop(held);
        assert!(second.as_mut().now_or_never().is_some());
        assert_eq!(semaphore.in_use(), 0, "its permit was released");
    }
}
