//! Runs statements on an open connection, and notices commits that weren't confirmed.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::BytesMut;
use futures::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_postgres::error::DbError;
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{AsyncMessage, Client, Row, Statement};
use tokio_util::task::AbortOnDropHandle;

use super::error;
use super::login::{LoggedIn, Wire};
use super::socket::Address;
use crate::{DatabaseError, DatabaseErrorKind};

/// A prefix for every statement. It makes Pgpool-II send the statement to the primary, and lets other members recognize
/// the session.
pub(crate) const STATEMENT_PREFIX: &str = "/*NO LOAD BALANCE*/ /* stentor */ ";

/// A parameter of a statement.
#[derive(Clone, Copy)]
pub(crate) enum SqlValue<'a> {
    Number(i64),
    Flag(bool),
    Text(&'a str),
    Bytes(&'a [u8]),
    Numbers(&'a [i64]),
    Blobs(&'a [Vec<u8>]),
}

impl SqlValue<'_> {
    fn sql_type(&self) -> Type {
        match self {
            SqlValue::Number(_) => Type::INT8,
            SqlValue::Flag(_) => Type::BOOL,
            SqlValue::Text(_) => Type::TEXT,
            SqlValue::Bytes(_) => Type::BYTEA,
            SqlValue::Numbers(_) => Type::INT8_ARRAY,
            SqlValue::Blobs(_) => Type::BYTEA_ARRAY,
        }
    }
}

impl ToSql for SqlValue<'_> {
    fn to_sql(
        &self,
        sql_type: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        match self {
            SqlValue::Number(number) => number.to_sql(sql_type, out),
            SqlValue::Flag(flag) => flag.to_sql(sql_type, out),
            SqlValue::Text(text) => text.to_sql(sql_type, out),
            SqlValue::Bytes(bytes) => bytes.to_sql(sql_type, out),
            SqlValue::Numbers(numbers) => numbers.to_sql(sql_type, out),
            SqlValue::Blobs(blobs) => blobs.to_sql(sql_type, out),
        }
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl fmt::Debug for SqlValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // tokio-postgres logs parameters, and ours contain the clients' values and password hashes.
        f.write_str("_")
    }
}

/// Returns a column of a result.
pub(crate) fn get<'a, T: FromSql<'a>>(row: &'a Row, column: &str) -> Result<T, DatabaseError> {
    row.try_get(column).map_err(error::from_statement)
}

/// A cluster's channel for `LISTEN` and `NOTIFY`, and the signals that its notifications trigger.
#[derive(Default)]
pub(crate) struct Hints {
    /// Name of the channel. A payload is either a position, or `@` and the id of a member that has new messages.
    pub(crate) channel: String,
    pub(crate) latest_position: watch::Sender<u64>,
    /// Id of this member, as given in the last exchange.
    pub(crate) member: AtomicI64,
    pub(crate) new_messages: Notify,
}

impl Hints {
    /// Triggers the signal that the payload of a notification stands for.
    fn deliver(&self, payload: &str) {
        if let Ok(position) = payload.parse() {
            self.latest_position.send_replace(position);
        } else if payload == format!("@{}", self.member.load(Ordering::Relaxed)) {
            self.new_messages.notify_one();
        }
    }
}

/// A connection after the login. Dropping it closes its socket at once.
pub(crate) struct PostgresConnection {
    pub(crate) address: Address,
    pub(crate) is_encrypted: bool,
    client: Client,
    /// `None` behind a pooler, where the next statement may run in another session.
    prepared: Option<BTreeMap<&'static str, Statement>>,
    /// True if a commit's wait for the standby was cancelled. Set before the statement's result arrives.
    was_wait_cancelled: Arc<AtomicBool>,
    /// True if the tables were checked, and no call has failed since.
    pub(crate) has_tables: bool,
    /// When this connection last looked for abandoned sessions. See `sessions.rs`.
    pub(crate) swept_at: Option<Instant>,
    _task: AbortOnDropHandle<()>,
}

impl PostgresConnection {
    pub(crate) fn new(login: LoggedIn, address: Address, hints: Arc<Hints>) -> PostgresConnection {
        let was_wait_cancelled = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(drive_connection(
            login.wire,
            hints,
            Arc::clone(&was_wait_cancelled),
        ));

        PostgresConnection {
            address,
            is_encrypted: login.is_encrypted,
            client: login.client,
            prepared: None,
            was_wait_cancelled,
            has_tables: false,
            swept_at: None,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Returns whether this connection has a dedicated server session, rather than going through a pooler.
    pub(crate) fn is_direct(&self) -> bool {
        self.prepared.is_some()
    }

    /// Uses prepared statements from now on. Must not be called behind a pooler.
    pub(crate) fn prepare_statements(&mut self) {
        self.prepared = Some(BTreeMap::new());
    }

    /// Runs statements without parameters, in one transaction.
    pub(crate) async fn run_script(&self, sql: &str) -> Result<(), DatabaseError> {
        self.client
            .batch_execute(&[STATEMENT_PREFIX, sql].concat())
            .await
            .map_err(error::from_statement)
    }

    /// Runs a statement in a transaction of its own, and fails if its commit isn't confirmed.
    pub(crate) async fn query(
        &mut self,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        if let Some(prepared) = &mut self.prepared
            && !prepared.contains_key(sql)
        {
            let types: Vec<_> = values.iter().map(SqlValue::sql_type).collect();
            let statement = self
                .client
                .prepare_typed(&[STATEMENT_PREFIX, sql].concat(), &types)
                .await;
            prepared.insert(sql, statement.map_err(error::from_statement)?);
        }

        let rows = self
            .send(sql, values)
            .await
            .map_err(error::from_statement)?;

        // After a cancelled wait for the standby, PostgreSQL reports success although a failover can still undo the
        // commit. Its warning precedes the result on the wire, so the flag is set by now.
        if self.was_wait_cancelled.swap(false, Ordering::SeqCst) {
            return Err(DatabaseError::new(
                DatabaseErrorKind::Unconfirmed,
                "its wait for the standby was cancelled",
            ));
        }
        Ok(rows)
    }

    /// Like [`PostgresConnection::query`], for a statement that always returns a row.
    pub(crate) async fn query_one(
        &mut self,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<Row, DatabaseError> {
        let row = self.query(sql, values).await?.pop();
        row.ok_or_else(|| {
            DatabaseError::new(DatabaseErrorKind::Other, "a statement has returned no row")
        })
    }

    /// Sends a statement, and ignores its result.
    pub(crate) fn send_and_forget(&self, sql: &'static str, values: &[SqlValue<'_>]) {
        // tokio-postgres queues the request on the first poll, and sends it even if the future is then dropped.
        let _ = self.send(sql, values).now_or_never();
    }

    async fn send(
        &self,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        if let Some(prepared) = &self.prepared
            && let Some(statement) = prepared.get(sql)
        {
            let values: Vec<_> = values
                .iter()
                .map(|value| value as &(dyn ToSql + Sync))
                .collect();
            self.client.query(statement, &values).await
        } else {
            let values: Vec<_> = values
                .iter()
                .map(|value| (value as &(dyn ToSql + Sync), value.sql_type()))
                .collect();
            self.client
                .query_typed(&[STATEMENT_PREFIX, sql].concat(), &values)
                .await
        }
    }
}

/// Reads and writes the socket until it is closed.
async fn drive_connection(mut wire: Wire, hints: Arc<Hints>, was_wait_cancelled: Arc<AtomicBool>) {
    let mut has_warned = false;
    while let Some(message) = poll_fn(|cx| wire.poll_message(cx)).await {
        match message {
            Ok(AsyncMessage::Notification(hint)) if hint.channel() == hints.channel => {
                hints.deliver(hint.payload());
            }
            Ok(AsyncMessage::Notice(notice)) if is_cancelled_wait(&notice) => {
                was_wait_cancelled.store(true, Ordering::SeqCst);
            }
            // Only the first warning is logged, since some come with every commit.
            Ok(AsyncMessage::Notice(notice)) if !has_warned => {
                has_warned = true;
                tracing::warn!(warning = notice.message(), "PostgreSQL has sent a warning");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(error = %error::from_statement(error), "a connection to PostgreSQL has ended");
                return;
            }
        }
    }
}

/// Recognizes the warning that a wait for the standby was cancelled. It has no code of its own, and its text depends on
/// the server's language.
fn is_cancelled_wait(notice: &DbError) -> bool {
    notice.routine() == Some("SyncRepWaitForLSN")
        || notice.message().contains("synchronous replication")
}
