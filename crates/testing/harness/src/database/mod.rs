//! A database in memory, with the faults of a replicated one. It has no randomness of its own.
//!
//! | fault | how |
//! |---|---|
//! | a row is visible, but not replicated | [`Replication::Cancelled`] or [`Replication::Stalled`] |
//! | a position has different rows on two servers | one of these, and then [`Service::fail_over`] |
//! | a deposed primary still responds | [`Connection::set_pinned`] before the failover |
//! | confirmed rows are lost | [`Replication::Lagging`] and a failover, or [`Service::restore`] |
//! | the database is down, read-only or full | [`Service::set_outage`] |
//! | calls are slow, lost, late, or have an unknown outcome | [`Connection::set_fates`] |
//! | hints are lost | [`Connection::set_deaf`] |

mod tables;

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_journal::{
    Database, DatabaseCall, DatabaseError, DatabaseErrorKind, Disagreements, Exchange,
    JournalSnapshot, Label, Response, RowBatch,
};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::sleep;

pub use self::tables::Tables;

/// How the commits of the primary reach its standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replication {
    /// At once.
    #[default]
    Working,
    /// Not at all. Commits are visible, and their calls wait until this changes.
    Stalled,
    /// Not at all. Commits are visible, and their calls fail with [`DatabaseErrorKind::Unconfirmed`].
    Cancelled,
    /// Not at all, but commits are confirmed, as with asynchronous replication. A failover loses them.
    Lagging,
}

/// A hazard that the database hides, against the rules of [`Database`]. This shows that a test depends on the defence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Calls succeed although their wait for the standby was cancelled.
    CancelledWaits,
    /// Exchanges without a row to append don't wait for the standby, as if they only read.
    UnreplicatedRows,
    /// A deposed primary serves exchanges without a row to append, as if they only read.
    DeposedPrimary,
}

/// Delays and failure of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fate {
    /// Time until the request arrives.
    pub there: Duration,
    /// Time until the response arrives.
    pub back: Duration,
    /// The failure, if any.
    pub mishap: Option<Mishap>,
}

/// A failure of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// The call fails without an effect.
    Refused,
    /// The call has no effect, and never returns.
    RequestLost,
    /// The call has its effect, and fails.
    Broken,
    /// The call has its effect, and never returns.
    ReplyLost,
    /// The call fails, and has its effect at the next [`Service::deliver_late_calls`].
    Late,
    /// An exchange that appends succeeds, but reads no rows, as if they had been committed while it waited for the head.
    RowsMissed,
}

/// A primary with a standby. Clones share them.
///
/// Lock order: the lock of a service, then those of its connections.
#[derive(Clone)]
pub struct Service(Arc<Mutex<Servers>>);

/// What a call does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallAccess {
    /// Writes nothing durable.
    Read,
    /// Writes nothing but a heartbeat.
    Poll,
    Write,
}

type Transaction = Box<dyn FnOnce(&mut Tables) + Send>;

/// Receives the confirmation of a commit.
type CommitConfirmation = oneshot::Receiver<Result<(), DatabaseErrorKind>>;

#[derive(Default)]
struct Servers {
    /// Id of the primary.
    server: u64,
    tables: Tables,
    replication: Replication,
    /// Content of the standby, unless it is that of the primary.
    standby: Option<Tables>,
    /// Former primaries by id.
    deposed: BTreeMap<u64, Tables>,
    /// Calls that wait for the standby.
    stalled: Vec<oneshot::Sender<Result<(), DatabaseErrorKind>>>,
    outage: Option<DatabaseErrorKind>,
    lie: Option<Lie>,
    /// Late calls, each with the server that it was sent to.
    late: Vec<(u64, Transaction)>,
    connections: Vec<Weak<Connection>>,
}

impl Default for Service {
    fn default() -> Service {
        Service::new()
    }
}

impl Service {
    /// Creates an empty database.
    pub fn new() -> Service {
        Service(Arc::new(Mutex::new(Servers {
            server: 1,
            ..Servers::default()
        })))
    }

    /// Creates a database that has an empty journal.
    pub fn with_journal() -> Service {
        let service = Service::new();
        let label = Label {
            cluster_id: 1,
            generation: 1,
            ..Label::default()
        };
        service.with_tables(|tables| tables.create(label.to_bytes()));
        service
    }

    /// Returns a connection for one member.
    pub fn connect(&self) -> Arc<Connection> {
        let connection = Arc::new(Connection {
            service: self.clone(),
            hints: watch::Sender::new(0),
            member: AtomicU64::new(0),
            new_messages: Notify::new(),
            faults: Mutex::default(),
        });
        let mut state = self.0.lock();
        state
            .connections
            .retain(|connection| connection.strong_count() > 0);
        state.connections.push(Arc::downgrade(&connection));
        connection
    }

    /// Reads or damages the tables of the primary.
    pub fn with_tables<T>(&self, call: impl FnOnce(&mut Tables) -> T) -> T {
        call(&mut self.0.lock().tables)
    }

    /// Returns the disagreements in the primary's head, or none if they can't be read.
    pub fn disagreements(&self) -> Disagreements {
        let head = self.with_tables(|tables| tables.head.clone().unwrap_or_default());
        Disagreements::from_bytes(&head.disagreements).unwrap_or_default()
    }

    /// Changes how commits are replicated. With [`Replication::Working`], the standby catches up at once.
    pub fn set_replication(&self, replication: Replication) {
        let mut state = self.0.lock();
        state.replication = replication;
        match replication {
            Replication::Working => state.standby = None,
            _ if state.standby.is_none() => state.standby = Some(state.tables.clone()),
            _ => {}
        }
        match replication {
            Replication::Working | Replication::Lagging => state.release(Ok(())),
            Replication::Cancelled => state.release(Err(DatabaseErrorKind::Unconfirmed)),
            Replication::Stalled => {}
        }
    }

    /// Makes all calls fail with this error, or ends that.
    pub fn set_outage(&self, outage: Option<DatabaseErrorKind>) {
        self.0.lock().outage = outage;
    }

    /// Makes the database lie, or ends that.
    pub fn set_lie(&self, lie: Option<Lie>) {
        self.0.lock().lie = lie;
    }

    /// Restarts the primary, which keeps all of its commits.
    pub fn restart(&self) {
        self.0.lock().replace_server();
    }

    /// Promotes the standby, and gives it a standby that works.
    pub fn fail_over(&self) {
        let state = &mut *self.0.lock();
        let promoted = state.standby.take().unwrap_or_else(|| state.tables.clone());
        state
            .deposed
            .insert(state.server, std::mem::replace(&mut state.tables, promoted));
        state.replication = Replication::Working;
        state.tables.messages.clear();
        state.replace_server();
    }

    /// Returns a copy of the primary's tables.
    pub fn backup(&self) -> Tables {
        self.0.lock().tables.clone()
    }

    /// Replaces primary and standby by new ones with these tables.
    pub fn restore(&self, backup: Tables) {
        let mut state = self.0.lock();
        state.tables = backup;
        state.standby = None;
        state.replication = Replication::Working;
        state.replace_server();
    }

    /// Runs the [late](Mishap::Late) calls, newest first, and returns their number.
    pub fn deliver_late_calls(&self) -> usize {
        let mut state = self.0.lock();
        let late = std::mem::take(&mut state.late);
        let count = late.len();
        for (server, transaction) in late.into_iter().rev() {
            if let Some(tables) = state.tables_of(server) {
                transaction(tables);
            }
        }
        count
    }
}

impl Servers {
    fn release(&mut self, result: Result<(), DatabaseErrorKind>) {
        for call in self.stalled.drain(..) {
            // The caller may be gone.
            let _ = call.send(result);
        }
    }

    fn replace_server(&mut self) {
        self.server += 1;
        self.release(Err(DatabaseErrorKind::Unreachable));
    }

    fn tables_of(&mut self, server: u64) -> Option<&mut Tables> {
        if server == self.server {
            Some(&mut self.tables)
        } else {
            self.deposed.get_mut(&server)
        }
    }

    /// Returns whether the current lie confirms a commit on `server`, whatever the standby does.
    fn lies_about(&self, server: u64, access: CallAccess) -> bool {
        match self.lie {
            Some(Lie::CancelledWaits) => {
                server == self.server && self.replication == Replication::Cancelled
            }
            Some(Lie::UnreplicatedRows) => server == self.server && access == CallAccess::Poll,
            Some(Lie::DeposedPrimary) => server != self.server && access == CallAccess::Poll,
            None => false,
        }
    }

    /// Returns a receiver of the confirmation of a commit on `server`.
    fn commit(&mut self, server: u64, access: CallAccess) -> CommitConfirmation {
        let (confirm, confirmed) = oneshot::channel();
        let result = match self.replication {
            _ if self.lies_about(server, access) => Ok(()),
            // A deposed primary has no standby.
            _ if server != self.server => Err(DatabaseErrorKind::Unconfirmed),
            Replication::Working | Replication::Lagging => Ok(()),
            Replication::Cancelled => Err(DatabaseErrorKind::Unconfirmed),
            Replication::Stalled => {
                self.stalled.retain(|call| !call.is_closed());
                self.stalled.push(confirm);
                return confirmed;
            }
        };

        // The receiver is still here.
        let _ = confirm.send(result);
        confirmed
    }

    /// Runs the transaction of a call that has arrived. Returns its result, and the confirmation of a write.
    fn execute<T>(
        &mut self,
        access: CallAccess,
        pinned: Option<u64>,
        mishap: Option<Mishap>,
        transaction: impl FnOnce(&mut Tables, u64, Option<Mishap>) -> T + Send + 'static,
    ) -> Result<(T, Option<CommitConfirmation>), DatabaseErrorKind> {
        if let Some(outage) = self.outage {
            return Err(outage);
        }
        if mishap == Some(Mishap::Refused) {
            return Err(DatabaseErrorKind::Unreachable);
        }

        let server = match pinned {
            Some(server) if self.deposed.contains_key(&server) => server,
            _ => self.server,
        };
        if mishap == Some(Mishap::Late) {
            let late: Transaction = Box::new(move |tables| drop(transaction(tables, server, None)));
            self.late.push((server, late));
            return Err(DatabaseErrorKind::Unreachable);
        }

        let tables = self
            .tables_of(server)
            .ok_or(DatabaseErrorKind::Unreachable)?;
        let result = transaction(tables, server, mishap);

        let confirmation = match access {
            CallAccess::Read => None,
            CallAccess::Poll | CallAccess::Write => Some(self.commit(server, access)),
        };
        Ok((result, confirmation))
    }

    fn listeners(&self) -> impl Iterator<Item = Arc<Connection>> {
        self.connections
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|connection| !connection.faults.lock().is_deaf)
    }
}

/// The access of one member to a [`Service`].
pub struct Connection {
    service: Service,
    hints: watch::Sender<u64>,
    /// The member of the last exchange.
    member: AtomicU64,
    new_messages: Notify,
    faults: Mutex<ConnectionFaults>,
}

#[derive(Default)]
struct ConnectionFaults {
    fates: Option<Box<dyn FnMut() -> Fate + Send>>,
    is_deaf: bool,
    pinned: Option<u64>,
    chunk_time: Duration,
}

impl ConnectionFaults {
    fn next_fate(&mut self) -> Fate {
        match &mut self.fates {
            Some(fates) => fates(),
            None => Fate::default(),
        }
    }
}

impl Connection {
    /// Sets the function that decides the fate of each call. It must not use this connection or its service.
    pub fn set_fates(&self, fates: impl FnMut() -> Fate + Send + 'static) {
        self.faults.lock().fates = Some(Box::new(fates));
    }

    /// Sets the additional time that a chunk needs to arrive, as on a slow link. Small responses aren't delayed.
    pub fn set_chunk_time(&self, time: Duration) {
        self.faults.lock().chunk_time = time;
    }

    /// Drops all hints for this connection, or ends that.
    pub fn set_deaf(&self, is_deaf: bool) {
        self.faults.lock().is_deaf = is_deaf;
    }

    /// Keeps this connection at the current primary even after a failover, or ends that. A deposed primary serves reads,
    /// and makes writes visible without confirming them.
    pub fn set_pinned(&self, is_pinned: bool) {
        let server = self.service.0.lock().server;
        self.faults.lock().pinned = is_pinned.then_some(server);
    }

    fn notify_of_messages(&self, tables: &Tables) {
        if tables
            .messages
            .contains_key(&self.member.load(Ordering::Relaxed))
        {
            self.new_messages.notify_one();
        }
    }

    /// Runs a transaction, which gets the id of its server and the mishap.
    fn call<T: Send + 'static>(
        &self,
        access: CallAccess,
        transaction: impl FnOnce(&mut Tables, u64, Option<Mishap>) -> T + Send + 'static,
    ) -> DatabaseCall<'_, T> {
        Box::pin(async move {
            let (fate, pinned) = {
                let mut faults = self.faults.lock();
                (faults.next_fate(), faults.pinned)
            };

            travel(fate.there).await;
            if fate.mishap == Some(Mishap::RequestLost) {
                return pending().await;
            }

            let (result, confirmation) = self
                .service
                .0
                .lock()
                .execute(access, pinned, fate.mishap, transaction)
                .map_err(simulated_fault)?;
            if let Some(confirmation) = confirmation {
                confirmation
                    .await
                    .unwrap_or(Err(DatabaseErrorKind::Unreachable))
                    .map_err(simulated_fault)?;
            }

            travel(fate.back).await;
            match fate.mishap {
                Some(Mishap::Broken) => Err(simulated_fault(DatabaseErrorKind::Unreachable)),
                Some(Mishap::ReplyLost) => pending().await,
                _ => Ok(result),
            }
        })
    }

    fn write<T: Send + 'static>(
        &self,
        transaction: impl FnOnce(&mut Tables) -> T + Send + 'static,
    ) -> DatabaseCall<'_, T> {
        self.call(CallAccess::Write, move |tables, _, _| transaction(tables))
    }
}

fn simulated_fault(kind: DatabaseErrorKind) -> DatabaseError {
    DatabaseError::new(kind, "simulated fault")
}

/// Waits for `time`. Yields even if that is zero, since no real call returns at once.
async fn travel(time: Duration) {
    if time.is_zero() {
        tokio::task::yield_now().await
    } else {
        sleep(time).await
    }
}

impl Database for Connection {
    fn exchange(&self, mut exchange: Exchange) -> DatabaseCall<'_, Response> {
        self.member.store(exchange.member, Ordering::Relaxed);
        let (access, notifies_peers) = match &exchange.append {
            Some(append) => (CallAccess::Write, append.notifies_peers),
            None => (CallAccess::Poll, false),
        };

        let call = self.call(access, move |tables, server, mishap| {
            if mishap == Some(Mishap::RowsMissed) && exchange.append.is_some() {
                exchange.max_rows = 0;
            }
            tables.exchange(server, exchange)
        });

        Box::pin(async move {
            let response = call.await??;
            let state = self.service.0.lock();
            if notifies_peers && response.has_appended {
                for listener in state.listeners() {
                    listener.hints.send_replace(response.head.end.position);
                }
            }
            self.notify_of_messages(&state.tables);
            Ok(response)
        })
    }

    fn send_and_receive(
        &self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> DatabaseCall<'_, Vec<Bytes>> {
        Box::pin(async move {
            let incoming = self
                .call(CallAccess::Read, move |tables, _, _| {
                    tables.send_and_receive(member, outgoing)
                })
                .await?;
            let state = self.service.0.lock();
            for listener in state.listeners() {
                listener.notify_of_messages(&state.tables);
            }
            Ok(incoming)
        })
    }

    fn new_messages(&self) -> &Notify {
        &self.new_messages
    }

    fn hints(&self) -> watch::Receiver<u64> {
        self.hints.subscribe()
    }

    fn forget(&self, member: u64) -> DatabaseCall<'_, ()> {
        self.write(move |tables| tables.forget(member))
    }

    fn create(&self, label: Bytes) -> DatabaseCall<'_, ()> {
        self.write(move |tables| tables.create(label))
    }

    fn delete(&self) -> DatabaseCall<'_, ()> {
        self.write(|tables| *tables = Tables::default())
    }

    fn mark_lost(&self, label: Bytes) -> DatabaseCall<'_, ()> {
        self.write(move |tables| tables.mark_lost(&label))
    }

    fn swap_disagreements(&self, label: Bytes, old: Bytes, new: Bytes) -> DatabaseCall<'_, bool> {
        self.write(move |tables| tables.swap_disagreements(&label, &old, new))
    }

    fn reopen(&self, old: Bytes, new: Bytes, batch: RowBatch) -> DatabaseCall<'_, bool> {
        self.write(move |tables| tables.reopen(&old, new, batch))
    }

    fn start_snapshot(&self, id: u64) -> DatabaseCall<'_, ()> {
        self.write(move |tables| tables.draft = Some(id))
    }

    fn write_chunk(&self, id: u64, number: u32, data: Bytes) -> DatabaseCall<'_, ()> {
        self.write(move |tables| drop(tables.chunks.insert((id, number), data)))
    }

    fn read_chunk(&self, id: u64, number: u32) -> DatabaseCall<'_, Option<Bytes>> {
        let call = self.call(CallAccess::Read, move |tables, _, _| {
            tables.chunks.get(&(id, number)).cloned()
        });

        Box::pin(async move {
            let chunk = call.await?;
            let chunk_time = self.faults.lock().chunk_time;
            if chunk.is_some() && !chunk_time.is_zero() {
                sleep(chunk_time).await;
            }
            Ok(chunk)
        })
    }

    fn publish_snapshot(&self, snapshot: JournalSnapshot) -> DatabaseCall<'_, bool> {
        self.write(move |tables| tables.publish_snapshot(snapshot))
    }

    fn trim(&self, through: u64) -> DatabaseCall<'_, bool> {
        self.write(move |tables| tables.trim(through))
    }
}
