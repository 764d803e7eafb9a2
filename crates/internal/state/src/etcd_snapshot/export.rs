//! Writes snapshots for etcd.

use std::io::{self, Read, Seek, Write};

use bytes::Bytes;
use prost::Message;
use stentor_mvcc::Record;
use stentor_mvcc::internal::{SnapshotContents, SnapshotItem};
use stentor_mvcc::snapshot::RestoreError;
use stentor_proto::Revision;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::{SnapshotHeader, TableRows};

use super::bbolt::BboltWriter;
use super::schema::{
    ALARM, AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, CLUSTER, ChangeKey,
    FINISHED_COMPACTION, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META, SCHEDULED_COMPACTION,
};
use crate::table_rows;

/// Error while exporting a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The snapshot can't be read.
    #[error(transparent)]
    Snapshot(#[from] RestoreError),
    /// The database can't be written.
    #[error("writing the database failed: {0}")]
    Write(#[from] io::Error),
}

/// Writes a snapshot of Stentor as the database file of etcd 3.4 or later, without a hash at its end. `database` must
/// be empty. Returns the header of the snapshot.
///
/// # Errors
/// The snapshot is invalid, or writing failed.
pub fn export(
    snapshot: impl Read,
    database: impl Write + Seek,
) -> Result<SnapshotHeader, ExportError> {
    let mut contents = SnapshotContents::open(snapshot)?;
    let header = contents.header().clone();
    let mut writer = BboltWriter::new(database)?;

    let rows = fill_history(&mut writer, &mut contents)?;
    fill_meta(&mut writer, &header)?;
    fill_tables(&mut writer, rows)?;
    // etcd requires all of its buckets.
    for name in [ALARM, CLUSTER, MEMBERS, MEMBERS_REMOVED] {
        fill(&mut writer, name, Vec::new())?;
    }

    writer.finish()?;
    Ok(header)
}

/// Writes the changes of a snapshot, and returns the rows of its tables.
fn fill_history<F: Write + Seek>(
    writer: &mut BboltWriter<F>,
    contents: &mut SnapshotContents<impl Read>,
) -> Result<TableRows, ExportError> {
    let revision = contents.header().revision;
    let mut rows = TableRows::default();
    let mut history = writer.bucket(KEY)?;

    let mut last_revision = 0;
    for content in contents {
        match content? {
            SnapshotItem::ExtensionRecord { key, value } => {
                table_rows::add_record(&mut rows, &key, value)?
            }
            SnapshotItem::Change(record) => {
                last_revision = record.id.revision.get();
                let key = ChangeKey {
                    id: record.id,
                    is_delete: record.is_delete(),
                };
                history.put(&key.encode(), &value(&record))?;
            }
        }
    }

    if revision > last_revision.max(1) {
        // etcd derives its revision from the last entry of history. Add an empty entry to raise it, as etcdutl does.
        history.put(&first_change_key(revision)?, b"")?;
    }
    history.finish()?;
    Ok(rows)
}

/// Writes the compacted revision, if there is one.
fn fill_meta<F: Write + Seek>(
    writer: &mut BboltWriter<F>,
    header: &SnapshotHeader,
) -> Result<(), ExportError> {
    let mut pairs = Vec::new();
    if header.compacted_revision >= 0 {
        let compacted = first_change_key(header.compacted_revision)?;
        pairs.push((FINISHED_COMPACTION.to_vec(), compacted.clone()));
        pairs.push((SCHEDULED_COMPACTION.to_vec(), compacted));
    }
    Ok(fill(writer, META, pairs)?)
}

/// Returns etcd's key for the first change of a revision.
fn first_change_key(revision: i64) -> Result<Vec<u8>, RestoreError> {
    let revision = Revision::new(revision)
        .ok_or_else(|| RestoreError::Damaged("a revision is negative".to_owned()))?;
    let key = ChangeKey {
        id: revision.into(),
        is_delete: false,
    };
    Ok(key.encode())
}

/// Returns the value of a change in etcd's history.
fn value(record: &Record) -> Bytes {
    if record.is_delete() {
        let tombstone = KeyValue {
            key: record.key_bytes(),
            ..KeyValue::default()
        };
        return tombstone.encode_to_vec().into();
    }
    record.encoded_pair().clone()
}

/// Writes leases, users and roles.
fn fill_tables<F: Write + Seek>(writer: &mut BboltWriter<F>, rows: TableRows) -> io::Result<()> {
    // etcd's message has the same fields. Checkpoints are left out, since a lease may be renewed after the snapshot, and
    // etcd would then end it before the time that its holder was promised.
    let leases = rows.leases.into_iter().map(|mut lease| {
        lease.remaining_seconds = 0;
        (lease.id.to_be_bytes().to_vec(), lease.encode_to_vec())
    });
    fill(writer, LEASE, leases.collect())?;

    let auth = rows.auth.unwrap_or_default();
    let enabled = vec![u8::from(auth.enabled)];
    let revision = auth.revision.max(1).to_be_bytes().to_vec();
    let state = vec![
        (AUTH_ENABLED.to_vec(), enabled),
        (AUTH_REVISION.to_vec(), revision),
    ];
    fill(writer, AUTH, state)?;

    let users = rows
        .users
        .into_iter()
        .filter_map(|record| record.user)
        .map(|user| (user.name.to_vec(), user.encode_to_vec()));
    fill(writer, AUTH_USERS, users.collect())?;

    let roles = rows
        .roles
        .iter()
        .map(|role| (role.name.to_vec(), role.encode_to_vec()));
    fill(writer, AUTH_ROLES, roles.collect())
}

/// Writes a small bucket.
fn fill<F: Write + Seek>(
    writer: &mut BboltWriter<F>,
    name: &str,
    mut pairs: Vec<(Vec<u8>, Vec<u8>)>,
) -> io::Result<()> {
    pairs.sort_unstable();

    let mut bucket = writer.bucket(name)?;
    for (key, value) in pairs {
        bucket.put(&key, &value)?;
    }
    bucket.finish()
}
