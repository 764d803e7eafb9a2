//! Finds the primary among the hosts, and keeps connections to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{FutureExt as _, select_ok};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{Connection, Hints, get};
use super::login;
use super::sessions::Sessions;
use super::settings::{Host, Settings};
use super::socket::Address;
use super::{error, schema, statements};
use crate::{DatabaseError, ErrorKind};

/// Time for which only the most promising addresses are tried, as in Happy Eyeballs (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// Length to which the name of the application is cut, so that a tag fits into PostgreSQL's 63 bytes.
const MAX_NAME_BYTES: usize = 52;

/// State shared by the connections of a member.
pub(crate) struct Connector {
    settings: Settings,
    pub(crate) cluster: String,
    pub(crate) hints: Arc<Hints>,
    pub(crate) accepts_no_fsync: AtomicBool,
    /// Random number that distinguishes the sessions of this member from those of others.
    id: u32,
    /// Never held while another lock is taken.
    last_used: Mutex<Option<LastUsed>>,
    has_warned_of_replication: AtomicBool,
}

/// What a connection is for. A member has at most one of each.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Exchanges, messages and notifications.
    Exchanges = 1,
    /// All other calls.
    Maintenance = 2,
}

/// The address of the latest connection. The next connection tries it first, or last if calls have failed there: a
/// deposed primary accepts connections and writes, but never confirms them.
#[derive(Clone)]
struct LastUsed {
    address: Address,
    /// Number of failed calls since the last confirmed exchange. Each lengthens the head start of the other addresses.
    failures: u32,
}

/// One search for the primary.
struct Search<'a> {
    connector: &'a Connector,
    settings: &'a Settings,
    purpose: Purpose,
    errors: Mutex<Vec<(String, DatabaseError)>>,
}

impl Search<'_> {
    /// Tries the chosen addresses of all hosts at once. The first that works wins.
    async fn among(
        &self,
        is_chosen: &(dyn Fn(&Host, &Address) -> bool + Sync),
    ) -> Result<Connection, ()> {
        let hosts = self
            .settings
            .hosts
            .iter()
            .map(|host| self.at(host, is_chosen).boxed());
        select_ok(hosts).await.map(|(found, _)| found)
    }

    async fn at(
        &self,
        host: &Host,
        is_chosen: &(dyn Fn(&Host, &Address) -> bool + Sync),
    ) -> Result<Connection, ()> {
        let mut attempts = Vec::new();
        for address in self.step(host, look_up(host)).await? {
            if is_chosen(host, &address) {
                attempts.push(
                    self.step(
                        host,
                        self.connector
                            .open(self.settings, host, address, self.purpose),
                    )
                    .boxed(),
                );
            }
        }
        if attempts.is_empty() {
            Err(())
        } else {
            select_ok(attempts).await.map(|(found, _)| found)
        }
    }

    /// Limits the time of a step, and records its error.
    async fn step<T>(
        &self,
        host: &Host,
        step: impl Future<Output = Result<T, DatabaseError>>,
    ) -> Result<T, ()> {
        let limit = self.settings.connect_timeout;
        let late = |_| {
            Err(DatabaseError::new(
                ErrorKind::Unreachable,
                format!("no response within {limit:?}"),
            ))
        };
        timeout(limit, step)
            .await
            .unwrap_or_else(late)
            .map_err(|error| self.errors.lock().push((host.to_string(), error)))
    }
}

async fn look_up(host: &Host) -> Result<Vec<Address>, DatabaseError> {
    if let Some(path) = host.socket() {
        return Ok(vec![Address::Unix(path)]);
    }
    if let Some(address) = host.address {
        return Ok(vec![Address::Tcp((address, host.port).into())]);
    }
    let mut found: Vec<_> = tokio::net::lookup_host((&*host.name, host.port))
        .await
        .map_err(error::from_io)?
        .collect();
    found.sort_unstable();
    found.dedup();
    Ok(found.into_iter().map(Address::Tcp).collect())
}

impl Connector {
    pub(crate) fn new(settings: Settings, cluster: &str, hints: Hints) -> Connector {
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

    /// Returns the end of the `application_name` of this member's sessions for a purpose.
    pub(crate) fn tag(&self, purpose: Purpose) -> String {
        format!(" {:08x}/{}", self.id, purpose as u8)
    }

    /// Records that the server has confirmed a commit, so it is the primary.
    pub(crate) fn confirmed(&self) {
        self.last_used
            .lock()
            .iter_mut()
            .for_each(|last| last.failures = 0);
    }

    /// Fails if the server doesn't flush its commits.
    pub(crate) fn check_fsync(&self, is_on: bool) -> Result<(), DatabaseError> {
        if is_on || self.accepts_no_fsync.load(Ordering::Relaxed) {
            return Ok(());
        }
        let advice = "`fsync` is off: turn it on, or start Stentor with --unsafe-no-fsync";
        Err(DatabaseError::new(ErrorKind::NotDurable, advice))
    }

    /// Creates the database, through a connection to the maintenance database `postgres`.
    pub(crate) async fn create_database(&self) -> Result<(), DatabaseError> {
        let mut settings = self.settings.clone();
        let name = std::mem::replace(&mut settings.database, "postgres".to_owned());
        let create = async {
            let mut connection = self.find(&settings, Purpose::Maintenance).await?;
            Sessions::default()
                .sweep_if_due(&mut connection, &self.tag(Purpose::Maintenance))
                .await?;
            schema::create_database(&connection, &name).await
        };
        create.await.map_err(|error| match error.kind {
            ErrorKind::Refused | ErrorKind::Missing => DatabaseError::new(
                ErrorKind::Refused,
                format!(
                    "there is no database {name}: create it, since this user can't ({})",
                    error.cause
                ),
            ),
            _ => error,
        })
    }

    async fn connect(self: Arc<Self>, purpose: Purpose) -> Result<Connection, DatabaseError> {
        let connection = self.find(&self.settings, purpose).await?;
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

    /// Tries the most promising addresses, and also the others unless one of those works soon.
    async fn find(
        &self,
        settings: &Settings,
        purpose: Purpose,
    ) -> Result<Connection, DatabaseError> {
        let last = self.last_used.lock().clone();
        let is_first = |host: &Host, address: &Address| match &last {
            Some(last) => (last.address == *address) == (last.failures == 0),
            None => settings.hosts.first() == Some(host),
        };
        let is_second = |host: &Host, address: &Address| !is_first(host, address);
        let search = Search {
            connector: self,
            settings,
            purpose,
            errors: Mutex::default(),
        };
        let head_start = HEAD_START * last.as_ref().map_or(1, |last| last.failures.max(1));
        let mut first = search.among(&is_first).boxed();
        let second = search.among(&is_second).boxed();
        let found = match timeout(head_start, &mut first).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(())) => second.await,
            Err(_) => select_ok([first, second]).await.map(|(found, _)| found),
        };
        found.map_err(|()| error::of_all_hosts(&search.errors.lock()))
    }

    /// Logs in, and checks that the server can keep a journal.
    async fn open(
        &self,
        settings: &Settings,
        host: &Host,
        address: Address,
        purpose: Purpose,
    ) -> Result<Connection, DatabaseError> {
        let name = settings
            .application_name
            .clone()
            .unwrap_or_else(|| format!("stentor {}", self.cluster));
        let name: String = name
            .chars()
            .filter(|c| matches!(c, ' '..='~'))
            .take(MAX_NAME_BYTES)
            .collect();
        let login = login::log_in(settings, host, &address, &(name + &self.tag(purpose))).await?;
        let process = login::announced_process(&login.client).await;
        let mut connection = Connection::new(login, address, self.hints.clone());

        let server = connection.query_one(statements::INSPECT, &[]).await?;
        if get(&server, "is_read_only")? {
            let is_standby = get(&server, "is_standby")?;
            let cause = if is_standby {
                "it is a standby"
            } else {
                "`default_transaction_read_only` is on"
            };
            return Err(DatabaseError::new(ErrorKind::ReadOnly, cause));
        }
        self.check_fsync(get(&server, "has_fsync")?)?;
        if !settings.accepts_search_path(get(&server, "search_path")?) {
            // Another schema may have another cluster of the same name.
            let advice = "a pooler has dropped `search_path`: set it with `ALTER ROLE` instead";
            return Err(DatabaseError::new(ErrorKind::Refused, advice));
        }

        // The process ids match only without a pooler. Behind one, session settings would leak to other clients.
        if process == Some(get(&server, "process")?) {
            let listen =
                (purpose == Purpose::Exchanges).then(|| format!("LISTEN {}", self.hints.channel));
            connection
                .run_script(&[statements::SESSION, &listen.unwrap_or_default()].concat())
                .await?;
            connection.prepare_statements();
        } else if !get::<bool>(&server, "is_read_committed")? {
            let advice = "set `default_transaction_isolation` to 'read committed' for this user";
            return Err(DatabaseError::new(ErrorKind::Refused, advice));
        }
        if purpose == Purpose::Exchanges {
            self.warn_of_asynchronous_replication(&mut connection).await;
        }
        Ok(connection)
    }

    /// Logs a warning if no standby is synchronous. That isn't an error, since the storage itself may be replicated.
    async fn warn_of_asynchronous_replication(&self, connection: &mut Connection) {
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
pub(crate) struct Slot {
    idle: Option<Connection>,
    /// The attempt to connect outlives a dropped call, so that it eventually gets past unresponsive hosts.
    connecting: Option<AbortOnDropHandle<Result<Connection, DatabaseError>>>,
}

impl Slot {
    pub(crate) fn is_connected(&self) -> bool {
        self.idle
            .as_ref()
            .is_some_and(|connection| !connection.is_closed())
    }

    /// Takes the connection out for one call. Cancel safe.
    pub(crate) async fn take<'a>(
        &'a mut self,
        connector: &'a Arc<Connector>,
        purpose: Purpose,
    ) -> Result<InUse<'a>, DatabaseError> {
        let is_reused = self.is_connected();
        let connection = match self
            .idle
            .take()
            .filter(|connection| !connection.is_closed())
        {
            Some(idle) => idle,
            None => {
                let connect =
                    || AbortOnDropHandle::new(tokio::spawn(Arc::clone(connector).connect(purpose)));
                let connected = self.connecting.get_or_insert_with(connect).await;
                self.connecting = None;
                connected.map_err(|error| DatabaseError::new(ErrorKind::Other, error))??
            }
        };
        // Counts as failed until `finish`: a call that hangs at a deposed primary is dropped, and never gets there.
        let outcome = Outcome {
            connector,
            address: connection.address.clone(),
            has_failed: true,
        };
        Ok(InUse {
            connection,
            is_reused,
            slot: self,
            outcome,
        })
    }
}

/// A connection during a call. Dropping it closes the connection, which may still be busy.
pub(crate) struct InUse<'a> {
    pub(crate) connection: Connection,
    is_reused: bool,
    slot: &'a mut Slot,
    outcome: Outcome<'a>,
}

impl InUse<'_> {
    /// Keeps the connection for the next call, unless the error suggests reconnecting. Returns `result`.
    pub(crate) fn finish<T>(self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        use ErrorKind::{Full, Incomplete, Missing, NotDurable, Unreachable};

        let InUse {
            mut connection,
            is_reused,
            slot,
            mut outcome,
        } = self;
        match result.as_ref().err().map(|error| error.kind) {
            None | Some(Full | NotDurable | Missing | Incomplete) => {
                outcome.has_failed = false;
                connection.has_tables &= result.is_ok();
                slot.idle = Some(connection);
            }
            // An idle connection that was reset doesn't count against the server.
            Some(Unreachable) => outcome.has_failed = !is_reused,
            Some(_) => {}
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
        if let Some(last) = self
            .connector
            .last_used
            .lock()
            .as_mut()
            .filter(|last| last.address == self.address)
        {
            last.failures = last.failures.saturating_add(self.has_failed.into());
        }
    }
}
