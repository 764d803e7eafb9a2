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
    Batch, Call, Database, DatabaseError, Disagreements, ErrorKind, Exchange, Label, Response,
    Snapshot,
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
    /// Not at all. Commits are visible, and their calls fail with [`ErrorKind::Unconfirmed`].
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
enum Access {
    /// Writes nothing durable.
    Read,
    /// Writes nothing but a heartbeat.
    Poll,
    Write,
}

type Transaction = Box<dyn FnOnce(&mut Tables) + Send>;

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
    stalled: Vec<oneshot::Sender<Result<(), ErrorKind>>>,
    outage: Option<ErrorKind>,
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
            Replication::Cancelled => state.release(Err(ErrorKind::Unconfirmed)),
            Replication::Stalled => {}
        }
    }

    /// Makes all calls fail with this error, or ends that.
    pub fn set_outage(&self, outage: Option<ErrorKind>) {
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
    fn release(&mut self, result: Result<(), ErrorKind>) {
        for call in self.stalled.drain(..) {
            // The caller may be gone.
            let _ = call.send(result);
        }
    }

    fn replace_server(&mut self) {
        self.server += 1;
        self.release(Err(ErrorKind::Unreachable));
    }

    fn tables_of(&mut self, server: u64) -> Option<&mut Tables> {
        if server == self.server {
            Some(&mut self.tables)
        } else {
            self.deposed.get_mut(&server)
        }
    }

    /// Returns a receiver of the confirmation of a commit on `server`.
    fn commit(&mut self, server: u64, access: Access) -> oneshot::Receiver<Result<(), ErrorKind>> {
        let (confirm, confirmed) = oneshot::channel();
        let is_hidden = match self.lie {
            Some(Lie::CancelledWaits) => {
                server == self.server && self.replication == Replication::Cancelled
            }
            Some(Lie::UnreplicatedRows) => server == self.server && access == Access::Poll,
            Some(Lie::DeposedPrimary) => server != self.server && access == Access::Poll,
            None => false,
        };
        let result = match self.replication {
            _ if is_hidden => Ok(()),
            // A deposed primary has no standby.
            _ if server != self.server => Err(ErrorKind::Unconfirmed),
            Replication::Working | Replication::Lagging => Ok(()),
            Replication::Cancelled => Err(ErrorKind::Unconfirmed),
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
    faults: Mutex<Faults>,
}

#[derive(Default)]
struct Faults {
    fates: Option<Box<dyn FnMut() -> Fate + Send>>,
    is_deaf: bool,
    pinned: Option<u64>,
}

impl Connection {
    /// Sets the function that decides the fate of each call. It must not use this connection or its service.
    pub fn set_fates(&self, fates: impl FnMut() -> Fate + Send + 'static) {
        self.faults.lock().fates = Some(Box::new(fates));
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
        access: Access,
        transaction: impl FnOnce(&mut Tables, u64, Option<Mishap>) -> T + Send + 'static,
    ) -> Call<'_, T> {
        Box::pin(async move {
            let failed = |kind| DatabaseError::new(kind, "simulated fault");
            let (
                Fate {
                    there,
                    back,
                    mishap,
                },
                pinned,
            ) = {
                let mut faults = self.faults.lock();
                (
                    faults
                        .fates
                        .as_mut()
                        .map_or_else(Fate::default, |fates| fates()),
                    faults.pinned,
                )
            };
            travel(there).await;
            if mishap == Some(Mishap::RequestLost) {
                return pending().await;
            }
            let (result, confirmed) = {
                let mut state = self.service.0.lock();
                if let Some(kind) = state
                    .outage
                    .or((mishap == Some(Mishap::Refused)).then_some(ErrorKind::Unreachable))
                {
                    return Err(failed(kind));
                }
                let server = pinned
                    .filter(|server| state.deposed.contains_key(server))
                    .unwrap_or(state.server);
                if mishap == Some(Mishap::Late) {
                    state.late.push((
                        server,
                        Box::new(move |tables| drop(transaction(tables, server, None))),
                    ));
                    return Err(failed(ErrorKind::Unreachable));
                }
                let tables = state
                    .tables_of(server)
                    .ok_or_else(|| failed(ErrorKind::Unreachable))?;
                (
                    transaction(tables, server, mishap),
                    (access != Access::Read).then(|| state.commit(server, access)),
                )
            };
            if let Some(confirmed) = confirmed {
                confirmed
                    .await
                    .unwrap_or(Err(ErrorKind::Unreachable))
                    .map_err(failed)?;
            }
            travel(back).await;
            match mishap {
                Some(Mishap::Broken) => Err(failed(ErrorKind::Unreachable)),
                Some(Mishap::ReplyLost) => pending().await,
                _ => Ok(result),
            }
        })
    }

    fn write<T: Send + 'static>(
        &self,
        transaction: impl FnOnce(&mut Tables) -> T + Send + 'static,
    ) -> Call<'_, T> {
        self.call(Access::Write, move |tables, _, _| transaction(tables))
    }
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
    fn exchange(&self, mut exchange: Exchange) -> Call<'_, Response> {
        self.member.store(exchange.member, Ordering::Relaxed);
        let notifies_peers = exchange
            .append
            .as_ref()
            .is_some_and(|append| append.notifies_peers);
        let access = if exchange.append.is_some() {
            Access::Write
        } else {
            Access::Poll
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
            for listener in state
                .listeners()
                .filter(|_| notifies_peers && response.has_appended)
            {
                listener.hints.send_replace(response.head.end.position);
            }
            self.notify_of_messages(&state.tables);
            Ok(response)
        })
    }

    fn send_and_receive(
        &self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> Call<'_, Vec<Bytes>> {
        Box::pin(async move {
            let incoming = self
                .call(Access::Read, move |tables, _, _| {
                    tables.send_and_receive(member, outgoing)
                })
                .await?;
            let state = self.service.0.lock();
            state
                .listeners()
                .for_each(|listener| listener.notify_of_messages(&state.tables));
            Ok(incoming)
        })
    }

    fn new_messages(&self) -> &Notify {
        &self.new_messages
    }

    fn hints(&self) -> watch::Receiver<u64> {
        self.hints.subscribe()
    }

    fn forget(&self, member: u64) -> Call<'_, ()> {
        self.write(move |tables| tables.forget(member))
    }

    fn create(&self, label: Bytes) -> Call<'_, ()> {
        self.write(move |tables| tables.create(label))
    }

    fn delete(&self) -> Call<'_, ()> {
        self.write(|tables| *tables = Tables::default())
    }

    fn mark_lost(&self, label: Bytes) -> Call<'_, ()> {
        self.write(move |tables| tables.mark_lost(&label))
    }

    fn swap_disagreements(&self, label: Bytes, old: Bytes, new: Bytes) -> Call<'_, bool> {
        self.write(move |tables| tables.swap_disagreements(&label, &old, new))
    }

    fn reopen(&self, old: Bytes, new: Bytes, batch: Batch) -> Call<'_, bool> {
        self.write(move |tables| tables.reopen(&old, new, batch))
    }

    fn start_snapshot(&self, id: u64) -> Call<'_, ()> {
        self.write(move |tables| tables.draft = Some(id))
    }

    fn write_chunk(&self, id: u64, number: u32, data: Bytes) -> Call<'_, ()> {
        self.write(move |tables| drop(tables.chunks.insert((id, number), data)))
    }

    fn read_chunk(&self, id: u64, number: u32) -> Call<'_, Option<Bytes>> {
        self.call(Access::Read, move |tables, _, _| {
            tables.chunks.get(&(id, number)).cloned()
        })
    }

    fn publish_snapshot(&self, snapshot: Snapshot) -> Call<'_, bool> {
        self.write(move |tables| tables.publish_snapshot(snapshot))
    }

    fn trim(&self, through: u64) -> Call<'_, bool> {
        self.write(move |tables| tables.trim(through))
    }
}
