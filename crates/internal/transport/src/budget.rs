//! The memory budget for the requests and responses of all clients; see docs/design/admission.md.
//!
//! Each connection has a [`MemoryAccount`], and any code that keeps bytes for it holds a [`Charge`]. The budget is
//! divided into *parts*, according to who can free the memory. [`BufferSizes`] has their sizes.
//!
//! | part | when it is full |
//! |---|---|
//! | uploads | further ones wait at [`Gate::Uploads`] |
//! | what requests grow by when they are decoded | further ones wait at [`Gate::Decoding`] |
//! | calls that wait for the server | further ones are refused |
//! | urgent calls beyond that | further ones are refused |
//! | buffers that wait for clients | a stalled connection is closed; from a half on, calls wait at [`Gate::UnreadResponses`] |
//!
//! The budget counts whole blocks, so a connection with a few small calls is never refused, and never takes the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use stentor_conventions::memory::BufferSizes;
use stentor_conventions::{debug_fields, invariant};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::client::ClientId;
use crate::fair::{FairSemaphore, Ledger, MemoryPool, Permits};
use crate::gate::Gate;
use crate::status::too_many_requests;

/// Unit in which the budget counts the memory of a connection, rounding down.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;

/// Interval at which a waiting connection checks whether others have released memory.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a connection and its address hold counts against their further calls with one part in this many. Guessed: the
/// first connection of a flood gets nearly all of the memory for calls, and any number of them leave some for others.
const OWN_SHARE_DIVISOR: usize = 16;

/// Metrics of a [`Budget`].
#[derive(Clone, Debug, Default)]
pub(crate) struct BudgetMetrics {
    pub(crate) request_bytes: Gauge,
    pub(crate) response_bytes: Gauge,
    pub(crate) closed: Counter,
}

/// Determines whether a small call may use the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    Urgent,
}

/// Determines the part of the budget to which a charge counts. `Request`, `Response` and `Queue` count as buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChargePurpose {
    /// A large request (an *upload*) whose memory is reserved in full, or the growth of a request during decoding.
    Upload,
    /// A complete request that waits for the server.
    Call,
    /// A small urgent call that was admitted although the part for calls is full.
    Reserve,
    /// Requests that have yet to arrive completely, and what a stream keeps of its requests.
    Request,
    /// Responses that a service holds.
    Response,
    /// Responses that the HTTP library releases as the client reads.
    Queue,
    /// An upload that waits for its reservation. It counts as a call, but with a lower limit, since its client may have
    /// stalled.
    Parked,
}

/// Index of the last part of the budget: the buffers that wait for clients.
const BUFFERS: usize = ChargePurpose::Request as usize;

impl ChargePurpose {
    /// Returns the index of this purpose's part of the budget. The first variants have a part each, and those from
    /// `Request` on share [`BUFFERS`].
    fn part(self) -> usize {
        if self == ChargePurpose::Parked {
            ChargePurpose::Call as usize
        } else {
            BUFFERS.min(self as usize)
        }
    }
}

/// The memory that the connections of a server share.
#[derive(Debug)]
pub(crate) struct Budget {
    sizes: BufferSizes,
    uploads: MemoryPool,
    /// The two lanes of [`Gate::Decoding`]. In a single one, `flood-nested` in the benchmark delays ordinary
    /// transactions by a second instead of 40 ms.
    ordinary_decoding: FairSemaphore,
    large_decoding: FairSemaphore,
    /// Sum of the ledgers, which can be read without their lock.
    used: AtomicUsize,
    /// No other lock is taken while this one is held.
    ledgers: Mutex<Ledgers>,
    metrics: BudgetMetrics,
}

/// One ledger for each part of the budget.
type Ledgers = [Ledger<Option<MemoryHolder>>; BUFFERS + 1];

/// A connection that holds memory in one part of the budget.
#[derive(Debug)]
struct MemoryHolder {
    account: MemoryAccount,
    /// When the connection began to hold memory, or last released some.
    since: Instant,
}

impl Budget {
    pub(crate) fn new(sizes: BufferSizes, metrics: BudgetMetrics) -> Arc<Budget> {
        Arc::new(Budget {
            sizes,
            uploads: MemoryPool::new(&sizes),
            ordinary_decoding: FairSemaphore::new(sizes.decoding_bytes / 2),
            large_decoding: FairSemaphore::new(sizes.decoding_bytes / 2),
            used: AtomicUsize::new(0),
            ledgers: Mutex::default(),
            metrics,
        })
    }

    /// Returns the bytes that count against the budget.
    pub(crate) fn used_bytes(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Opens the account of a connection, which must end when `close` is cancelled.
    pub(crate) fn account(
        self: &Arc<Self>,
        client: ClientId,
        close: CancellationToken,
    ) -> MemoryAccount {
        MemoryAccount(Arc::new(Balance {
            budget: self.clone(),
            client,
            held: Default::default(),
            queued: AtomicUsize::new(0),
            announced: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            close,
            sent: Notify::new(),
            waiting: tokio::sync::Mutex::new(()),
            response_lock: tokio::sync::Mutex::new(()),
        }))
    }

    /// Copies an account's usage of one part to the ledger, and closes connections until the total fits into the
    /// budget.
    fn update(&self, account: &MemoryAccount, part: usize) {
        let now = Instant::now();
        let mut ledgers = self.ledgers.lock();

        ledgers[part].update(account.0.client, |previous_bytes, holder| {
            // A closing connection counts as empty, or further connections would be closed for its memory.
            let bytes = if account.is_closed() {
                0
            } else {
                whole_blocks(account.0.held[part].load(Relaxed))
            };
            if holder.is_none() || bytes < previous_bytes {
                *holder = Some(MemoryHolder {
                    account: account.clone(),
                    since: now,
                });
            }
            bytes
        });

        let evicted = self.evict(&mut ledgers, now);
        self.used.store(used_bytes(&*ledgers), Relaxed);
        drop(ledgers);

        for account in evicted {
            self.close(&account.0);
        }
    }

    /// Closes a connection whose account is wrong, so that no other connection is closed for it.
    #[cold]
    fn write_off(&self, account: &MemoryAccount, part: usize) {
        let was_closed = account.0.is_closed.swap(true, Relaxed);
        self.update(account, part);
        if !was_closed {
            self.close(&account.0);
        }
    }

    /// Removes connections from the ledger of buffers until the rest fits into the budget. Returns those to close.
    fn evict(&self, ledgers: &mut Ledgers, now: Instant) -> Vec<MemoryAccount> {
        let mut evicted = Vec::new();
        while used_bytes(ledgers) > self.sizes.total_bytes {
            let heaviest = ledgers[BUFFERS].heaviest(|address_bytes, bytes, holder| {
                eviction_weight(address_bytes, bytes, holder.as_ref(), now)
            });
            let Some((client, Some(holder))) = heaviest else {
                break;
            };

            holder.account.0.is_closed.store(true, Relaxed);
            evicted.push(holder.account.clone());
            ledgers[BUFFERS].update(client, |_, _| 0);
        }
        evicted
    }

    fn close(&self, balance: &Balance) {
        self.metrics.closed.inc();
        tracing::warn!(
            remote = %balance.client.peer(),
            held_bytes = balance.held[BUFFERS].load(Relaxed),
            budget_bytes = self.sizes.total_bytes,
            "closed the connection that holds the most memory in unfinished requests and unread responses; if the \
             client is behaving well, give the member more memory (--memory-bytes)"
        );

        balance.close.cancel();
    }

    /// Returns whether the part for `purpose` has room for `extra_bytes` of a client. The more its connection and its
    /// address already hold, the more they must leave for others.
    fn has_room(&self, client: ClientId, purpose: ChargePurpose, extra_bytes: usize) -> bool {
        let limit = match purpose {
            ChargePurpose::Reserve => self.sizes.urgent_calls_bytes,
            ChargePurpose::Parked => self.sizes.waiting_uploads_bytes,
            _ => self.sizes.calls_bytes,
        };

        let ledger = &self.ledgers.lock()[purpose.part()];
        let left_for_others = (ledger.of_connection(client) + ledger.of_address(client.address()))
            / OWN_SHARE_DIVISOR;
        ledger.total() + extra_bytes + left_for_others <= limit
    }

    /// Returns whether buffers use at least half of the memory available to them, and `client` holds at least its fair
    /// share of that half.
    fn is_short_for(&self, client: ClientId) -> bool {
        // The buffers can't be short otherwise, so most calls needn't take the lock.
        let total_bytes = self.sizes.total_bytes;
        if self.used.load(Relaxed) < total_bytes / 2 {
            return false;
        }

        let [others @ .., buffers] = &*self.ledgers.lock();
        let half = total_bytes.saturating_sub(used_bytes(others)) / 2;
        buffers.total() >= half && buffers.has_share(client, half)
    }
}

/// Weighs the buffers of a connection. The heaviest connection is closed first.
fn eviction_weight(
    address_bytes: usize,
    bytes: usize,
    holder: Option<&MemoryHolder>,
    now: Instant,
) -> u128 {
    let Some(holder) = holder else {
        return 0;
    };

    // Memory counts up to twenty times as much if its client has stalled.
    let stall_ms = (now - holder.since).as_millis().clamp(100, 2000);
    stall_ms * (address_bytes / OWN_SHARE_DIVISOR + bytes) as u128
}

fn used_bytes(ledgers: &[Ledger<Option<MemoryHolder>>]) -> usize {
    ledgers.iter().map(Ledger::total).sum()
}

fn whole_blocks(bytes: usize) -> usize {
    bytes / BLOCK_BYTES * BLOCK_BYTES
}

/// The part of the memory budget that one connection holds. Available as an extension of every request.
///
/// Request bodies and the frames of responses are charged without the handler's help. A handler must charge what else
/// it keeps while it waits for the client.
#[derive(Clone)]
pub struct MemoryAccount(Arc<Balance>);

struct Balance {
    budget: Arc<Budget>,
    client: ClientId,
    /// Sum of the charges for each part.
    held: [AtomicUsize; BUFFERS + 1],
    /// Sum of the charges for [`ChargePurpose::Queue`].
    queued: AtomicUsize,
    /// Bytes that admitted calls are expected to need beyond those in the part for calls. They take no memory yet, so they
    /// count only against further calls of the same connection.
    announced: AtomicUsize,
    is_closed: AtomicBool,
    close: CancellationToken,
    /// Notified when queued bytes were sent.
    sent: Notify,
    /// Queue of the calls that wait for room.
    waiting: tokio::sync::Mutex<()>,
    /// See [`MemoryAccount::lock_responses`]. Taken before `waiting`, if both are held.
    response_lock: tokio::sync::Mutex<()>,
}

/// Calls never wait while their connection has at most this many bytes queued.
const FREE_QUEUED_BYTES: usize = 32 << 10;

impl MemoryAccount {
    /// Returns an empty charge for bytes of a request.
    pub fn for_request(&self) -> Charge {
        self.charge(ChargePurpose::Request)
    }

    /// Returns an empty charge for bytes of a response.
    pub fn for_response(&self) -> Charge {
        self.charge(ChargePurpose::Response)
    }

    pub(crate) fn charge(&self, purpose: ChargePurpose) -> Charge {
        Charge {
            account: self.clone(),
            purpose,
            bytes: 0,
        }
    }

    pub(crate) fn uploads(&self) -> &MemoryPool {
        &self.0.budget.uploads
    }

    pub(crate) fn sizes(&self) -> &BufferSizes {
        &self.0.budget.sizes
    }

    /// Reserves the `bytes` by which a request grows when it is decoded, and waits if necessary. Cancel safe.
    ///
    /// # Errors
    /// Fails if that is more than [`BufferSizes::max_decoded_bytes`].
    pub(crate) async fn reserve_for_decoding(
        &self,
        bytes: usize,
    ) -> Result<DecodingMemory, Status> {
        let sizes = self.sizes();
        if bytes > sizes.max_decoded_bytes {
            let text =
                "stentor: the request has too many parts for the memory of this member: split it";
            return Err(Status::invalid_argument(text));
        }

        // A connection that holds little skips the queue, so that it doesn't wait behind the slow transactions of
        // others. That is allowed while half of the part for calls is free.
        let held = self.0.held[ChargePurpose::Call.part()].load(Relaxed);
        let skips_queue = held + bytes <= sizes.ordinary_connection_bytes
            && self.has_room(ChargePurpose::Call, bytes + sizes.calls_bytes / 2);

        let mut memory = if skips_queue {
            DecodingMemory {
                _permits: None,
                charge: self.charge(ChargePurpose::Call),
            }
        } else {
            let lane = if bytes <= sizes.ordinary_connection_bytes {
                &self.0.budget.ordinary_decoding
            } else {
                &self.0.budget.large_decoding
            };
            let waiting = Gate::Decoding.enter();
            let permits = lane.acquire(bytes, bytes as u64).await;
            waiting.pass();
            DecodingMemory {
                _permits: Some(permits),
                charge: self.charge(ChargePurpose::Upload),
            }
        };
        memory.charge.set(bytes);
        Ok(memory)
    }

    /// Returns the bytes that the connection's calls have announced.
    pub(crate) fn announced(&self) -> &AtomicUsize {
        &self.0.announced
    }

    /// Returns whether the part for this purpose has room for `extra_bytes` of this connection.
    pub(crate) fn has_room(&self, purpose: ChargePurpose, extra_bytes: usize) -> bool {
        let held = self.0.held[purpose.part()].load(Relaxed);
        let extra_bytes = whole_blocks(held + extra_bytes) - whole_blocks(held);
        !self.is_closed()
            && (extra_bytes == 0 || self.0.budget.has_room(self.0.client, purpose, extra_bytes))
    }

    /// Returns whether so little of the budget is in use that optional buffers are affordable.
    pub fn has_plenty(&self) -> bool {
        self.0.budget.used.load(Relaxed) < self.sizes().plentiful_bytes
    }

    /// Returns whether the connection is being closed for lack of memory.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Relaxed)
    }

    /// Returns the token that ends the connection and its tasks.
    pub(crate) fn close_token(&self) -> &CancellationToken {
        &self.0.close
    }

    /// Returns whether the client must read some of its responses before further ones are made.
    pub fn must_wait(&self) -> bool {
        self.0.queued.load(Relaxed) > FREE_QUEUED_BYTES && self.0.budget.is_short_for(self.0.client)
    }

    /// Waits until [`MemoryAccount::must_wait`] is false. The calls of a connection continue one by one, in order.
    pub(crate) fn wait_for_room(&self) -> BoxFuture<'static, ()> {
        let account = self.clone();
        Box::pin(async move {
            let waiting = Gate::UnreadResponses.enter();
            let _head_of_queue = account.0.waiting.lock().await;
            account.until_room().await;
            waiting.pass();
        })
    }

    /// Waits for the connection's *response lock*: the right to build a large response that no other limit covers. Only
    /// one call of a connection has it at a time, and only while the client keeps reading. Hold the guard until the
    /// response is returned. Cancel safe.
    pub async fn lock_responses(&self) -> impl Send + '_ {
        let waiting = Gate::UnreadResponses.enter();
        let guard = self.0.response_lock.lock().await;
        self.until_room().await;
        waiting.pass();
        guard
    }

    async fn until_room(&self) {
        while self.must_wait() {
            let _ = tokio::time::timeout(RECHECK_INTERVAL, self.0.sent.notified()).await;
        }
    }
}

impl Default for MemoryAccount {
    /// Creates an account without a limit, for a request that didn't arrive on a connection.
    fn default() -> MemoryAccount {
        Budget::new(BufferSizes::of(usize::MAX), BudgetMetrics::default())
            .account(ClientId::default(), CancellationToken::new())
    }
}

debug_fields!(MemoryAccount { client: 0.client });

/// The memory by which a request may grow when it is decoded; released when dropped.
pub(crate) struct DecodingMemory {
    _permits: Option<Permits>,
    pub(crate) charge: Charge,
}

/// Bytes that count towards the memory budget until the charge is dropped.
#[derive(Debug)]
pub struct Charge {
    account: MemoryAccount,
    purpose: ChargePurpose,
    bytes: usize,
}

impl Charge {
    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the number of bytes. If that exceeds the budget, a connection is closed, possibly the owner of this
    /// charge.
    pub fn set(&mut self, bytes: usize) {
        // `delta` is a signed difference in two's complement: adding it with wrap-around also subtracts.
        let delta = bytes.wrapping_sub(self.bytes);
        if delta == 0 {
            return;
        }
        let previous_bytes = std::mem::replace(&mut self.bytes, bytes);

        let balance = &*self.account.0;
        let budget = &balance.budget;
        let gauge = match self.purpose {
            ChargePurpose::Response | ChargePurpose::Queue => &budget.metrics.response_bytes,
            _ => &budget.metrics.request_bytes,
        };
        gauge.inc_by(delta as isize as i64);

        // The budget counts whole blocks, so its lock is needed only when their number changes.
        let part = self.purpose.part();
        let held_before = balance.held[part].fetch_add(delta, Relaxed);
        let checked = invariant!(
            previous_bytes <= held_before,
            "a charge for {:?} had {previous_bytes} bytes, but its part of the account had only {held_before}",
            self.purpose
        );
        if checked.is_err() {
            budget.write_off(&self.account, part);
        } else if whole_blocks(held_before) != whole_blocks(held_before.wrapping_add(delta)) {
            budget.update(&self.account, part);
        }

        // When a queued frame was sent, wake the calls that wait for the client to read.
        if self.purpose == ChargePurpose::Queue {
            let queued_before = balance.queued.fetch_add(delta, Relaxed);
            if queued_before > FREE_QUEUED_BYTES && bytes == 0 {
                balance.sent.notify_waiters();
            }
        }
    }

    /// Like [`Charge::set`], for a message of any size that has to be kept whole. It counts as
    /// [`BufferSizes::max_message_charge_bytes`] at most, since a larger one could close its connection again on each
    /// attempt, and would never arrive.
    pub fn set_capped(&mut self, bytes: usize) {
        self.set(bytes.min(self.account.sizes().max_message_charge_bytes));
    }

    /// Like [`Charge::set`], but also changes the purpose.
    pub(crate) fn set_for(&mut self, purpose: ChargePurpose, bytes: usize) {
        if purpose != self.purpose {
            self.set(0);
            self.purpose = purpose;
        }
        self.set(bytes);
    }

    /// Fails if the connection is being closed for lack of memory, so that no more is used before its task ends.
    pub(crate) fn check_open(&self) -> Result<(), Status> {
        if self.account.is_closed() {
            Err(too_many_requests())
        } else {
            Ok(())
        }
    }

    /// Returns whether these bytes count as buffers, and the budget is so full that one more message could get a
    /// connection closed.
    pub(crate) fn endangers_connection(&self) -> bool {
        let Budget { used, sizes, .. } = &*self.account.0.budget;
        let free_bytes = sizes.total_bytes.saturating_sub(used.load(Relaxed));
        self.purpose.part() == BUFFERS && free_bytes < sizes.max_message_charge_bytes
    }

    /// Charges bytes that wait for the server. They were already admitted and can't be refused, so if the part for
    /// `purpose` has filled up since, they count as buffers.
    pub(crate) fn set_waiting(&mut self, purpose: ChargePurpose, bytes: usize) {
        let extra_bytes = if purpose == self.purpose {
            bytes.saturating_sub(self.bytes)
        } else {
            bytes
        };

        if self.account.has_room(purpose, extra_bytes) {
            self.set_for(purpose, bytes);
        } else {
            self.set_for(ChargePurpose::Request, bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn budget() -> Arc<Budget> {
        Budget::new(BufferSizes::of(64 * MIB), BudgetMetrics::default())
    }

    fn hold(budget: &Arc<Budget>, host: u8, connection: u64, bytes: usize) -> Charge {
        let client = ClientId::new(([10, 0, 0, host], 1).into(), connection);
        let mut charge = budget
            .account(client, CancellationToken::new())
            .charge(ChargePurpose::Queue);
        charge.set(bytes);
        charge
    }

    fn closed(charges: &[Charge]) -> Vec<u64> {
        let closed = charges
            .iter()
            .filter(|charge| charge.account.close_token().is_cancelled());
        closed
            .map(|charge| charge.account.0.client.connection())
            .collect()
    }

    #[test]
    fn waiting_calls_leave_room_for_other_connections_and_addresses() {
        let budget = budget();
        let fill = |host, connection| {
            let mut charge = hold(&budget, host, connection, 0);
            while charge.account.has_room(ChargePurpose::Call, 4096) {
                charge.set_waiting(ChargePurpose::Call, charge.bytes() + 4096);
            }
            charge
        };

        let crowd: Vec<_> = (0..100).map(|connection| fill(1, connection)).collect();
        assert!(crowd[0].bytes() > 21 * MIB && crowd[1].bytes() > MIB);
        assert_eq!(crowd[99].bytes(), BLOCK_BYTES - 4096);
        assert!(fill(2, 100).bytes() > MIB);

        drop(crowd);
        assert_eq!(
            (
                budget.used.load(Relaxed),
                budget.metrics.request_bytes.get()
            ),
            (0, 0)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn calls_displace_unread_responses_and_are_never_closed_themselves() {
        let budget = budget();
        let mut charges: Vec<_> = (0..64)
            .map(|connection| hold(&budget, 1, connection, MIB))
            .collect();
        assert!(charges[0].account.must_wait());

        charges[0].set_waiting(ChargePurpose::Call, 11 * MIB);
        assert_eq!(closed(&charges), Vec::from_iter(54..64));
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_pays_before_a_heavier_connection_elsewhere() {
        let budget = budget();
        let mut charges = vec![hold(&budget, 1, 0, 4 * MIB)];
        charges.extend((1..=62).map(|connection| hold(&budget, 2, connection, MIB)));
        assert_eq!(closed(&charges), [61, 62]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_pay_before_a_heavier_one_that_reads() {
        let budget = budget();
        let mut charges = vec![hold(&budget, 1, 0, 20 * MIB)];
        charges.extend((1..=44).map(|connection| hold(&budget, 1, connection, MIB)));

        tokio::time::advance(Duration::from_secs(2)).await;
        charges[0].set(19 * MIB);
        charges[0].set(22 * MIB);
        assert_eq!(closed(&charges), [43, 44]);
    }
}
