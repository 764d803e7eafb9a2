use bytes::Bytes;
use prost::Message;
use stentor_mvcc::snapshot::RestoreError;
use stentor_proto::authpb::Role;
use stentor_proto::storagepb::{AuthRecord, LeaseRecord, UserRecord};

use crate::{auth, lease, version};

/// Leases, users and roles of a snapshot, for programs that convert snapshots. Alarms and members belong to a cluster,
/// so they are not included.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableRows {
    /// Leases.
    pub leases: Vec<LeaseRecord>,
    /// State of authentication. `None` if there were never any users or roles.
    pub auth: Option<AuthRecord>,
    /// Users.
    pub users: Vec<UserRecord>,
    /// Roles.
    pub roles: Vec<Role>,
}

impl TableRows {
    /// Adds a record of a snapshot, given its key and value.
    ///
    /// # Errors
    /// The record is invalid, is of an unknown kind, or names a newer cluster version.
    pub fn add_record(&mut self, key: &[u8], value: Bytes) -> Result<(), RestoreError> {
        if key.starts_with(lease::PREFIX) {
            self.leases.push(decode(key, value)?);
        } else if key == auth::STATE_KEY {
            self.auth = Some(decode(key, value)?);
        } else if key.starts_with(auth::USER_PREFIX) {
            self.users.push(decode(key, value)?);
        } else if key.starts_with(auth::ROLE_PREFIX) {
            self.roles.push(decode(key, value)?);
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
    pub fn to_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = Vec::new();
        for lease in &self.leases {
            let key = [lease::PREFIX, &lease.id.to_be_bytes()].concat();
            records.push((key, lease.encode_to_vec()));
        }

        if let Some(state) = &self.auth {
            records.push((auth::STATE_KEY.to_vec(), state.encode_to_vec()));
        }

        for record in &self.users {
            let name = record.user.as_ref().map(|user| &user.name[..]);
            let key = [auth::USER_PREFIX, name.unwrap_or_default()].concat();
            records.push((key, record.encode_to_vec()));
        }

        for role in &self.roles {
            let key = [auth::ROLE_PREFIX, &role.name].concat();
            records.push((key, role.encode_to_vec()));
        }
        records
    }
}

/// Decodes the value of the record with this key.
fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> Result<M, RestoreError> {
    M::decode(value)
        .map_err(|_| RestoreError::Damaged(format!("record {} is malformed", key.escape_ascii())))
}
