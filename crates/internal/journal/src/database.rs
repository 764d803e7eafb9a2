//! The interface to the database.

use std::collections::BTreeMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

/// A call to the database.
pub type DatabaseCall<'a, T> = Pin<Box<dyn Future<Output = Result<T, DatabaseError>> + Send + 'a>>;

/// The tables of one cluster: the head, the rows, the members' heartbeats and messages, and the chunks of snapshots.
///
/// All bytes are opaque to the database, and it never uses its clock. Ids are random and use all 64 bits.
///
/// Every implementation keeps these rules:
///
/// - Each call is one transaction, which sees all that were committed before the call began.
/// - A call that writes returns `Ok` only if its commit is *confirmed*: neither the commit nor anything that the call
///   has read can be lost in a failover. After an error, the call may have had its effect, or may have it later.
/// - A call is sent at most once.
/// - Calls need no timeout. The caller drops those that take too long, and later ones must not queue behind them.
/// - Exchanges are made one at a time. An exchange may queue behind [`Database::send_and_receive`], but not behind the
///   other calls, which may be large.
/// - Only [`Database::create`] creates missing tables or a missing head, since a backup may be about to be restored.
pub trait Database: Send + Sync {
    /// Stores a member's heartbeat, may append a row, and reads the new rows. This is the only frequent call.
    fn exchange(&self, exchange: Exchange) -> DatabaseCall<'_, Response>;

    /// Returns the position of the last row that was [announced](Append::notifies_peers). A hint only prompts a read:
    /// it may be lost, late or forged.
    fn hints(&self) -> watch::Receiver<u64>;

    /// Stores the `outgoing` messages, by receiver, and removes and returns those for `member`. Messages for a receiver
    /// without a heartbeat are dropped. Unlike all other writes, this needn't be durable.
    fn send_and_receive(
        &self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> DatabaseCall<'_, Vec<Bytes>>;

    /// Returns a signal that messages wait for the member that makes the exchanges. It usually fires at once, and at
    /// the latest with the next exchange that lists the members.
    fn new_messages(&self) -> &Notify;

    /// Returns a warning for the administrator if something is known to slow the database down.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Removes the heartbeat and the messages of a member.
    fn forget(&self, member: u64) -> DatabaseCall<'_, ()>;

    /// Creates a head with this label at [`JournalPlace::default`], unless there is a head, a row, a chunk or a
    /// heartbeat.
    fn create(&self, label: Bytes) -> DatabaseCall<'_, ()>;

    /// Deletes the head, and all rows, heartbeats, messages and chunks.
    fn delete(&self) -> DatabaseCall<'_, ()>;

    /// Sets [`Head::is_lost`], if the head has this label.
    fn mark_lost(&self, label: Bytes) -> DatabaseCall<'_, ()>;

    /// Sets [`Head::disagreements`] to `new`, if it is `old` and the head has this label. Returns whether it did.
    fn swap_disagreements(&self, label: Bytes, old: Bytes, new: Bytes) -> DatabaseCall<'_, bool>;

    /// If the head has the label `old`, replaces that label with `new`, clears [`Head::is_lost`] and
    /// [`Head::disagreements`], and appends `batch`. Returns whether the label matched.
    fn reopen(&self, old: Bytes, new: Bytes, batch: RowBatch) -> DatabaseCall<'_, bool>;

    /// Makes snapshot `id` the head's *draft*, the only one that can be published. It replaces any earlier draft.
    fn start_snapshot(&self, id: u64) -> DatabaseCall<'_, ()>;

    /// Stores a chunk of a snapshot. Chunks are numbered from 0, have at most a few megabytes, and are written once.
    fn write_chunk(&self, id: u64, number: u32, data: Bytes) -> DatabaseCall<'_, ()>;

    /// Returns a chunk of a snapshot, if it exists.
    fn read_chunk(&self, id: u64, number: u32) -> DatabaseCall<'_, Option<Bytes>>;

    /// Sets [`Head::snapshot`], and returns whether it did. All of this must be true:
    ///
    /// - The snapshot is the draft, and the number of its stored chunks is [`JournalSnapshot::chunks`].
    /// - Its place is the end of the journal, or that of a row.
    /// - The head has no snapshot, or one with a lower position.
    fn publish_snapshot(&self, snapshot: JournalSnapshot) -> DatabaseCall<'_, bool>;

    /// Deletes a limited amount of obsolete data, and returns whether there may be more. Obsolete data is:
    ///
    /// - rows whose position is at most `through`, and below that of the head's snapshot. The oldest ones go first.
    /// - chunks that belong neither to the head's snapshot nor to its draft. The head must not be read earlier than the
    ///   chunks.
    fn trim(&self, through: u64) -> DatabaseCall<'_, bool>;
}

/// A *place* is a position in the journal together with the checksum of all rows up to that position. Two journals that
/// contain the same place have identical rows up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalPlace {
    /// Number of rows so far. The first row has position 1.
    pub position: u64,
    /// Checksum of these rows and their order; below [`JournalPlace::MODULUS`].
    pub checksum: u64,
}

impl JournalPlace {
    /// The prime 2<sup>61</sup> - 1. With it, [`JournalPlace::next`] needs only signed 64-bit integers.
    pub const MODULUS: u64 = (1 << 61) - 1;

    /// Returns the place of the next row: `position + 1`, and `(checksum * 3 + digest) % MODULUS`.
    #[must_use]
    pub fn next(self, digest: u64) -> JournalPlace {
        let checksum = (self.checksum % JournalPlace::MODULUS * 3 + digest % JournalPlace::MODULUS)
            % JournalPlace::MODULUS;
        JournalPlace {
            position: self.position.saturating_add(1),
            checksum,
        }
    }
}

// The database computes `checksum * 3 + digest` in a signed integer.
const _: () = assert!(JournalPlace::MODULUS <= i64::MAX as u64 / 4);

/// The content of a new row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowBatch {
    /// Argument of [`JournalPlace::next`]; below [`JournalPlace::MODULUS`]. It isn't stored.
    pub digest: u64,
    /// Usually at most a megabyte, plus one entry.
    pub data: Bytes,
}

/// A row of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// End of the journal after this row.
    pub place: JournalPlace,
    /// [`RowBatch::data`].
    pub data: Bytes,
}

/// The record that holds the current state of a journal. Each append locks this record, so positions have no gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// Identifies the journal. A few dozen bytes.
    pub label: Bytes,
    /// Place of the last row.
    pub end: JournalPlace,
    /// True if a running member has found that confirmed rows are missing.
    pub is_lost: bool,
    /// Encoded [`Disagreements`](crate::Disagreements). Usually empty.
    pub disagreements: Bytes,
    /// The snapshot that was published last.
    pub snapshot: Option<JournalSnapshot>,
}

/// The state after a row, stored in chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalSnapshot {
    /// Id of its chunks.
    pub id: u64,
    /// Place of the last row that it contains.
    pub place: JournalPlace,
    /// Number of chunks.
    pub chunks: u32,
    /// An encoded [`JournalSnapshotSummary`](crate::JournalSnapshotSummary), a few dozen bytes long.
    pub summary: Bytes,
}

/// The record that a member overwrites with each exchange, to show that it is running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Id of the member. A member gets a new id each time it starts.
    pub member: u64,
    /// [`Exchange::status`].
    pub status: Bytes,
}

/// Arguments of [`Database::exchange`], which does the following in one transaction:
///
/// 1. It locks or creates the heartbeat of `member`, and stores `sequence` and `status` in it. If the stored sequence
///    number isn't lower than `sequence`, or if there is no head, the call fails without any effect.
/// 2. It appends a row if all of this is true: `append` is set; the heartbeat existed, with exactly `sequence - 1`;
///    [`Append::server`] is this server; and the head isn't marked as lost.
/// 3. It reads the head, the rows and the heartbeats.
///
/// The sequence number is a fencing token. A delayed exchange can't append after a later exchange was confirmed, and no
/// exchange can append to a database that lost the member's previous exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exchange {
    /// Id of the calling member.
    pub member: u64,
    /// Sequence number of this exchange, from 1.
    pub sequence: u64,
    /// The member's status, for the other members to read. It has less than a hundred bytes.
    pub status: Bytes,
    /// The row to append.
    pub append: Option<Append>,
    /// Reads the rows after this position.
    pub after: u64,
    /// Maximum number of rows to read. May be 0.
    pub max_rows: u32,
    /// Stops reading once the rows have this many bytes of data. Must not be 0.
    pub max_bytes: u32,
    /// Also reads the heartbeats of all members.
    pub lists_members: bool,
}

/// A row to append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The row is appended only if the call reaches this [server](Response::server).
    pub server: u64,
    /// Content of the row.
    pub batch: RowBatch,
    /// Sends a [hint](Database::hints) once the row is committed. The response needn't wait for that.
    pub notifies_peers: bool,
}

/// Result of [`Database::exchange`].
///
/// Its parts may have been read at different moments, but all before the commit. For example, `rows` may lack those
/// that were committed while the call waited for the head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// Identifies the server's process, for example by its start time. It changes with each restart and failover.
    pub server: u64,
    /// Identifies the tables in this run of the server. It also changes when they are restored from a dump.
    pub tables: u64,
    /// The head, including the appended row.
    pub head: Head,
    /// True if the row was appended. Its place is then [`Head::end`].
    pub has_appended: bool,
    /// The first stored rows after [`Exchange::after`], in order, without the one that was appended.
    pub rows: Vec<Row>,
    /// All heartbeats if [`Exchange::lists_members`] was set, in any order. The caller's heartbeat may be missing or
    /// stale.
    pub heartbeats: Vec<Heartbeat>,
}

/// A failed call. Its message says what to do, and contains no password.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{kind}: {cause}")]
pub struct DatabaseError {
    /// Kind of the failure.
    pub kind: DatabaseErrorKind,
    /// Error of the database or the network.
    pub cause: Arc<dyn Error + Send + Sync>,
}

impl DatabaseError {
    /// Creates an error from a message or another error.
    pub fn new(
        kind: DatabaseErrorKind,
        cause: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> DatabaseError {
        DatabaseError {
            kind,
            cause: cause.into().into(),
        }
    }
}

/// Kind of a [`DatabaseError`]. A running member retries after all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatabaseErrorKind {
    /// There is no connection, or the call has timed out.
    #[error("the database is unreachable")]
    Unreachable,
    /// Only a standby is reachable, or writes are disabled.
    #[error("the database is read-only")]
    ReadOnly,
    /// The database lacks disk space.
    #[error("the database is full")]
    Full,
    /// The commit is visible, but may not have been replicated.
    #[error("the database hasn't confirmed that a commit is replicated")]
    Unconfirmed,
    /// The database, its tables or the head of the journal don't exist.
    #[error("the database has no journal of this cluster")]
    Missing,
    /// Only a part of the tables or of the journal exists, as during a restore.
    #[error("the journal is incomplete")]
    Incomplete,
    /// The login, a certificate, a permission or the version of the tables is wrong.
    #[error("the database refuses this member")]
    Refused,
    /// The settings of the database don't make commits durable.
    #[error("the database is configured to lose commits")]
    NotDurable,
    /// Anything else.
    #[error("the database has failed")]
    Other,
}

impl DatabaseErrorKind {
    /// Returns true if the error persists until an operator intervenes. A starting member gives up after such an error.
    pub fn needs_operator(self) -> bool {
        matches!(
            self,
            DatabaseErrorKind::Refused | DatabaseErrorKind::NotDurable
        )
    }
}
