//! The memory budget for the requests and responses of all clients; see docs/design/security.md.
//!
//! Each connection has a [`MemoryAccount`], and whatever keeps bytes for it holds a [`Charge`]. The fuller the budget, the
//! more a connection above its fair share pays:
//!
//! | budget in use | consequence |
//! |---|---|
//! | a half | its calls wait until it has read the responses that it was sent |
//! | three quarters | its requests are refused |
//! | all | the heaviest connection has its uploads refused, or is closed if its memory is in something else |
//!
//! The budget counts whole blocks, so a connection with a few small calls never takes its lock. No other lock is taken
//! while that one is held.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::call::status::TOO_MANY_REQUESTS;
use crate::client::ClientId;

/// Unit in which the budget counts the memory of a connection, rounding down.
const BLOCK_BYTES: usize = 64 << 10;

/// Minimum size of the budget, in messages of the maximum size. As JSON, one of them may take six times its size.
const MIN_MESSAGES: usize = 16;

/// A connection is light while it holds no more than this many messages of the maximum size. Its requests displace
/// stalled connections, so that a crowd on its address can't shrink its share below one request.
const LIGHT_MESSAGES: usize = 2;

/// A connection that holds at most this many bytes, apart from queued responses, is never refused.
const SMALL_BYTES: usize = 256 << 10;

/// A connection that holds more than [`SMALL_BYTES`] counts as stalled once it has held memory for this long.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(2);

/// A connection that waits for the answers to its uploads is spared for this long. A write takes less, or times out.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// Calls never wait while their connection has at most this many bytes queued.
const QUEUED_BYTES: usize = 32 << 10;

/// Interval at which a waiting connection checks whether others have released memory.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Metrics of a [`Budget`].
#[derive(Clone, Debug, Default)]
pub(crate) struct BudgetMetrics {
    pub(crate) request_bytes: Gauge,
    pub(crate) response_bytes: Gauge,
    pub(crate) closed: Counter,
}

/// The memory that the connections of a server share.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes: usize,
    light_bytes: usize,
    /// Sum of the ledger, which can be read without its lock.
    used: AtomicUsize,
    ledger: Mutex<Ledger>,
    metrics: BudgetMetrics,
}

/// The connections that hold at least one block, by address.
#[derive(Debug, Default)]
struct Ledger {
    addresses: BTreeMap<IpAddr, Address>,
    bytes: usize,
    /// Number of entries that were ever made.
    entries: u64,
}

#[derive(Debug, Default)]
struct Address {
    connections: BTreeMap<u64, Entry>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    account: MemoryAccount,
    bytes: usize,
    /// Lower for a connection that has been holding memory for longer.
    number: u64,
    since: Instant,
}

impl Entry {
    /// Returns whether it is the server that keeps most of this memory in use. Closing the connection would not free
    /// it, and would leave the client in doubt about its writes.
    fn awaits_answers(&self) -> bool {
        self.account.0.uploads.unanswered.load(Relaxed) >= self.bytes / 2 && self.since.elapsed() < ANSWER_TIME
    }
}

impl Budget {
    /// Creates a budget of `bytes`, or more if messages of up to `message_bytes` need it.
    pub(crate) fn new(bytes: usize, message_bytes: usize, metrics: BudgetMetrics) -> Arc<Budget> {
        Arc::new(Budget {
            bytes: bytes.max(message_bytes.saturating_mul(MIN_MESSAGES)),
            light_bytes: message_bytes.saturating_mul(LIGHT_MESSAGES),
            used: AtomicUsize::new(0),
            ledger: Mutex::default(),
            metrics,
        })
    }

    /// Opens the account of a connection, which must end when `close` is cancelled.
    pub(crate) fn account(self: &Arc<Self>, client: ClientId, close: CancellationToken) -> MemoryAccount {
        let (held, queued, uploads, is_closed, sent, turn) = Default::default();
        let budget = self.clone();
        MemoryAccount(Arc::new(Balance { budget, client, held, queued, uploads, is_closed, close, sent, turn }))
    }

    /// Enters what an account holds now, and refuses uploads or closes connections until the rest fits into the budget.
    fn update(&self, account: &MemoryAccount) {
        let (mut refused, mut closed) = (Vec::new(), Vec::new());
        let mut ledger = self.ledger.lock();
        ledger.set(account, account.counted());
        while ledger.bytes > self.bytes
            && let Some(heaviest) = ledger.heaviest(self.light_bytes)
        {
            let uploads = &heaviest.0.uploads;
            if uploads.unfinished.load(Relaxed) >= heaviest.counted() / 2 && !uploads.is_refused.swap(true, Relaxed) {
                refused.push(heaviest.clone());
            } else {
                heaviest.0.is_closed.store(true, Relaxed);
                closed.push(heaviest.clone());
            }
            ledger.set(&heaviest, heaviest.counted());
        }
        self.used.store(ledger.bytes, Relaxed);
        drop(ledger);
        for MemoryAccount(balance) in refused {
            balance.uploads.refused.notify_waiters();
        }
        for MemoryAccount(balance) in closed {
            self.metrics.closed.inc();
            tracing::warn!(
                remote = %balance.client.peer(),
                held_bytes = balance.held.load(Relaxed),
                budget_bytes = self.bytes,
                "closed the connection that holds the most memory in unfinished requests and unread responses; if the \
                 client is behaving well, raise --stentor-max-buffer-bytes"
            );
            balance.close.cancel();
        }
    }

    /// Returns whether a request must be refused that would make `client` hold `bytes`, of which `queued` are
    /// responses. Responses alone never get a small request refused, so a client can write while it reads a large list.
    fn refuses(&self, client: ClientId, bytes: usize, queued: usize) -> bool {
        // In a burst of large requests, a refusal is better than closing a connection that is making progress.
        bytes.saturating_sub(queued) > SMALL_BYTES
            && self.is_short_for(client, self.bytes / 4 * 3)
            && (bytes > self.light_bytes || !self.ledger.lock().has_stalled())
    }

    /// Returns whether `limit` bytes are in use, and `client` has at least its fair share of them.
    fn is_short_for(&self, client: ClientId, limit: usize) -> bool {
        self.used.load(Relaxed) >= limit && self.ledger.lock().has_share(client, limit)
    }
}

impl Ledger {
    fn set(&mut self, account: &MemoryAccount, bytes: usize) {
        let client = account.0.client;
        let address = self.addresses.entry(client.address()).or_default();
        let entry = address.connections.entry(client.connection()).or_insert_with(|| {
            self.entries += 1;
            Entry { account: account.clone(), bytes: 0, number: self.entries, since: Instant::now() }
        });
        let before = std::mem::replace(&mut entry.bytes, bytes);
        address.bytes = address.bytes - before + bytes;
        self.bytes = self.bytes - before + bytes;
        if address.bytes == 0 {
            self.addresses.remove(&client.address());
        } else if bytes == 0 {
            address.connections.remove(&client.connection());
        }
    }

    /// Returns whether both the address and the connection of `client` hold at least their even share of `bytes`.
    fn has_share(&self, client: ClientId, bytes: usize) -> bool {
        let Some(address) = self.addresses.get(&client.address()) else { return false };
        let Some(entry) = address.connections.get(&client.connection()) else { return false };
        let share = bytes / self.addresses.len();
        address.bytes >= share && entry.bytes >= share / address.connections.len()
    }

    fn has_stalled(&self) -> bool {
        let mut entries = self.addresses.values().flat_map(|address| address.connections.values());
        entries.any(|entry| entry.bytes > SMALL_BYTES && entry.since.elapsed() >= STALL_TIME && !entry.awaits_answers())
    }

    /// Returns the heaviest connection of the heaviest address. Among light ones, it is the one that has held its memory
    /// longest: a request that is being served passes quickly, whereas one that has stalled stays. Those with less than
    /// half of the average are spared, since a busy connection always holds a little.
    fn heaviest(&self, light_bytes: usize) -> Option<MemoryAccount> {
        let weight = |entry: &&Entry| (entry.bytes.max(light_bytes), !entry.awaits_answers(), Reverse(entry.number));
        let most = self.addresses.values().map(|address| address.bytes.max(light_bytes)).max()?;
        let addresses = self.addresses.values().filter(|address| address.bytes.max(light_bytes) == most);
        let entries = addresses.flat_map(|address| address.connections.values());
        let average = entries.clone().map(|entry| entry.bytes).sum::<usize>() / entries.clone().count().max(1);
        let entries = entries.filter(|entry| entry.bytes >= average / 2);
        entries.max_by_key(weight).map(|entry| entry.account.clone())
    }
}

/// The part of the memory budget that one connection holds. Available as an extension of every HTTP request, and
/// of gRPC calls with one request and a stream of responses.
///
/// Request bodies and the frames of responses are charged without the handler's help. A handler must charge what else
/// it keeps while it waits for the client.
#[derive(Clone)]
pub struct MemoryAccount(Arc<Balance>);

struct Balance {
    budget: Arc<Budget>,
    client: ClientId,
    /// Sum of all charges.
    held: AtomicUsize,
    /// The part of `held` that the HTTP library releases as the client reads.
    queued: AtomicUsize,
    uploads: Uploads,
    is_closed: AtomicBool,
    close: CancellationToken,
    /// Notified when queued bytes were sent.
    sent: Notify,
    /// Queue of the calls that wait for room.
    turn: tokio::sync::Mutex<()>,
}

/// The large requests of a connection that arrive in pieces, except for those of client streams.
#[derive(Default)]
struct Uploads {
    /// The part of `held` that is in uploads which are still arriving. They can be refused without harm.
    unfinished: AtomicUsize,
    /// The part of `held` that is in complete uploads.
    unanswered: AtomicUsize,
    /// Set from the decision to refuse the unfinished uploads until none is left.
    is_refused: AtomicBool,
    refused: Notify,
}

impl Uploads {
    fn add_unfinished(&self, more: usize) {
        if self.unfinished.fetch_add(more, Relaxed).wrapping_add(more) == 0 {
            self.is_refused.store(false, Relaxed);
        }
    }
}

impl MemoryAccount {
    /// Returns an empty charge for bytes of a request.
    pub fn for_request(&self) -> Charge {
        Charge { account: self.clone(), purpose: Purpose::Request, bytes: 0 }
    }

    /// Returns an empty charge for bytes of a response.
    pub fn for_response(&self) -> Charge {
        Charge { account: self.clone(), purpose: Purpose::Response, bytes: 0 }
    }

    /// Returns an empty charge for bytes that were passed to the HTTP library.
    pub(crate) fn for_queue(&self) -> Charge {
        Charge { account: self.clone(), purpose: Purpose::Queue, bytes: 0 }
    }

    /// Returns whether less than a quarter of the budget is in use, so that optional buffers are affordable.
    pub fn has_plenty(&self) -> bool {
        self.0.budget.used.load(Relaxed) < self.0.budget.bytes / 4
    }

    /// Returns whether the connection is being closed for lack of memory.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Relaxed)
    }

    /// Returns the bytes that the budget counts. What is about to be freed is left out, or more clients would pay for it.
    fn counted(&self) -> usize {
        let Balance { held, uploads, .. } = &*self.0;
        let refused = if uploads.is_refused.load(Relaxed) { uploads.unfinished.load(Relaxed) } else { 0 };
        let bytes = if self.is_closed() { 0 } else { held.load(Relaxed).saturating_sub(refused) };
        bytes / BLOCK_BYTES * BLOCK_BYTES
    }

    /// Returns the token that ends the connection and its tasks.
    pub(crate) fn close_token(&self) -> &CancellationToken {
        &self.0.close
    }

    /// Returns whether the client must read some of its responses before further ones are made.
    pub(crate) fn must_wait(&self) -> bool {
        let Balance { budget, client, queued, .. } = &*self.0;
        queued.load(Relaxed) > QUEUED_BYTES && budget.is_short_for(*client, budget.bytes / 2)
    }

    /// Waits until [`MemoryAccount::must_wait`] is false. The calls of a connection continue one by one, in order.
    pub(crate) fn room(&self) -> BoxFuture<'static, ()> {
        let account = self.clone();
        Box::pin(async move {
            let _turn = account.0.turn.lock().await;
            while account.must_wait() {
                let _ = tokio::time::timeout(RECHECK_INTERVAL, account.0.sent.notified()).await;
            }
        })
    }
}

impl Default for MemoryAccount {
    /// Creates an account without a limit, for a request that didn't arrive on a connection.
    fn default() -> MemoryAccount {
        Budget::new(usize::MAX, 0, BudgetMetrics::default()).account(ClientId::default(), CancellationToken::new())
    }
}

impl fmt::Debug for MemoryAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryAccount")
            .field("client", &self.0.client)
            .field("held", &self.0.held)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Request,
    UnfinishedUpload,
    UnansweredUpload,
    Response,
    Queue,
}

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

    /// Changes the number of bytes. If they exceed the budget, the heaviest connection pays, which may be this one.
    pub fn set(&mut self, bytes: usize) {
        // A decrease wraps around, and so does each sum that it is added to.
        let more = bytes.wrapping_sub(self.bytes);
        if more == 0 {
            return;
        }
        self.bytes = bytes;
        let Balance { budget, held, queued, uploads, sent, .. } = &*self.account.0;
        let BudgetMetrics { request_bytes, response_bytes, .. } = &budget.metrics;
        let gauge =
            if matches!(self.purpose, Purpose::Response | Purpose::Queue) { response_bytes } else { request_bytes };
        gauge.inc_by(more as isize as i64);
        match self.purpose {
            Purpose::UnfinishedUpload => uploads.add_unfinished(more),
            Purpose::UnansweredUpload => _ = uploads.unanswered.fetch_add(more, Relaxed),
            Purpose::Request | Purpose::Response | Purpose::Queue => {}
        }
        let before = held.fetch_add(more, Relaxed);
        if before / BLOCK_BYTES != before.wrapping_add(more) / BLOCK_BYTES {
            budget.update(&self.account);
        }
        if self.purpose == Purpose::Queue && queued.fetch_add(more, Relaxed) > QUEUED_BYTES && bytes == 0 {
            sent.notify_one();
        }
    }

    /// Like [`Charge::set`], for a request that can still be refused.
    ///
    /// # Errors
    /// Refuses an increase if memory is short and the connection has its share. The client may try again.
    pub(crate) fn try_set(&mut self, bytes: usize) -> Result<(), Status> {
        let Balance { budget, client, held, queued, .. } = &*self.account.0;
        let is_refused = |more| budget.refuses(*client, held.load(Relaxed) + more, queued.load(Relaxed));
        if bytes > self.bytes && (self.account.is_closed() || is_refused(bytes - self.bytes)) {
            return Err(refusal());
        }
        self.set(bytes);
        Ok(())
    }

    /// Marks a request whose rest has yet to arrive as an upload, unless it is small or marked already. The caller must
    /// then poll the future, and fail the request with its output.
    pub(crate) fn start_upload(&mut self) -> Option<BoxFuture<'static, Status>> {
        if self.purpose != Purpose::Request || self.bytes < BLOCK_BYTES {
            return None;
        }
        self.purpose = Purpose::UnfinishedUpload;
        let MemoryAccount(balance) = self.account.clone();
        balance.uploads.add_unfinished(self.bytes);
        Some(Box::pin(async move {
            let refused = balance.uploads.refused.notified();
            if !balance.uploads.is_refused.load(Relaxed) {
                refused.await;
            }
            refusal()
        }))
    }

    /// Marks a request as complete.
    ///
    /// # Errors
    /// Fails if it is an upload that was refused meanwhile.
    pub(crate) fn finish_upload(&mut self) -> Result<(), Status> {
        if self.purpose == Purpose::UnfinishedUpload {
            let uploads = &self.account.0.uploads;
            if uploads.is_refused.load(Relaxed) {
                return Err(refusal());
            }
            self.purpose = Purpose::UnansweredUpload;
            uploads.unanswered.fetch_add(self.bytes, Relaxed);
            uploads.add_unfinished(self.bytes.wrapping_neg());
        }
        Ok(())
    }
}

fn refusal() -> Status {
    Status::new(TOO_MANY_REQUESTS.0, TOO_MANY_REQUESTS.1)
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

    /// Returns a budget of 64 MiB, in which a connection with up to 2 MiB is light.
    fn budget() -> Arc<Budget> {
        Budget::new(64 * MIB, MIB, BudgetMetrics::default())
    }

    fn hold(budget: &Arc<Budget>, host: u8, connection: u64, bytes: usize) -> Charge {
        let client = ClientId::new(([10, 0, 0, host], 1).into(), connection);
        let mut charge = budget.account(client, CancellationToken::new()).for_request();
        charge.set(bytes);
        charge
    }

    fn closed(charges: &[Charge]) -> Vec<u64> {
        let closed = charges.iter().filter(|charge| charge.account.close_token().is_cancelled());
        closed.map(|charge| charge.account.0.client.connection()).collect()
    }

    #[test]
    fn only_connections_with_their_share_are_refused() {
        let budget = budget();
        let mut heavy = hold(&budget, 1, 1, 40 * MIB);
        heavy.try_set(50 * MIB).unwrap();
        assert!(heavy.try_set(51 * MIB).is_err());
        for (host, connection) in [(1, 2), (2, 3)] {
            hold(&budget, host, connection, 5 * MIB).try_set(10 * MIB).unwrap();
        }
        heavy.try_set(49 * MIB).unwrap();
        drop(heavy);
        assert!(budget.ledger.lock().addresses.is_empty());
        assert_eq!((budget.used.load(Relaxed), budget.metrics.request_bytes.get()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn queued_responses_do_not_get_a_small_request_refused() {
        let budget = budget();
        let mut request = hold(&budget, 1, 1, 0);
        let mut responses = request.account.for_queue();
        responses.set(50 * MIB);
        assert!(request.account.must_wait());
        request.try_set(SMALL_BYTES).unwrap();
        tokio::time::advance(STALL_TIME).await;
        assert!(request.try_set(SMALL_BYTES + 1).is_err());
    }

    #[test]
    fn a_crowd_pays_before_a_heavier_connection_elsewhere() {
        let budget = budget();
        let mut charges = vec![hold(&budget, 1, 0, 20 * MIB)];
        charges.extend((1..=46).map(|connection| hold(&budget, 2, connection, MIB)));
        assert_eq!(closed(&charges), [1, 2]);
        charges[0].try_set(21 * MIB).unwrap();
        assert_eq!(closed(&charges), [1, 2, 3]);
        assert_eq!((budget.used.load(Relaxed), budget.metrics.closed.get()), (64 * MIB, 3));
    }

    #[test]
    fn an_old_connection_that_holds_little_is_spared() {
        let budget = budget();
        let mut charges = vec![hold(&budget, 1, 0, 2 * BLOCK_BYTES)];
        charges.extend((1..=33).map(|connection| hold(&budget, 1, connection, 2 * MIB)));
        assert_eq!(closed(&charges), [1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_burst_of_uploads_closes_no_connection() {
        let budget = budget();
        let mut charges: Vec<_> = (0..64).map(|connection| hold(&budget, 1, connection, MIB)).collect();
        let mut refusals: Vec<_> = charges.iter_mut().map(|charge| charge.start_upload().unwrap()).collect();
        charges[0].finish_upload().unwrap();
        tokio::time::advance(STALL_TIME).await;

        let mut newcomer = hold(&budget, 1, 64, 0);
        newcomer.try_set(MIB).unwrap();
        assert_eq!(budget.metrics.closed.get(), 0);
        assert_eq!(futures::future::select_all(&mut refusals).await.1, 1);
        assert!(charges[1].finish_upload().is_err());
        charges[2].finish_upload().unwrap();

        charges[1].set(0);
        assert!(!charges[1].account.0.uploads.is_refused.load(Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_light_newcomer_displaces_only_those_that_have_stalled() {
        let hosts: [fn(u64) -> u8; 2] = [|_| 1, |connection| connection as u8];
        for host_of in hosts {
            let budget = budget();
            let mut charges: Vec<_> = (0..128).map(|n| hold(&budget, host_of(n), n, MIB / 2)).collect();
            charges.push(hold(&budget, host_of(128), 128, MIB / 2));
            assert!(charges[128].try_set(2 * MIB).is_err());
            tokio::time::advance(STALL_TIME).await;
            charges[128].try_set(2 * MIB).unwrap();
            assert_eq!(closed(&charges), [0, 1, 2, 3]);
        }
    }
}
