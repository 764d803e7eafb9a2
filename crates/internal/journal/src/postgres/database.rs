//! Implements [`Database`] with the statements of `statements.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aws_lc_rs::digest;
use bytes::{Buf as _, Bytes};
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::Instant;
use tokio_postgres::Row;

use super::connection::{Hints, PostgresConnection, SqlValue, get};
use super::connector::{ConnectionPurpose, Connector, PostgresSlot};
use super::sessions::Sessions;
use super::settings::PostgresSettings;
use super::{schema, statements};
use crate::{
    Database, DatabaseCall, DatabaseError, DatabaseErrorKind, Exchange, Head, Heartbeat,
    JournalPlace, JournalSnapshot, Response, RowBatch,
};

/// Idle time after which the maintenance connection is closed.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Maximum number of rows and chunks that one call deletes. Each row or chunk may have megabytes.
const TRIM_ROWS: i64 = 256;
const TRIM_CHUNKS: i64 = 32;

/// The journal of one cluster in PostgreSQL.
///
/// It has one connection for exchanges and messages, and opens a second one for all other calls (maintenance). Dropping
/// a call closes its connection, and the next connection ends the abandoned session. Calls need a tokio runtime.
pub struct Postgres {
    connector: Arc<Connector>,
    sessions: Sessions,
    /// Lock order: `exchanges`, then `maintenance`.
    exchanges: Mutex<PostgresSlot>,
    maintenance: Mutex<MaintenanceSlot>,
}

/// The connection for all calls other than exchanges and messages.
#[derive(Default)]
struct MaintenanceSlot {
    slot: PostgresSlot,
    /// Start time of the latest call.
    used_at: Option<Instant>,
}

/// A cluster that has a journal in the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Name of the cluster.
    pub name: String,
    /// True if a member has found that confirmed rows are missing, or if the head is missing.
    pub is_lost: bool,
    /// [`Head::disagreements`].
    pub disagreements: Bytes,
    /// Number of its stored rows.
    pub rows: u64,
    /// Size of its rows and snapshots, without PostgreSQL's overhead.
    pub bytes: u64,
}

impl Postgres {
    /// Returns the journal of the cluster with this name. The first call connects.
    pub fn new(settings: PostgresSettings, cluster: &str) -> Postgres {
        let hints = Hints {
            channel: channel_name(cluster),
            ..Hints::default()
        };
        let connector = Arc::new(Connector::new(settings, cluster, hints));

        Postgres {
            connector,
            sessions: Sessions::default(),
            exchanges: Mutex::default(),
            maintenance: Mutex::default(),
        }
    }

    /// Sets whether to use a server whose setting `fsync` is off. By default, that fails with
    /// [`DatabaseErrorKind::NotDurable`].
    #[must_use]
    pub fn accept_no_fsync(self, accepts: bool) -> Postgres {
        self.connector
            .accepts_no_fsync
            .store(accepts, Ordering::Relaxed);
        self
    }

    /// Lists all clusters of the database, in the order of their names. Has no time limit, and is cancel safe.
    pub fn clusters(&self) -> DatabaseCall<'_, Vec<ClusterInfo>> {
        Box::pin(async move {
            match self.query(statements::CLUSTERS, &[]).await {
                Err(error) if error.kind == DatabaseErrorKind::Missing => Ok(Vec::new()),
                rows => rows?.iter().map(decode_cluster_info).collect(),
            }
        })
    }

    fn cluster_param(&self) -> SqlValue<'_> {
        SqlValue::Text(&self.connector.cluster)
    }

    /// Locks the connection for exchanges. Closes the maintenance connection if it is idle, or may still lead to a
    /// former primary.
    async fn lock_exchange_slot(&self) -> MutexGuard<'_, PostgresSlot> {
        let slot = self.exchanges.lock().await;
        if let Ok(mut maintenance) = self.maintenance.try_lock()
            && let Some(used_at) = maintenance.used_at
            && (!slot.is_connected() || used_at.elapsed() > IDLE_TIME)
        {
            *maintenance = MaintenanceSlot::default();
        }
        slot
    }

    /// Runs a statement on the maintenance connection.
    async fn query(
        &self,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let MaintenanceSlot { slot, used_at } = &mut *self.maintenance.lock().await;
        *used_at = Some(Instant::now());
        self.query_in(slot, ConnectionPurpose::Maintenance, sql, values)
            .await
    }

    async fn query_in(
        &self,
        slot: &mut PostgresSlot,
        purpose: ConnectionPurpose,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let mut call = slot.take(&self.connector, purpose).await?;
        let rows = match self.prepare_connection(&mut call.connection, purpose).await {
            Ok(()) => call.connection.query(sql, values).await,
            Err(error) => Err(error),
        };
        call.finish(rows)
    }

    /// Ends abandoned sessions and checks the tables, if either is due. Runs before each call.
    async fn prepare_connection(
        &self,
        connection: &mut PostgresConnection,
        purpose: ConnectionPurpose,
    ) -> Result<(), DatabaseError> {
        // Sweep first, since abandoned sessions may have locked the tables.
        self.sessions
            .sweep_if_due(connection, &self.connector.tag(purpose))
            .await?;

        if !connection.has_tables {
            schema::check(connection).await?;
            connection.has_tables = true;
        }
        Ok(())
    }

    /// Creates the tables, and the database if that is missing too.
    async fn create_tables(&self) -> Result<(), DatabaseError> {
        let MaintenanceSlot { slot, .. } = &mut *self.maintenance.lock().await;

        // Connecting shows whether the database exists.
        match slot
            .take(&self.connector, ConnectionPurpose::Maintenance)
            .await
        {
            Ok(call) => call.finish(Ok(()))?,
            Err(error) if error.kind == DatabaseErrorKind::Missing => {
                self.connector.create_database().await?
            }
            Err(error) => return Err(error),
        }

        let call = slot
            .take(&self.connector, ConnectionPurpose::Maintenance)
            .await?;
        let created = schema::create(&call.connection).await;
        call.finish(created)
    }

    /// Runs a statement that counts its changes, and returns whether there were any. The cluster's name is passed as
    /// `$1`, followed by `values`.
    async fn execute_change(
        &self,
        sql: &'static str,
        values: &[SqlValue<'_>],
    ) -> Result<bool, DatabaseError> {
        let values = [&[self.cluster_param()], values].concat();
        match self.query(sql, &values).await?.first() {
            Some(row) => Ok(get_u64(row, "changed")? > 0),
            None => Ok(false),
        }
    }

    async fn exchange_on(
        &self,
        connection: &mut PostgresConnection,
        exchange: &Exchange,
    ) -> Result<Response, DatabaseError> {
        self.prepare_connection(connection, ConnectionPurpose::Exchanges)
            .await?;

        let values = self.exchange_parameters(connection, exchange);
        let row = connection.query_one(statements::EXCHANGE, &values).await?;
        let mut response = self.accept_exchange(&row)?;
        let end_position = response.head.end.position;

        if response.has_appended
            && let Some(append) = &exchange.append
            && append.notifies_peers
        {
            let channel = SqlValue::Text(&self.connector.hints.channel);
            let position = end_position.to_string();
            connection.send_and_forget(statements::NOTIFY, &[channel, SqlValue::Text(&position)]);
        }

        // The exchange's commit confirmed all rows up to `end_position`. Read them in a second statement, which holds
        // no lock, and leave out the row that was just appended.
        let last_position = end_position.saturating_sub(response.has_appended.into());
        if last_position > exchange.after && exchange.max_rows > 0 {
            response.rows = self
                .read_rows(connection, exchange, &response, last_position)
                .await?;
        }
        Ok(response)
    }

    /// Returns the parameters of [`statements::EXCHANGE`].
    fn exchange_parameters<'a>(
        &'a self,
        connection: &PostgresConnection,
        exchange: &'a Exchange,
    ) -> [SqlValue<'a>; 10] {
        let append = exchange.append.as_ref();
        // Behind a pooler, no notification announces new messages.
        let looks_for_messages = exchange.lists_members || !connection.is_direct();

        [
            self.cluster_param(),
            id_param(exchange.member),
            number_param(exchange.sequence),
            SqlValue::Bytes(&exchange.status),
            SqlValue::Flag(append.is_some()),
            id_param(append.map_or(0, |append| append.server)),
            number_param(append.map_or(0, |append| append.batch.digest % JournalPlace::MODULUS)),
            SqlValue::Bytes(append.map_or(&[], |append| &append.batch.data)),
            SqlValue::Flag(exchange.lists_members),
            SqlValue::Flag(looks_for_messages),
        ]
    }

    /// Checks and decodes the result of [`statements::EXCHANGE`], and signals new messages. The response has no rows
    /// yet.
    fn accept_exchange(&self, row: &Row) -> Result<Response, DatabaseError> {
        self.connector.check_fsync(get(row, "has_fsync")?)?;
        let head = decode_head(row)?;
        if !get::<bool>(row, "is_stored")? {
            return Err(DatabaseError::new(
                DatabaseErrorKind::Other,
                "another call has changed the heartbeat of this member",
            ));
        }

        // This must follow the check above. A statement that has stored nothing doesn't wait for the standby, so it
        // succeeds on a deposed primary too.
        self.connector.record_confirmed_commit();

        if get(row, "has_messages")? {
            self.new_messages().notify_one();
        }

        Ok(Response {
            server: get_u64(row, "server")?,
            tables: get::<i64>(row, "tables")?.cast_unsigned(),
            head,
            has_appended: get(row, "has_appended")?,
            rows: Vec::new(),
            heartbeats: decode_heartbeats(row)?,
        })
    }

    /// Reads the rows that an exchange asks for, up to `last_position`.
    async fn read_rows(
        &self,
        connection: &mut PostgresConnection,
        exchange: &Exchange,
        response: &Response,
        last_position: u64,
    ) -> Result<Vec<crate::Row>, DatabaseError> {
        let snapshot = response.head.snapshot.as_ref();
        let values = [
            self.cluster_param(),
            number_param(exchange.after),
            number_param(last_position),
            number_param(exchange.max_rows.into()),
            number_param(exchange.max_bytes.into()),
            SqlValue::Bytes(&response.head.label),
            number_param(snapshot.map_or(0, |snapshot| snapshot.place.position)),
        ];

        let mut rows = Vec::new();
        for row in connection.query(statements::READ_ROWS, &values).await? {
            // Another server may lack rows or have different ones, which must not count as a fault of the journal.
            if get_u64(&row, "server")? != response.server {
                let advice = "another server has served a read: make the pooler send all statements to the primary";
                return Err(DatabaseError::new(DatabaseErrorKind::Other, advice));
            }

            // If no journal row matches, the result is a single row without data.
            if let Some(data) = get::<Option<&[u8]>>(&row, "data")? {
                rows.push(crate::Row {
                    place: get_place(&row, "position", "checksum")?,
                    data: Bytes::copy_from_slice(data),
                });
            }
        }
        Ok(rows)
    }
}

impl Database for Postgres {
    fn exchange(&self, exchange: Exchange) -> DatabaseCall<'_, Response> {
        Box::pin(async move {
            let mut slot = self.lock_exchange_slot().await;
            let member = exchange.member.cast_signed();
            self.connector.hints.member.store(member, Ordering::Relaxed);

            let mut call = slot
                .take(&self.connector, ConnectionPurpose::Exchanges)
                .await?;
            let response = self.exchange_on(&mut call.connection, &exchange).await;
            call.finish(response)
        })
    }

    fn send_and_receive(
        &self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> DatabaseCall<'_, Vec<Bytes>> {
        Box::pin(async move {
            let (receivers, messages): (Vec<_>, Vec<_>) = outgoing
                .into_iter()
                .map(|(to, messages)| (to.cast_signed(), messages))
                .unzip();
            let channel = SqlValue::Text(&self.connector.hints.channel);
            let values = [
                self.cluster_param(),
                id_param(member),
                SqlValue::Numbers(&receivers),
                SqlValue::Blobs(&messages),
                channel,
            ];

            let mut slot = self.lock_exchange_slot().await;
            let rows = self
                .query_in(
                    &mut slot,
                    ConnectionPurpose::Exchanges,
                    statements::SEND_AND_RECEIVE,
                    &values,
                )
                .await?;
            rows.iter().map(|row| get_bytes(row, "data")).collect()
        })
    }

    fn new_messages(&self) -> &Notify {
        &self.connector.hints.new_messages
    }

    fn warning(&self) -> Option<String> {
        self.sessions.warning.lock().clone()
    }

    fn hints(&self) -> watch::Receiver<u64> {
        self.connector.hints.latest_position.subscribe()
    }

    fn forget(&self, member: u64) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            self.execute_change(statements::FORGET, &[id_param(member)])
                .await
                .map(drop)
        })
    }

    fn create(&self, label: Bytes) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            let values = [SqlValue::Bytes(&label)];
            match self.execute_change(statements::CREATE, &values).await {
                Err(error) if error.kind == DatabaseErrorKind::Missing => {
                    self.create_tables().await?;
                    self.execute_change(statements::CREATE, &values)
                        .await
                        .map(drop)
                }
                created => created.map(drop),
            }
        })
    }

    fn delete(&self) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            self.execute_change(statements::DELETE, &[]).await?;
            self.execute_change(statements::DELETE_REST, &[])
                .await
                .map(drop)
        })
    }

    fn mark_lost(&self, label: Bytes) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            self.execute_change(statements::MARK_LOST, &[SqlValue::Bytes(&label)])
                .await
                .map(drop)
        })
    }

    fn swap_disagreements(&self, label: Bytes, old: Bytes, new: Bytes) -> DatabaseCall<'_, bool> {
        Box::pin(async move {
            let values = [
                SqlValue::Bytes(&label),
                SqlValue::Bytes(&old),
                SqlValue::Bytes(&new),
            ];
            self.execute_change(statements::SWAP_DISAGREEMENTS, &values)
                .await
        })
    }

    fn reopen(&self, old: Bytes, new: Bytes, batch: RowBatch) -> DatabaseCall<'_, bool> {
        Box::pin(async move {
            let digest = number_param(batch.digest % JournalPlace::MODULUS);
            let data = SqlValue::Bytes(&batch.data);
            let values = [SqlValue::Bytes(&old), SqlValue::Bytes(&new), digest, data];
            self.execute_change(statements::REOPEN, &values).await
        })
    }

    fn start_snapshot(&self, snapshot: u64) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            self.execute_change(statements::START_SNAPSHOT, &[id_param(snapshot)])
                .await
                .map(drop)
        })
    }

    fn write_chunk(&self, snapshot: u64, number: u32, data: Bytes) -> DatabaseCall<'_, ()> {
        Box::pin(async move {
            let values = [
                id_param(snapshot),
                number_param(number.into()),
                SqlValue::Bytes(&data),
            ];
            self.execute_change(statements::WRITE_CHUNK, &values)
                .await
                .map(drop)
        })
    }

    fn read_chunk(&self, snapshot: u64, number: u32) -> DatabaseCall<'_, Option<Bytes>> {
        Box::pin(async move {
            let values = [
                self.cluster_param(),
                id_param(snapshot),
                number_param(number.into()),
            ];
            let rows = self.query(statements::READ_CHUNK, &values).await?;
            rows.first().map(|row| get_bytes(row, "data")).transpose()
        })
    }

    fn publish_snapshot(&self, snapshot: JournalSnapshot) -> DatabaseCall<'_, bool> {
        Box::pin(async move {
            let values = [
                id_param(snapshot.id),
                number_param(snapshot.place.position),
                number_param(snapshot.place.checksum),
                number_param(snapshot.chunks.into()),
                SqlValue::Bytes(&snapshot.summary),
            ];
            self.execute_change(statements::PUBLISH_SNAPSHOT, &values)
                .await
        })
    }

    fn trim(&self, through: u64) -> DatabaseCall<'_, bool> {
        Box::pin(async move {
            let values = [
                self.cluster_param(),
                number_param(through),
                SqlValue::Number(TRIM_ROWS),
                SqlValue::Number(TRIM_CHUNKS),
            ];

            match self.query(statements::TRIM, &values).await?.first() {
                Some(row) => get(row, "has_more"),
                None => Ok(false),
            }
        })
    }
}

/// Returns the channel for a cluster's notifications. It is named by a hash, since the name of a
/// channel has at most 63 bytes.
fn channel_name(cluster: &str) -> String {
    let hash = digest::digest(&digest::SHA256, cluster.as_bytes());
    let key = hash.as_ref().get_u64();
    format!("stentor_{key:016x}")
}

/// Converts an id to a `bigint`. The result may be negative, which is harmless since ids are only tested for equality.
fn id_param(id: u64) -> SqlValue<'static> {
    SqlValue::Number(id.cast_signed())
}

/// Converts a number to a `bigint`, preserving order. Saturates at `i64::MAX`.
fn number_param(count: u64) -> SqlValue<'static> {
    SqlValue::Number(count.try_into().unwrap_or(i64::MAX))
}

fn get_u64(row: &Row, column: &str) -> Result<u64, DatabaseError> {
    get(row, column).map(i64::cast_unsigned)
}

fn get_bytes(row: &Row, column: &str) -> Result<Bytes, DatabaseError> {
    get(row, column).map(Bytes::copy_from_slice)
}

fn get_place(row: &Row, position: &str, checksum: &str) -> Result<JournalPlace, DatabaseError> {
    Ok(JournalPlace {
        position: get_u64(row, position)?,
        checksum: get_u64(row, checksum)?,
    })
}

fn decode_cluster_info(row: &Row) -> Result<ClusterInfo, DatabaseError> {
    Ok(ClusterInfo {
        name: get(row, "cluster")?,
        is_lost: get(row, "is_lost")?,
        disagreements: get_bytes(row, "disagreements")?,
        rows: get_u64(row, "count")?,
        bytes: get_u64(row, "bytes")?,
    })
}

fn decode_head(row: &Row) -> Result<Head, DatabaseError> {
    // The head is joined with `LEFT JOIN`, so its columns are null if it doesn't exist.
    let Some(is_lost) = get(row, "is_lost")? else {
        return Err(DatabaseError::new(
            DatabaseErrorKind::Missing,
            "stentor_heads has no row for it",
        ));
    };

    let snapshot = match get::<Option<i64>>(row, "snapshot_id")? {
        Some(id) => Some(JournalSnapshot {
            id: id.cast_unsigned(),
            place: get_place(row, "snapshot_position", "snapshot_checksum")?,
            chunks: get_u64(row, "snapshot_chunks")?
                .try_into()
                .unwrap_or(u32::MAX),
            summary: get_bytes(row, "snapshot_summary")?,
        }),
        None => None,
    };

    Ok(Head {
        label: get_bytes(row, "label")?,
        end: get_place(row, "position", "checksum")?,
        is_lost,
        disagreements: get_bytes(row, "disagreements")?,
        snapshot,
    })
}

fn decode_heartbeats(row: &Row) -> Result<Vec<Heartbeat>, DatabaseError> {
    let members = get::<Option<Vec<i64>>>(row, "members")?.unwrap_or_default();
    let statuses = get::<Option<Vec<&[u8]>>>(row, "statuses")?.unwrap_or_default();

    let mut heartbeats = Vec::with_capacity(members.len());
    for (member, status) in members.into_iter().zip(statuses) {
        heartbeats.push(Heartbeat {
            member: member.cast_unsigned(),
            status: Bytes::copy_from_slice(status),
        });
    }
    Ok(heartbeats)
}
