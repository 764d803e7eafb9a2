//! Implements [`Database`] with the statements of `statements.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aws_lc_rs::digest;
use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::Instant;
use tokio_postgres::Row;

use super::connection::{Connection, Hints, Value, get};
use super::connector::{Connector, Purpose, Slot};
use super::sessions::Sessions;
use super::settings::Settings;
use super::{schema, statements};
use crate::{
    Batch, Call, Database, DatabaseError, ErrorKind, Exchange, Head, Heartbeat, Place, Response,
    Snapshot,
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
    /// Lock order: this, then `maintenance`.
    exchanges: Mutex<Slot>,
    /// The connection for all other calls, and the start time of its latest call.
    maintenance: Mutex<(Slot, Option<Instant>)>,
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
    pub fn new(settings: Settings, cluster: &str) -> Postgres {
        // The name of a channel has at most 63 bytes.
        let hash = digest::digest(&digest::SHA256, cluster.as_bytes());
        let key = hash
            .as_ref()
            .iter()
            .take(8)
            .fold(0, |number, byte| number << 8 | u64::from(*byte));
        let hints = Hints {
            channel: format!("stentor_{key:016x}"),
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
    /// [`ErrorKind::NotDurable`].
    #[must_use]
    pub fn accept_no_fsync(self, accepts: bool) -> Postgres {
        self.connector
            .accepts_no_fsync
            .store(accepts, Ordering::Relaxed);
        self
    }

    /// Lists all clusters of the database, in the order of their names. Has no time limit, and is cancel safe.
    pub fn clusters(&self) -> Call<'_, Vec<ClusterInfo>> {
        let cluster = |row: &Row| {
            Ok(ClusterInfo {
                name: get(row, "cluster")?,
                is_lost: get(row, "is_lost")?,
                disagreements: bytes(row, "disagreements")?,
                rows: number(row, "count")?,
                bytes: number(row, "bytes")?,
            })
        };
        Box::pin(async move {
            match self.query(statements::CLUSTERS, &[]).await {
                Err(error) if error.kind == ErrorKind::Missing => Ok(Vec::new()),
                rows => rows?.iter().map(cluster).collect(),
            }
        })
    }

    fn cluster(&self) -> Value<'_> {
        Value::Text(&self.connector.cluster)
    }

    /// Locks the connection for exchanges. Closes the maintenance connection if it is idle, or may still lead to a
    /// former primary.
    async fn exchange_slot(&self) -> MutexGuard<'_, Slot> {
        let slot = self.exchanges.lock().await;
        if let Ok(mut maintenance) = self.maintenance.try_lock()
            && maintenance
                .1
                .is_some_and(|used| !slot.is_connected() || used.elapsed() > IDLE_TIME)
        {
            *maintenance = Default::default();
        }
        slot
    }

    /// Runs a statement on the maintenance connection.
    async fn query(
        &self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let (slot, used) = &mut *self.maintenance.lock().await;
        *used = Some(Instant::now());
        self.query_in(slot, Purpose::Maintenance, sql, values).await
    }

    async fn query_in(
        &self,
        slot: &mut Slot,
        purpose: Purpose,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let mut call = slot.take(&self.connector, purpose).await?;
        let rows = match self.prepare(&mut call.connection, purpose).await {
            Ok(()) => call.connection.query(sql, values).await,
            Err(error) => Err(error),
        };
        call.finish(rows)
    }

    /// Ends abandoned sessions and checks the tables, if either is due. Runs before each call.
    async fn prepare(
        &self,
        connection: &mut Connection,
        purpose: Purpose,
    ) -> Result<(), DatabaseError> {
        // This comes first, since abandoned sessions may have locked the tables.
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
        let (slot, _) = &mut *self.maintenance.lock().await;
        match slot
            .take(&self.connector, Purpose::Maintenance)
            .await
            .and_then(|call| call.finish(Ok(())))
        {
            Err(error) if error.kind == ErrorKind::Missing => {
                self.connector.create_database().await?
            }
            connected => connected?,
        }
        let call = slot.take(&self.connector, Purpose::Maintenance).await?;
        let created = schema::create(&call.connection).await;
        call.finish(created)
    }

    /// Runs a statement that counts its changes, and returns whether there were any. `values` follow the cluster.
    async fn change(&self, sql: &'static str, values: &[Value<'_>]) -> Result<bool, DatabaseError> {
        let values = [&[self.cluster()], values].concat();
        self.query(sql, &values)
            .await?
            .first()
            .map_or(Ok(false), |row| Ok(number(row, "changed")? > 0))
    }

    async fn exchange_on(
        &self,
        connection: &mut Connection,
        exchange: &Exchange,
    ) -> Result<Response, DatabaseError> {
        self.prepare(connection, Purpose::Exchanges).await?;
        let append = exchange.append.as_ref();
        let values = [
            self.cluster(),
            id(exchange.member),
            count(exchange.sequence),
            Value::Bytes(&exchange.status),
            Value::Flag(append.is_some()),
            id(append.map_or(0, |append| append.server)),
            count(append.map_or(0, |append| append.batch.digest % Place::MODULUS)),
            Value::Bytes(append.map_or(&[], |append| &append.batch.data)),
            Value::Flag(exchange.lists_members),
            Value::Flag(exchange.lists_members || !connection.is_direct()),
        ];
        let row = connection.query_one(statements::EXCHANGE, &values).await?;
        self.connector.check_fsync(get(&row, "has_fsync")?)?;
        let head = head(&row)?;
        if !get::<bool>(&row, "is_stored")? {
            return Err(DatabaseError::new(
                ErrorKind::Other,
                "another call has changed the heartbeat of this member",
            ));
        }
        // This must follow the check above. A statement that has stored nothing doesn't wait for the standby, so it
        // succeeds on a deposed primary too.
        self.connector.confirmed();
        if get(&row, "has_messages")? {
            self.new_messages().notify_one();
        }
        let mut response = Response {
            server: number(&row, "server")?,
            head,
            has_appended: get(&row, "has_appended")?,
            rows: Vec::new(),
            heartbeats: heartbeats(&row)?,
        };
        let head = &response.head;
        if response.has_appended && append.is_some_and(|append| append.notifies_peers) {
            let channel = &self.connector.hints.channel;
            let position = head.end.position.to_string();
            connection.post(
                statements::NOTIFY,
                &[Value::Text(channel), Value::Text(&position)],
            );
        }
        // The commit has confirmed the rows up to its head. Read them afterwards, while no lock is held.
        let last = head
            .end
            .position
            .saturating_sub(response.has_appended.into());
        if last > exchange.after && exchange.max_rows > 0 {
            let values = [
                self.cluster(),
                count(exchange.after),
                count(last),
                count(exchange.max_rows.into()),
                count(exchange.max_bytes.into()),
                Value::Bytes(&head.label),
                count(
                    head.snapshot
                        .as_ref()
                        .map_or(0, |snapshot| snapshot.place.position),
                ),
            ];
            for row in connection.query(statements::READ_ROWS, &values).await? {
                // Another server may lack rows, or have others. That says nothing about the journal.
                if number(&row, "server")? != response.server {
                    let advice = "another server has served a read: make the pooler send all statements to the primary";
                    return Err(DatabaseError::new(ErrorKind::Other, advice));
                }
                if let Some(data) = get::<Option<&[u8]>>(&row, "data")? {
                    response.rows.push(crate::Row {
                        place: place(&row, "position", "checksum")?,
                        data: Bytes::copy_from_slice(data),
                    });
                }
            }
        }
        Ok(response)
    }
}

impl Database for Postgres {
    fn exchange(&self, exchange: Exchange) -> Call<'_, Response> {
        Box::pin(async move {
            let mut slot = self.exchange_slot().await;
            self.connector
                .hints
                .member
                .store(exchange.member.cast_signed(), Ordering::Relaxed);
            let mut call = slot.take(&self.connector, Purpose::Exchanges).await?;
            let response = self.exchange_on(&mut call.connection, &exchange).await;
            call.finish(response)
        })
    }

    fn send_and_receive(
        &self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> Call<'_, Vec<Bytes>> {
        Box::pin(async move {
            let (receivers, messages): (Vec<_>, Vec<_>) = outgoing
                .into_iter()
                .map(|(to, messages)| (to.cast_signed(), messages))
                .unzip();
            let channel = Value::Text(&self.connector.hints.channel);
            let values = [
                self.cluster(),
                id(member),
                Value::Numbers(&receivers),
                Value::Blobs(&messages),
                channel,
            ];
            let mut slot = self.exchange_slot().await;
            let rows = self
                .query_in(
                    &mut slot,
                    Purpose::Exchanges,
                    statements::SEND_AND_RECEIVE,
                    &values,
                )
                .await?;
            rows.iter().map(|row| bytes(row, "data")).collect()
        })
    }

    fn new_messages(&self) -> &Notify {
        &self.connector.hints.new_messages
    }

    fn warning(&self) -> Option<String> {
        self.sessions.warning.lock().clone()
    }

    fn hints(&self) -> watch::Receiver<u64> {
        self.connector.hints.sender.subscribe()
    }

    fn forget(&self, member: u64) -> Call<'_, ()> {
        Box::pin(async move {
            self.change(statements::FORGET, &[id(member)])
                .await
                .map(drop)
        })
    }

    fn create(&self, label: Bytes) -> Call<'_, ()> {
        Box::pin(async move {
            let values = [Value::Bytes(&label)];
            match self.change(statements::CREATE, &values).await {
                Err(error) if error.kind == ErrorKind::Missing => self.create_tables().await?,
                created => return created.map(drop),
            }
            self.change(statements::CREATE, &values).await.map(drop)
        })
    }

    fn delete(&self) -> Call<'_, ()> {
        Box::pin(async move {
            self.change(statements::DELETE, &[]).await?;
            self.change(statements::DELETE_REST, &[]).await.map(drop)
        })
    }

    fn mark_lost(&self, label: Bytes) -> Call<'_, ()> {
        Box::pin(async move {
            self.change(statements::MARK_LOST, &[Value::Bytes(&label)])
                .await
                .map(drop)
        })
    }

    fn swap_disagreements(&self, label: Bytes, old: Bytes, new: Bytes) -> Call<'_, bool> {
        Box::pin(async move {
            let values = [Value::Bytes(&label), Value::Bytes(&old), Value::Bytes(&new)];
            self.change(statements::SWAP_DISAGREEMENTS, &values).await
        })
    }

    fn reopen(&self, old: Bytes, new: Bytes, batch: Batch) -> Call<'_, bool> {
        Box::pin(async move {
            let digest = count(batch.digest % Place::MODULUS);
            let data = Value::Bytes(&batch.data);
            let values = [Value::Bytes(&old), Value::Bytes(&new), digest, data];
            self.change(statements::REOPEN, &values).await
        })
    }

    fn start_snapshot(&self, snapshot: u64) -> Call<'_, ()> {
        Box::pin(async move {
            self.change(statements::START_SNAPSHOT, &[id(snapshot)])
                .await
                .map(drop)
        })
    }

    fn write_chunk(&self, snapshot: u64, number: u32, data: Bytes) -> Call<'_, ()> {
        Box::pin(async move {
            let values = [id(snapshot), count(number.into()), Value::Bytes(&data)];
            self.change(statements::WRITE_CHUNK, &values)
                .await
                .map(drop)
        })
    }

    fn read_chunk(&self, snapshot: u64, number: u32) -> Call<'_, Option<Bytes>> {
        Box::pin(async move {
            let values = [self.cluster(), id(snapshot), count(number.into())];
            self.query(statements::READ_CHUNK, &values)
                .await?
                .first()
                .map(|row| bytes(row, "data"))
                .transpose()
        })
    }

    fn publish_snapshot(&self, snapshot: Snapshot) -> Call<'_, bool> {
        Box::pin(async move {
            let values = [
                id(snapshot.id),
                count(snapshot.place.position),
                count(snapshot.place.checksum),
                count(snapshot.chunks.into()),
                Value::Bytes(&snapshot.summary),
            ];
            self.change(statements::PUBLISH_SNAPSHOT, &values).await
        })
    }

    fn trim(&self, through: u64) -> Call<'_, bool> {
        Box::pin(async move {
            let values = [
                self.cluster(),
                count(through),
                Value::Number(TRIM_ROWS),
                Value::Number(TRIM_CHUNKS),
            ];
            self.query(statements::TRIM, &values)
                .await?
                .first()
                .map_or(Ok(false), |row| get(row, "has_more"))
        })
    }
}

/// Converts a number that uses all 64 bits, and is only tested for equality.
fn id(id: u64) -> Value<'static> {
    Value::Number(id.cast_signed())
}

/// Converts a number that is compared by size. Saturates at `i64::MAX`.
fn count(count: u64) -> Value<'static> {
    Value::Number(count.try_into().unwrap_or(i64::MAX))
}

fn number(row: &Row, column: &str) -> Result<u64, DatabaseError> {
    get(row, column).map(i64::cast_unsigned)
}

fn bytes(row: &Row, column: &str) -> Result<Bytes, DatabaseError> {
    get(row, column).map(Bytes::copy_from_slice)
}

fn place(row: &Row, position: &str, checksum: &str) -> Result<Place, DatabaseError> {
    Ok(Place {
        position: number(row, position)?,
        checksum: number(row, checksum)?,
    })
}

fn head(row: &Row) -> Result<Head, DatabaseError> {
    let Some(is_lost) = get(row, "is_lost")? else {
        return Err(DatabaseError::new(
            ErrorKind::Missing,
            "stentor_heads has no row for it",
        ));
    };
    let snapshot = match get::<Option<i64>>(row, "snapshot_id")? {
        Some(id) => Some(Snapshot {
            id: id.cast_unsigned(),
            place: place(row, "snapshot_position", "snapshot_checksum")?,
            chunks: number(row, "snapshot_chunks")?
                .try_into()
                .unwrap_or(u32::MAX),
            summary: bytes(row, "snapshot_summary")?,
        }),
        None => None,
    };
    Ok(Head {
        label: bytes(row, "label")?,
        end: place(row, "position", "checksum")?,
        is_lost,
        disagreements: bytes(row, "disagreements")?,
        snapshot,
    })
}

fn heartbeats(row: &Row) -> Result<Vec<Heartbeat>, DatabaseError> {
    let members = get::<Option<Vec<i64>>>(row, "members")?.unwrap_or_default();
    let statuses = get::<Option<Vec<&[u8]>>>(row, "statuses")?.unwrap_or_default();
    let heartbeat = |(member, status)| Heartbeat {
        member: i64::cast_unsigned(member),
        status: Bytes::copy_from_slice(status),
    };
    Ok(members.into_iter().zip(statuses).map(heartbeat).collect())
}
