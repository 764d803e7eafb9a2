//! Finds the primary among the hosts, and keeps connections to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use parking_lot::Mutex;
use stentor_journal::{DatabaseError, ErrorKind};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::connection::{Connection, Hints, get};
use crate::login::{self, LoggedIn};
use crate::settings::{Host, Settings};
use crate::socket::Address;
use crate::{error, schema, statements};

/// State shared by the connections of a member.
pub(crate) struct Connector {
    pub(crate) settings: Settings,
    pub(crate) cluster: String,
    pub(crate) hints: Hints,
    pub(crate) accepts_no_fsync: AtomicBool,
    /// Never held while another lock is taken.
    last_used: Mutex<Option<LastUsed>>,
    has_warned_of_replication: AtomicBool,
}

/// The address of the latest connection. The next one tries it first, or last if a call has failed there: a deposed
/// primary accepts connections and writes, and only never confirms them.
#[derive(Clone)]
struct LastUsed {
    address: Address,
    has_failed: bool,
}

impl Connector {
    pub(crate) fn new(settings: Settings, cluster: &str, hints: Hints) -> Connector {
        Connector {
            settings,
            cluster: cluster.to_owned(),
            hints,
            accepts_no_fsync: AtomicBool::new(false),
            last_used: Mutex::new(None),
            has_warned_of_replication: AtomicBool::new(false),
        }
    }

    /// Fails if the server doesn't flush its commits.
    pub(crate) fn check_fsync(&self, is_on: bool) -> Result<(), DatabaseError> {
        if is_on || self.accepts_no_fsync.load(Ordering::Relaxed) {
            return Ok(());
        }
        let advice = "`fsync` is off: turn it on, or start Stentor with --unsafe-no-fsync";
        Err(DatabaseError::new(ErrorKind::NotDurable, advice))
    }

    /// Tries one address after the other.
    async fn connect(self: Arc<Self>, listens: bool) -> Result<(Connection, Address), DatabaseError> {
        let (mut candidates, mut errors) = (Vec::new(), Vec::new());
        let hosts = &self.settings.hosts;
        for (host, found) in hosts.iter().zip(join_all(hosts.iter().map(|host| self.look_up(host))).await) {
            match found {
                Ok(addresses) => candidates.extend(addresses.into_iter().map(|address| (host, address))),
                Err(error) => errors.push((host.to_string(), error)),
            }
        }
        let last = self.last_used.lock().clone();
        if let Some(last) = &last
            && let Some(place) = candidates.iter().position(|(_, address)| *address == last.address)
        {
            candidates.rotate_left(place + usize::from(last.has_failed));
        }
        for (host, address) in candidates {
            let opened = timeout(self.settings.connect_timeout, self.open(host, &address, listens)).await;
            match opened.unwrap_or_else(|_| Err(self.timed_out("no answer"))) {
                Ok(connection) => {
                    *self.last_used.lock() = Some(LastUsed { address: address.clone(), has_failed: false });
                    return Ok((connection, address));
                }
                Err(error) => errors.push((host.to_string(), error)),
            }
        }
        Err(error::of_all_hosts(errors))
    }

    async fn look_up(&self, host: &Host) -> Result<Vec<Address>, DatabaseError> {
        if let Some(path) = host.socket() {
            return Ok(vec![Address::Unix(path)]);
        }
        if let Some(address) = host.address {
            return Ok(vec![Address::Tcp((address, host.port).into())]);
        }
        let found = timeout(self.settings.connect_timeout, tokio::net::lookup_host((&*host.name, host.port))).await;
        let found = found.map_err(|_| self.timed_out("no address"))?.map_err(error::from_io)?;
        // Name servers rotate their answers, which must not bring the same address to the front each time.
        let mut addresses: Vec<_> = found.collect();
        addresses.sort_unstable();
        addresses.dedup();
        Ok(addresses.into_iter().map(Address::Tcp).collect())
    }

    fn timed_out(&self, what: &str) -> DatabaseError {
        DatabaseError::new(ErrorKind::Unreachable, format!("{what} within {:?}", self.settings.connect_timeout))
    }

    /// Logs in, checks that the server can keep a journal, and creates the tables if they are missing.
    async fn open(&self, host: &Host, address: &Address, listens: bool) -> Result<Connection, DatabaseError> {
        let application = format!("stentor {}", self.cluster);
        let LoggedIn { client, wire, is_encrypted } =
            login::log_in(&self.settings, host, address, &application).await?;
        let process = login::announced_process(&client).await;
        let mut connection = Connection::new(client, wire, self.hints.clone());

        let server = connection.query_one(statements::INSPECT, &[]).await?;
        if get(&server, "is_read_only")? {
            let is_standby = get(&server, "is_standby")?;
            let cause = if is_standby { "it is a standby" } else { "`default_transaction_read_only` is on" };
            return Err(DatabaseError::new(ErrorKind::ReadOnly, cause));
        }
        self.check_fsync(get(&server, "has_fsync")?)?;

        // A pooler would pass the state of the session on to other clients.
        let is_direct = process == Some(get(&server, "process")?) && self.set_up_session(&connection, listens).await?;
        if !is_direct && !get::<bool>(&server, "is_read_committed")? {
            let advice = "set `default_transaction_isolation` to 'read committed' for this user";
            return Err(DatabaseError::new(ErrorKind::Refused, advice));
        }
        if !get::<bool>(&server, "has_tables")? {
            schema::create(&connection).await?;
        }
        schema::check(&mut connection).await?;

        if listens {
            self.warn_of_asynchronous_replication(&mut connection).await;
        }
        if is_direct {
            connection.prepare_statements();
        }
        if self.last_used.lock().as_ref().is_none_or(|last| last.address != *address) {
            tracing::info!(%address, tls = is_encrypted, notifications = is_direct, "connected to PostgreSQL");
        }
        Ok(connection)
    }

    /// Returns false if the server doesn't support the settings or `LISTEN`.
    async fn set_up_session(&self, connection: &Connection, listens: bool) -> Result<bool, DatabaseError> {
        let listen = if listens { format!("LISTEN {}", self.hints.channel) } else { String::new() };
        match connection.run_script(&format!("{}{listen}", statements::SESSION)).await {
            Ok(()) => Ok(true),
            Err(error) if schema::is_unsupported(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// This is no error, since the storage may be replicated, and the standbys only serve reads.
    async fn warn_of_asynchronous_replication(&self, connection: &mut Connection) {
        let row = connection.query_one(statements::IS_ASYNCHRONOUS, &[]).await;
        let is_asynchronous = row.and_then(|row| get(&row, "is_asynchronous")).unwrap_or(false);
        let has_warned = self.has_warned_of_replication.swap(is_asynchronous, Ordering::Relaxed);
        if is_asynchronous && !has_warned {
            tracing::warn!(
                "PostgreSQL replicates asynchronously, so a failover can lose acknowledged writes: set its \
                 synchronous_standby_names"
            );
        }
    }
}

/// Keeps one connection between calls, and opens a new one after a failure.
#[derive(Default)]
pub(crate) struct Slot {
    idle: Option<(Connection, Address)>,
    /// Outlasts a call that is dropped, so that it gets past hosts that don't answer.
    connecting: Option<AbortOnDropHandle<Result<(Connection, Address), DatabaseError>>>,
}

impl Slot {
    pub(crate) fn is_connected(&self) -> bool {
        self.idle.as_ref().is_some_and(|(connection, _)| !connection.is_closed())
    }

    /// Takes the connection out for one call. Cancel safe.
    pub(crate) async fn take<'a>(
        &'a mut self,
        connector: &'a Arc<Connector>,
        listens: bool,
    ) -> Result<InUse<'a>, DatabaseError> {
        let (connection, address) = match self.idle.take().filter(|(connection, _)| !connection.is_closed()) {
            Some(idle) => idle,
            None => {
                let connect = || AbortOnDropHandle::new(tokio::spawn(Arc::clone(connector).connect(listens)));
                let connected = self.connecting.get_or_insert_with(connect).await;
                self.connecting = None;
                connected.map_err(|error| DatabaseError::new(ErrorKind::Other, error))??
            }
        };
        Ok(InUse { connection, slot: self, outcome: Outcome { connector, address, has_failed: true } })
    }
}

/// A connection during a call. Dropping it closes the connection, which may still be busy.
pub(crate) struct InUse<'a> {
    pub(crate) connection: Connection,
    slot: &'a mut Slot,
    outcome: Outcome<'a>,
}

impl InUse<'_> {
    /// Keeps the connection for the next call, unless another one might do better. Returns `result`.
    pub(crate) fn finish<T>(self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        let InUse { connection, slot, mut outcome } = self;
        if result.as_ref().err().is_none_or(|error| matches!(error.kind, ErrorKind::Full | ErrorKind::NotDurable)) {
            outcome.has_failed = false;
            slot.idle = Some((connection, outcome.address.clone()));
        }
        result
    }
}

/// Records how a call has ended, even if it is dropped.
struct Outcome<'a> {
    connector: &'a Connector,
    address: Address,
    has_failed: bool,
}

impl Drop for Outcome<'_> {
    fn drop(&mut self) {
        *self.connector.last_used.lock() =
            Some(LastUsed { address: self.address.clone(), has_failed: self.has_failed });
    }
}
