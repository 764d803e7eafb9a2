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
    /// The record is invalid, or of an unknown kind.
    pub fn add_record(&mut self, key: &[u8], value: Bytes) -> Result<(), RestoreError> {
        let result = if key.starts_with(lease::PREFIX) {
            LeaseRecord::decode(value).map(|lease| self.leases.push(lease))
        } else if key == auth::STATE_KEY {
            AuthRecord::decode(value).map(|state| self.auth = Some(state))
        } else if key.starts_with(auth::USER_PREFIX) {
            UserRecord::decode(value).map(|user| self.users.push(user))
        } else if key.starts_with(auth::ROLE_PREFIX) {
            Role::decode(value).map(|role| self.roles.push(role))
        } else if stentor_mvcc::is_own_record(key) || version::introduced_in(key).is_some() {
            Ok(())
        } else {
            return Err(RestoreError::UnknownRecord(key.escape_ascii().to_string()));
        };
        result.map_err(|_| {
            RestoreError::Damaged(format!("record {} is malformed", key.escape_ascii()))
        })
    }

    /// Returns the records for a [`SnapshotWriter`](stentor_mvcc::internal::SnapshotWriter). Names must be valid UTF-8,
    /// and ids of leases not 0, or the restored store can't be opened.
    pub fn to_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let leases = self.leases.iter().map(|lease| {
            (
                [lease::PREFIX, &lease.id.to_be_bytes()].concat(),
                lease.encode_to_vec(),
            )
        });
        let auth = self
            .auth
            .iter()
            .map(|state| (auth::STATE_KEY.to_vec(), state.encode_to_vec()));
        let name = |user: &UserRecord| {
            user.user
                .as_ref()
                .map(|user| user.name.clone())
                .unwrap_or_default()
        };
        let users = self.users.iter().map(|user| {
            (
                [auth::USER_PREFIX, &name(user)].concat(),
                user.encode_to_vec(),
            )
        });
        let roles = self.roles.iter().map(|role| {
            (
                [auth::ROLE_PREFIX, &role.name].concat(),
                role.encode_to_vec(),
            )
        });
        leases.chain(auth).chain(users).chain(roles).collect()
    }
}
