//! The memory budget for the requests and responses of all clients; see docs/design/memory.md.
//!
//! Each connection has a [`MemoryAccount`], and whatever keeps bytes for it holds a [`Charge`]. What happens when memory
//! is short depends on who can free it:
//!
//! | part | size | when it is full |
//! |---|---|---|
//! | uploads | up to 1/4 | further ones wait under flow control |
//! | what requests grow by when they are decoded | 1/8, which one request may exceed | further ones wait |
//! | calls that wait for the server | up to 1/2 | further ones are refused |
//! | urgent calls beyond that | up to 1/16 | the same |
//! | buffers that wait for clients | the rest | a stalled connection is closed; from a half on, calls wait for their clients |
//!
//! The budget counts whole blocks, so a connection with a few small calls is never refused, and never takes the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use stentor_proto::debug_fields;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::call::status::TOO_MANY_REQUESTS;
use crate::fair::MemoryPool;
use crate::{ClientId, FairSemaphore, Ledger, Permits};

/// Unit in which the budget counts the memory of a connection, rounding down.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;

/// Interval at which a waiting connection checks whether others have released memory.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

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
pub(crate) enum Purpose {
    Upload,
    Call,
    Reserve,
    /// Requests that have yet to arrive completely, and what a stream keeps of its requests.
    Request,
    Response,
    /// Responses that the HTTP library releases as the client reads.
    Queue,
    /// An upload that waits for its turn. Its client may have stalled, so it must leave room in the part for calls.
    Parked,
}

/// Index of the last part of the budget.
const BUFFERS: usize = Purpose::Request as usize;

impl Purpose {
    fn part(self) -> usize {
        if self == Purpose::Parked {
            Purpose::Call as usize
        } else {
            BUFFERS.min(self as usize)
        }
    }
}

/// The memory that the connections of a server share.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes: usize,
    uploads: MemoryPool,
    /// Memory for decoded requests. Large ones use the second queue, so that ordinary ones don't wait for them.
    decoding: [FairSemaphore; 2],
    /// Sum of the ledgers, which can be read without their lock.
    used: AtomicUsize,
    /// One ledger for each part. No other lock is taken while this one is held.
    ledgers: Mutex<[Ledger<Option<Holder>>; BUFFERS + 1]>,
    metrics: BudgetMetrics,
}

#[derive(Debug)]
struct Holder {
    account: MemoryAccount,
    /// When the connection began to hold memory, or last released some.
    since: Instant,
}

impl Budget {
    pub(crate) fn new(bytes: usize, metrics: BudgetMetrics) -> Arc<Budget> {
        let uploads = MemoryPool::new(bytes / 4);
        let decoding = [(); 2].map(|()| FairSemaphore::new(bytes / 16));
        Arc::new(Budget {
            bytes,
            uploads,
            decoding,
            used: AtomicUsize::new(0),
            ledgers: Mutex::default(),
            metrics,
        })
    }

    /// Opens the account of a connection, which must end when `close` is cancelled.
    pub(crate) fn account(
        self: &Arc<Self>,
        client: ClientId,
        close: CancellationToken,
    ) -> MemoryAccount {
        let (held, queued, announced, is_closed, sent, waiting, turn) = Default::default();
        MemoryAccount(Arc::new(Balance {
            budget: self.clone(),
            client,
            held,
            queued,
            announced,
            is_closed,
            close,
            sent,
            waiting,
            turn,
        }))
    }

    /// Records what an account holds of a part, and closes connections until the buffers fit into the budget.
    fn update(&self, account: &MemoryAccount, part: usize) {
        let now = Instant::now();
        let mut ledgers = self.ledgers.lock();
        ledgers[part].update(account.0.client, |before, holder| {
            // A closing connection counts as empty, or further connections would be closed for its memory.
            let bytes = if account.is_closed() {
                0
            } else {
                whole_blocks(account.0.held[part].load(Relaxed))
            };
            if holder.is_none() || bytes < before {
                *holder = Some(Holder {
                    account: account.clone(),
                    since: now,
                });
            }
            bytes
        });
        // Memory counts up to twenty times as much if its client has stalled.
        let weight = |of_address: usize, bytes: usize, holder: &Option<Holder>| {
            let stall = holder.as_ref().map_or(0, |holder| {
                (now - holder.since).as_millis().clamp(100, 2000)
            });
            stall * (of_address as u128 / 16 + bytes as u128)
        };
        let mut closed = Vec::new();
        while used(&*ledgers) > self.bytes
            && let Some((client, Some(holder))) = ledgers[BUFFERS].heaviest(weight)
        {
            holder.account.0.is_closed.store(true, Relaxed);
            closed.push(holder.account.clone());
            ledgers[BUFFERS].update(client, |_, _| 0);
        }
        self.used.store(used(&*ledgers), Relaxed);
        drop(ledgers);
        for MemoryAccount(balance) in closed {
            self.metrics.closed.inc();
            tracing::warn!(
                remote = %balance.client.peer(),
                held_bytes = balance.held[BUFFERS].load(Relaxed),
                budget_bytes = self.bytes,
                "closed the connection that holds the most memory in unfinished requests and unread responses; if the \
                 client is behaving well, give the member more memory (--memory-bytes)"
            );
            balance.close.cancel();
        }
    }

    /// Returns whether a client's waiting calls may take `more` bytes. The more a connection and its address hold, the
    /// more they must leave for others.
    fn has_room(&self, client: ClientId, purpose: Purpose, more: usize) -> bool {
        let limit = match purpose {
            Purpose::Reserve => self.bytes / 16,
            Purpose::Parked => self.bytes / 16 * 7,
            _ => self.bytes / 2,
        };
        let ledger = &self.ledgers.lock()[purpose.part()];
        ledger.total()
            + more
            + (ledger.of_connection(client) + ledger.of_address(client.address())) / 16
            <= limit
    }

    /// Returns whether the buffers take half of the memory that is left for them, and `client` has its share of that.
    fn is_short_for(&self, client: ClientId) -> bool {
        self.used.load(Relaxed) >= self.bytes / 2 && {
            let [others @ .., buffers] = &*self.ledgers.lock();
            let half = self.bytes.saturating_sub(used(others)) / 2;
            buffers.total() >= half && buffers.has_share(client, half)
        }
    }
}

/// Returns the status of a call for which there is no memory. The client may try again.
pub(crate) fn too_many_requests() -> Status {
    Status::new(TOO_MANY_REQUESTS.0, TOO_MANY_REQUESTS.1)
}

fn used(ledgers: &[Ledger<Option<Holder>>]) -> usize {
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
    /// Sum of the charges for [`Purpose::Queue`].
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
    /// See [`MemoryAccount::turn`]. Taken before `waiting`, if both are held.
    turn: tokio::sync::Mutex<()>,
}

/// Calls never wait while their connection has at most this many bytes queued.
const QUEUED_BYTES: usize = 32 << 10;

impl MemoryAccount {
    /// Returns an empty charge for bytes of a request.
    pub fn for_request(&self) -> Charge {
        self.charge(Purpose::Request)
    }

    /// Returns an empty charge for bytes of a response.
    pub fn for_response(&self) -> Charge {
        self.charge(Purpose::Response)
    }

    pub(crate) fn charge(&self, purpose: Purpose) -> Charge {
        Charge {
            account: self.clone(),
            purpose,
            bytes: 0,
        }
    }

    pub(crate) fn uploads(&self) -> &MemoryPool {
        &self.0.budget.uploads
    }

    /// Returns the size up to which an upload never waits for its turn, since thousands of them fit.
    pub(crate) fn small_upload_bytes(&self) -> usize {
        (self.0.budget.bytes / 2048).max(BLOCK_BYTES)
    }

    /// Waits for the memory by which a request grows when it is decoded. Cancel safe.
    ///
    /// # Errors
    /// Fails if that is more than half of the budget.
    pub(crate) async fn decoding(&self, bytes: usize) -> Result<(Option<Permits>, Charge), Status> {
        let Budget {
            bytes: all,
            decoding,
            ..
        } = &*self.0.budget;
        if bytes > all / 2 {
            let text =
                "stentor: the request has too many parts for the memory of this member: split it";
            return Err(Status::invalid_argument(text));
        }
        // A connection that holds little doesn't wait for the slow transactions of others, while half of its part is free.
        let ordinary = all / 128;
        let held = self.0.held[Purpose::Call.part()].load(Relaxed);
        let (permits, purpose) =
            if held + bytes <= ordinary && self.has_room(Purpose::Call, bytes + all / 4) {
                (None, Purpose::Call)
            } else {
                (
                    Some(
                        decoding[usize::from(bytes > ordinary)]
                            .acquire(bytes, bytes as u64)
                            .await,
                    ),
                    Purpose::Upload,
                )
            };
        let mut charge = self.charge(purpose);
        charge.set(bytes);
        Ok((permits, charge))
    }

    /// Returns the bytes that the connection's calls have announced.
    pub(crate) fn announced(&self) -> &AtomicUsize {
        &self.0.announced
    }

    /// Returns whether the part for this purpose has room for `more` bytes of this connection.
    pub(crate) fn has_room(&self, purpose: Purpose, more: usize) -> bool {
        let held = self.0.held[purpose.part()].load(Relaxed);
        let more = whole_blocks(held + more) - whole_blocks(held);
        !self.is_closed() && (more == 0 || self.0.budget.has_room(self.0.client, purpose, more))
    }

    /// Returns whether less than a quarter of the budget is in use, so that optional buffers are affordable.
    pub fn has_plenty(&self) -> bool {
        self.0.budget.used.load(Relaxed) < self.0.budget.bytes / 4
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
        self.0.queued.load(Relaxed) > QUEUED_BYTES && self.0.budget.is_short_for(self.0.client)
    }

    /// Waits until [`MemoryAccount::must_wait`] is false. The calls of a connection continue one by one, in order.
    pub(crate) fn room(&self) -> BoxFuture<'static, ()> {
        let account = self.clone();
        Box::pin(async move {
            let _first = account.0.waiting.lock().await;
            account.until_room().await;
        })
    }

    /// Waits for the right to make a large response that no other limit covers. The calls of a connection get it one by
    /// one, while their client keeps up. Hold it until the response is returned. Cancel safe.
    pub async fn turn(&self) -> impl Send + '_ {
        let turn = self.0.turn.lock().await;
        self.until_room().await;
        turn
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
        Budget::new(usize::MAX, BudgetMetrics::default())
            .account(ClientId::default(), CancellationToken::new())
    }
}

debug_fields!(MemoryAccount { client: 0.client });

/// Bytes that count towards the memory budget until the charge is dropped.
#[derive(Debug)]
pub struct Charge {
    account: MemoryAccount,
    purpose: Purpose,
    bytes: usize,
}

impl Charge {
    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the number of bytes. If they exceed the budget, a connection is closed, which may be this one.
    pub fn set(&mut self, bytes: usize) {
        // A decrease wraps around, and so does each sum that it is added to.
        let more = bytes.wrapping_sub(self.bytes);
        if more == 0 {
            return;
        }
        self.bytes = bytes;
        let Balance {
            budget,
            held,
            queued,
            sent,
            ..
        } = &*self.account.0;
        let gauge = match self.purpose {
            Purpose::Response | Purpose::Queue => &budget.metrics.response_bytes,
            _ => &budget.metrics.request_bytes,
        };
        gauge.inc_by(more as isize as i64);
        let before = held[self.purpose.part()].fetch_add(more, Relaxed);
        if whole_blocks(before) != whole_blocks(before.wrapping_add(more)) {
            budget.update(&self.account, self.purpose.part());
        }
        if self.purpose == Purpose::Queue
            && queued.fetch_add(more, Relaxed) > QUEUED_BYTES
            && bytes == 0
        {
            sent.notify_waiters();
        }
    }

    /// Like [`Charge::set`], and changes the purpose.
    pub(crate) fn set_for(&mut self, purpose: Purpose, bytes: usize) {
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

    /// Returns whether these bytes count as buffers, and connections will soon be closed for those.
    pub(crate) fn endangers_connection(&self) -> bool {
        let budget = &self.account.0.budget;
        self.purpose.part() == BUFFERS && budget.used.load(Relaxed) > budget.bytes / 8 * 7
    }

    /// Charges bytes that wait for the server. They were admitted before, so if their part has filled up since, they count
    /// as buffers.
    pub(crate) fn set_waiting(&mut self, purpose: Purpose, bytes: usize) {
        let more = bytes.saturating_sub(if purpose == self.purpose {
            self.bytes
        } else {
            0
        });
        self.set_for(
            if self.account.has_room(purpose, more) {
                purpose
            } else {
                Purpose::Request
            },
            bytes,
        );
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
        Budget::new(64 * MIB, BudgetMetrics::default())
    }

    fn hold(budget: &Arc<Budget>, host: u8, connection: u64, bytes: usize) -> Charge {
        let client = ClientId::new(([10, 0, 0, host], 1).into(), connection);
        let mut charge = budget
            .account(client, CancellationToken::new())
            .charge(Purpose::Queue);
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
            while charge.account.has_room(Purpose::Call, 4096) {
                charge.set_waiting(Purpose::Call, charge.bytes() + 4096);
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
        charges[0].set_waiting(Purpose::Call, 11 * MIB);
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
