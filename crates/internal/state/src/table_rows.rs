//! Converts between [`TableRows`] and the records of a store.

use bytes::Bytes;
use prost::Message;
use stentor_mvcc::snapshot::RestoreError;
use stentor_proto::storagepb::TableRows;

use crate::{auth, lease, version};

/// Adds a record of a snapshot, given its key and value.
///
/// # Errors
/// The record is invalid, is of an unknown kind, or names a newer cluster version.
pub(crate) fn add_record(
    rows: &mut TableRows,
    key: &[u8],
    value: Bytes,
) -> Result<(), RestoreError> {
    if key.starts_with(lease::PREFIX) {
        rows.leases.push(decode(key, value)?);
    } else if key == auth::STATE_KEY {
        rows.auth = Some(decode(key, value)?);
    } else if key.starts_with(auth::USER_PREFIX) {
        rows.users.push(decode(key, value)?);
    } else if key.starts_with(auth::ROLE_PREFIX) {
        rows.roles.push(decode(key, value)?);
    } else if key == version::KEY {
        // The other records of a newer version may have fields that would be dropped, such as a limit on a role.
        let found = version::decode(&value)?;
        if found > version::SUPPORTED {
            return Err(RestoreError::UnknownRecord(format!(
                "cluster version {found}"
            )));
        }
    } else if !stentor_mvcc::is_own_record(key) && version::introduced_in(key).is_none() {
        return Err(RestoreError::UnknownRecord(key.escape_ascii().to_string()));
    }
    Ok(())
}

/// Returns the records for a [`SnapshotWriter`](stentor_mvcc::internal::SnapshotWriter). Names must be valid UTF-8,
/// and ids of leases not 0, or the restored store can't be opened.
pub(crate) fn to_records(rows: &TableRows) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut records = Vec::new();
    for lease in &rows.leases {
        let key = [lease::PREFIX, &lease.id.to_be_bytes()].concat();
        records.push((key, lease.encode_to_vec()));
    }

    if let Some(state) = &rows.auth {
        records.push((auth::STATE_KEY.to_vec(), state.encode_to_vec()));
    }

    for record in &rows.users {
        let name = record.user.as_ref().map(|user| &user.name[..]);
        let key = [auth::USER_PREFIX, name.unwrap_or_default()].concat();
        records.push((key, record.encode_to_vec()));
    }

    for role in &rows.roles {
        let key = [auth::ROLE_PREFIX, &role.name].concat();
        records.push((key, role.encode_to_vec()));
    }
    records
}

/// Decodes the value of the record with this key.
fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> Result<M, RestoreError> {
    M::decode(value)
        .map_err(|_| RestoreError::Damaged(format!("record {} is malformed", key.escape_ascii())))
}
