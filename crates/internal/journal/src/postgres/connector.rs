//! Finds the primary among the hosts, and keeps connections to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{FutureExt as _, select_ok};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{Hints, PostgresConnection, get};
use super::login;
use super::sessions::Sessions;
use super::settings::{Host, PostgresSettings};
use super::socket::Address;
use super::{error, schema, statements};
use crate::{DatabaseError, DatabaseErrorKind};

/// Time for which only the most promising addresses are tried, as in Happy Eyeballs (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// Length to which the application name is truncated, so that it fits into PostgreSQL's 63 bytes together with the
/// [tag](Connector::tag).
const MAX_NAME_BYTES: usize = 52;
const _: () = assert!(MAX_NAME_BYTES + " 01234567/0".len() <= 63);

/// State shared by the connections of a member.
pub(crate) struct Connector {
    settings: PostgresSettings,
    pub(crate) cluster: String,
    pub(crate) hints: Arc<Hints>,
    pub(crate) accepts_no_fsync: AtomicBool,
    /// Random number that distinguishes the sessions of this member from those of others.
    id: u32,
    /// Never held while another lock is taken.
    last_used: Mutex<Option<LastUsed>>,
    has_warned_of_replication: AtomicBool,
}

/// The kind of calls that a connection serves. A member has at most one connection for each.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// Exchanges, messages and notifications.
    Exchanges = 1,
    /// All other calls.
    Maintenance = 2,
}

/// The address of the most recent connection. The next search tries this address first, unless calls have failed there.
/// In that case it is tried last, since a deposed primary accepts connections and writes, but never confirms them.
#[derive(Clone)]
struct LastUsed {
    address: Address,
    /// Number of failed calls since the last confirmed exchange. Each lengthens the head start of the other addresses.
    failures: u32,
}

/// Determines when a search tries an address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressRank {
    /// The address is tried at once.
    Preferred,
    /// The address is tried once the preferred ones have failed, or have used up their head start.
    Fallback,
}

/// One search for the primary.
struct PrimarySearch<'a> {
    connector: &'a Connector,
    settings: &'a PostgresSettings,
    purpose: ConnectionPurpose,
    last_used: Option<LastUsed>,
    /// The failures so far, by host. Methods that return `Err(())` have added their errors here.
    errors: Mutex<Vec<(String, DatabaseError)>>,
}

impl PrimarySearch<'_> {
    /// Tries the preferred addresses first. Tries the others too once the preferred ones have failed or used up their
    /// head start.
    async fn run(&self) -> Result<PostgresConnection, DatabaseError> {
        let failures = self.last_used.as_ref().map_or(0, |last| last.failures);
        let head_start = HEAD_START * failures.max(1);

        let mut preferred = self.try_hosts(AddressRank::Preferred).boxed();
        let fallback = self.try_hosts(AddressRank::Fallback).boxed();
        let connection = match timeout(head_start, &mut preferred).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(())) => fallback.await,
            Err(_) => select_ok([preferred, fallback])
                .await
                .map(|(connection, _)| connection),
        };

        connection.map_err(|()| error::of_all_hosts(&self.errors.lock()))
    }

    fn rank(&self, host: &Host, address: &Address) -> AddressRank {
        let is_preferred = match &self.last_used {
            None => self.settings.hosts.first() == Some(host),
            Some(last) if last.failures == 0 => *address == last.address,
            Some(last) => *address != last.address,
        };
        if is_preferred {
            AddressRank::Preferred
        } else {
            AddressRank::Fallback
        }
    }

    /// Tries the addresses of this rank on all hosts at once. The first that works wins.
    async fn try_hosts(&self, rank: AddressRank) -> Result<PostgresConnection, ()> {
        let hosts = self.settings.hosts.iter();
        let attempts = hosts.map(|host| self.try_host(host, rank).boxed());
        select_ok(attempts).await.map(|(connection, _)| connection)
    }

    async fn try_host(&self, host: &Host, rank: AddressRank) -> Result<PostgresConnection, ()> {
        let mut attempts = Vec::new();
        for address in self.run_step(host, resolve_host(host)).await? {
            if self.rank(host, &address) == rank {
                let opening = self
                    .connector
                    .open(self.settings, host, address, self.purpose);
                attempts.push(self.run_step(host, opening).boxed());
            }
        }

        // `select_ok` panics if it is given no futures.
        if attempts.is_empty() {
            return Err(());
        }
        select_ok(attempts).await.map(|(connection, _)| connection)
    }

    /// Runs a name lookup or a login under the connect timeout. Adds any error to `self.errors`.
    async fn run_step<T>(
        &self,
        host: &Host,
        step: impl Future<Output = Result<T, DatabaseError>>,
    ) -> Result<T, ()> {
        let time_limit = self.settings.connect_timeout;
        let error = match timeout(time_limit, step).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => DatabaseError::new(
                DatabaseErrorKind::Unreachable,
                format!("no response within {time_limit:?}"),
            ),
        };

        self.errors.lock().push((host.to_string(), error));
        Err(())
    }
}

async fn resolve_host(host: &Host) -> Result<Vec<Address>, DatabaseError> {
    if let Some(path) = host.socket() {
        return Ok(vec![Address::Unix(path)]);
    }
    if let Some(address) = host.address {
        return Ok(vec![Address::Tcp((address, host.port).into())]);
    }

    let mut addresses: Vec<_> = tokio::net::lookup_host((&*host.name, host.port))
        .await
        .map_err(error::from_io)?
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    Ok(addresses.into_iter().map(Address::Tcp).collect())
}

impl Connector {
    pub(crate) fn new(settings: PostgresSettings, cluster: &str, hints: Hints) -> Connector {
        Connector {
            settings,
            cluster: cluster.to_owned(),
            hints: Arc::new(hints),
            accepts_no_fsync: AtomicBool::new(false),
            id: rand::random(),
            last_used: Mutex::new(None),
            has_warned_of_replication: AtomicBool::new(false),
        }
    }

    /// Returns the suffix of `application_name` that identifies this member's sessions for `purpose`.
    pub(crate) fn tag(&self, purpose: ConnectionPurpose) -> String {
        format!(" {:08x}/{}", self.id, purpose as u8)
    }

    /// Resets the failure count of the current address: a server that confirms a commit is the primary.
    pub(crate) fn record_confirmed_commit(&self) {
        if let Some(last) = &mut *self.last_used.lock() {
            last.failures = 0;
        }
    }

    /// Fails if the server doesn't flush its commits.
    pub(crate) fn check_fsync(&self, is_on: bool) -> Result<(), DatabaseError> {
        if is_on || self.accepts_no_fsync.load(Ordering::Relaxed) {
            return Ok(());
        }

        let advice = "`fsync` is off: turn it on, or start Stentor with --unsafe-no-fsync";
        Err(DatabaseError::new(DatabaseErrorKind::NotDurable, advice))
    }

    /// Creates the database, through a connection to the maintenance database `postgres`.
    pub(crate) async fn create_database(&self) -> Result<(), DatabaseError> {
        let mut settings = self.settings.clone();
        let name = std::mem::replace(&mut settings.database, "postgres".to_owned());

        let create = async {
            let mut connection = self
                .find_primary(&settings, ConnectionPurpose::Maintenance)
                .await?;
            Sessions::default()
                .sweep_if_due(&mut connection, &self.tag(ConnectionPurpose::Maintenance))
                .await?;
            schema::create_database(&connection, &name).await
        };

        create.await.map_err(|error| match error.kind {
            DatabaseErrorKind::Refused | DatabaseErrorKind::Missing => DatabaseError::new(
                DatabaseErrorKind::Refused,
                format!(
                    "there is no database {name}: create it, since this user can't ({})",
                    error.cause
                ),
            ),
            _ => error,
        })
    }

    /// Connects to the primary, and remembers its address for the next search.
    async fn connect(
        self: Arc<Self>,
        purpose: ConnectionPurpose,
    ) -> Result<PostgresConnection, DatabaseError> {
        let connection = self.find_primary(&self.settings, purpose).await?;

        let address = &connection.address;
        let mut last = self.last_used.lock();
        if last.as_ref().is_none_or(|last| last.address != *address) {
            *last = Some(LastUsed {
                address: address.clone(),
                failures: 0,
            });
            drop(last);

            let notifications = connection.is_direct();
            tracing::info!(%address, tls = connection.is_encrypted, notifications, "connected to PostgreSQL");
        }
        Ok(connection)
    }

    /// Searches the hosts for the primary.
    async fn find_primary(
        &self,
        settings: &PostgresSettings,
        purpose: ConnectionPurpose,
    ) -> Result<PostgresConnection, DatabaseError> {
        let last_used = self.last_used.lock().clone();
        let search = PrimarySearch {
            connector: self,
            settings,
            purpose,
            last_used,
            errors: Mutex::default(),
        };
        search.run().await
    }

    /// Logs in, and checks that the server can keep a journal.
    async fn open(
        &self,
        settings: &PostgresSettings,
        host: &Host,
        address: Address,
        purpose: ConnectionPurpose,
    ) -> Result<PostgresConnection, DatabaseError> {
        let application = self.application_name(settings, purpose);
        let login = login::log_in(settings, host, &address, &application).await?;
        let announced_process = login::announced_process(&login.client).await;
        let mut connection = PostgresConnection::new(login, address, self.hints.clone());

        let server_info = connection.query_one(statements::INSPECT, &[]).await?;
        self.check_server(settings, &server_info)?;

        // The process ids match only without a pooler. Behind one, session settings would leak to other clients.
        if announced_process == Some(get(&server_info, "process")?) {
            let mut script = statements::SESSION.to_owned();
            if purpose == ConnectionPurpose::Exchanges {
                script.extend(["LISTEN ", &self.hints.channel]);
            }
            connection.run_script(&script).await?;
            connection.prepare_statements();
        } else if !get::<bool>(&server_info, "is_read_committed")? {
            let advice = "set `default_transaction_isolation` to 'read committed' for this user";
            return Err(DatabaseError::new(DatabaseErrorKind::Refused, advice));
        }

        if purpose == ConnectionPurpose::Exchanges {
            self.warn_of_asynchronous_replication(&mut connection).await;
        }
        Ok(connection)
    }

    /// Returns the name of a session: printable ASCII that ends with the [tag](Connector::tag).
    fn application_name(&self, settings: &PostgresSettings, purpose: ConnectionPurpose) -> String {
        let name = match &settings.application_name {
            Some(name) => name.clone(),
            None => format!("stentor {}", self.cluster),
        };

        let printable = name.chars().filter(|c| matches!(c, ' '..='~'));
        let shortened: String = printable.take(MAX_NAME_BYTES).collect();
        shortened + &self.tag(purpose)
    }

    /// Checks that the server takes durable writes in the right schema, given the result of [`statements::INSPECT`].
    fn check_server(
        &self,
        settings: &PostgresSettings,
        server_info: &Row,
    ) -> Result<(), DatabaseError> {
        if get(server_info, "is_read_only")? {
            let cause = if get(server_info, "is_standby")? {
                "it is a standby"
            } else {
                "`default_transaction_read_only` is on"
            };
            return Err(DatabaseError::new(DatabaseErrorKind::ReadOnly, cause));
        }

        self.check_fsync(get(server_info, "has_fsync")?)?;

        if !settings.accepts_search_path(get(server_info, "search_path")?) {
            // Another schema may have another cluster of the same name.
            let advice = "a pooler has dropped `search_path`: set it with `ALTER ROLE` instead";
            return Err(DatabaseError::new(DatabaseErrorKind::Refused, advice));
        }
        Ok(())
    }

    /// Logs a warning if no standby is synchronous. That isn't an error, since the storage itself may be replicated.
    async fn warn_of_asynchronous_replication(&self, connection: &mut PostgresConnection) {
        let row = connection.query_one(statements::IS_ASYNCHRONOUS, &[]).await;
        let is_asynchronous = row
            .and_then(|row| get(&row, "is_asynchronous"))
            .unwrap_or(false);

        let has_warned = self
            .has_warned_of_replication
            .swap(is_asynchronous, Ordering::Relaxed);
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
pub(crate) struct PostgresSlot {
    idle: Option<PostgresConnection>,
    /// The running attempt to connect. It outlives a dropped call, so that it eventually gets past unresponsive hosts.
    connecting: Option<AbortOnDropHandle<Result<PostgresConnection, DatabaseError>>>,
}

impl PostgresSlot {
    pub(crate) fn is_connected(&self) -> bool {
        self.idle
            .as_ref()
            .is_some_and(|connection| !connection.is_closed())
    }

    /// Takes the connection out for one call. Cancel safe.
    pub(crate) async fn take<'a>(
        &'a mut self,
        connector: &'a Arc<Connector>,
        purpose: ConnectionPurpose,
    ) -> Result<ConnectionInUse<'a>, DatabaseError> {
        let is_reused = self.is_connected();
        let connection = match self.idle.take().filter(|idle| !idle.is_closed()) {
            Some(idle) => idle,
            None => self.connect(connector, purpose).await?,
        };

        // The call counts as failed until `finish` says otherwise. A call that hangs at a deposed primary is dropped,
        // and never reaches `finish`.
        let failure_recorder = FailureRecorder {
            connector,
            address: connection.address.clone(),
            has_failed: true,
        };
        Ok(ConnectionInUse {
            connection,
            is_reused,
            slot: self,
            failure_recorder,
        })
    }

    /// Opens a connection, resuming the attempt of a dropped call if there is one. Cancel safe.
    async fn connect(
        &mut self,
        connector: &Arc<Connector>,
        purpose: ConnectionPurpose,
    ) -> Result<PostgresConnection, DatabaseError> {
        let attempt = self.connecting.get_or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(Arc::clone(connector).connect(purpose)))
        });
        let joined = attempt.await;

        self.connecting = None;
        joined.map_err(|error| DatabaseError::new(DatabaseErrorKind::Other, error))?
    }
}

/// A connection during a call. Dropping it closes the connection, which may still be busy.
pub(crate) struct ConnectionInUse<'a> {
    pub(crate) connection: PostgresConnection,
    is_reused: bool,
    slot: &'a mut PostgresSlot,
    failure_recorder: FailureRecorder<'a>,
}

impl ConnectionInUse<'_> {
    /// Keeps the connection for the next call, unless the error suggests reconnecting. Returns `result`.
    pub(crate) fn finish<T>(self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        use DatabaseErrorKind::{Full, Incomplete, Missing, NotDurable, Unreachable};

        let ConnectionInUse {
            mut connection,
            is_reused,
            slot,
            mut failure_recorder,
        } = self;

        match result.as_ref().err().map(|error| error.kind) {
            None | Some(Full | NotDurable | Missing | Incomplete) => {
                failure_recorder.has_failed = false;
                connection.has_tables &= result.is_ok();
                slot.idle = Some(connection);
            }
            // An idle connection that was reset doesn't count against the server.
            Some(Unreachable) => failure_recorder.has_failed = !is_reused,
            Some(_) => {}
        }
        result
    }
}

/// Counts a failed call in [`LastUsed::failures`]. It does so on drop, so that cancelled calls count too.
struct FailureRecorder<'a> {
    connector: &'a Connector,
    address: Address,
    has_failed: bool,
}

impl Drop for FailureRecorder<'_> {
    fn drop(&mut self) {
        if self.has_failed
            && let Some(last) = &mut *self.connector.last_used.lock()
            && last.address == self.address
        {
            last.failures = last.failures.saturating_add(1);
        }
    }
}
