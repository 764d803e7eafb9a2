//! Reads the users and roles of etcd.
//!
//! **Nobody may do more with the imported accounts than with the stored ones.** Earlier releases of etcd have stored
//! things that have no effect there, and that Stentor's own calls could never create. Those are left out or merged here, so that
//! no other code can read a meaning into them.

use std::collections::HashMap;
use std::io::{Read, Seek};

use bytes::Bytes;
use prost::Message;
use stentor_proto::authpb::permission::Type;
use stentor_proto::authpb::{Permission, Role, User};
use stentor_proto::storagepb::{AuthRecord, TableRows, UserRecord};

use super::bbolt::Database;
use super::import::damage_error;
use super::schema::{AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_ROLES, AUTH_USERS};
use super::{ImportError, Warning};
use crate::auth::{ROOT, has_valid_range};

/// The revision of authentication in a store that has never had a user or a role. Such a store keeps no record of it.
const UNUSED: u64 = 1;

impl<F: Read + Seek> Database<F> {
    /// Returns rows with the users and roles. Adds what it has left out to `warnings`.
    pub(super) fn accounts(
        &mut self,
        warnings: &mut Vec<Warning>,
    ) -> Result<TableRows, ImportError> {
        let users = self.pairs(AUTH_USERS)?;
        let roles = self.pairs(AUTH_ROLES)?;
        let is_enabled = self
            .get(AUTH, AUTH_ENABLED)?
            .is_some_and(|enabled| enabled == [1][..]);

        // etcd enforces authentication whatever its revision is, so a low one must not make the record disappear.
        let mut revision = self.auth_revision()?;
        if is_enabled || !users.is_empty() || !roles.is_empty() {
            revision = revision.max(UNUSED + 1);
        }

        let mut rows = TableRows::default();
        if revision > UNUSED {
            rows.auth = Some(AuthRecord {
                enabled: is_enabled,
                revision,
                enabled_at_revision: if is_enabled { revision } else { 0 },
            });
        }
        for (name, user) in users {
            // Like etcd, refuse signed tokens from before the last change.
            rows.users.push(UserRecord {
                user: Some(decode_user(&name, user, warnings)?),
                credentials_revision: revision,
                created_revision: revision,
                streams_ended_revision: 0,
            });
        }
        for (name, role) in roles {
            rows.roles.push(decode_role(&name, role, warnings)?);
        }
        Ok(rows)
    }

    fn auth_revision(&mut self) -> Result<u64, ImportError> {
        let Some(stored) = self.get(AUTH, AUTH_REVISION)? else {
            return Ok(UNUSED);
        };
        let bytes = stored[..]
            .try_into()
            .map_err(|_| damage_error("the revision of authentication is malformed"))?;
        Ok(u64::from_be_bytes(bytes))
    }
}

/// Decodes a user, and sorts its roles.
fn decode_user(key: &[u8], value: Bytes, warnings: &mut Vec<Warning>) -> Result<User, ImportError> {
    let malformed = || damage_error(format!("user {} is malformed", key.escape_ascii()));
    let name = str::from_utf8(key).map_err(|_| malformed())?;
    let user = User::decode(value).ok().filter(|user| user.name == key);
    let mut user = user.ok_or_else(malformed)?;

    // etcd looks for the role `root` by a binary search, which may miss it in such a list.
    if !user.roles.is_sorted() && user.roles.iter().any(|role| role == ROOT) {
        user.roles.retain(|role| role != ROOT);
        warnings.push(Warning::DoubtfulRoot(name.to_owned()));
    }

    // If a role were listed twice, it would survive its revocation.
    user.roles.sort_unstable();
    user.roles.dedup();
    Ok(user)
}

/// Decodes a role, and sorts its permissions.
fn decode_role(key: &[u8], value: Bytes, warnings: &mut Vec<Warning>) -> Result<Role, ImportError> {
    let malformed = || damage_error(format!("role {} is malformed", key.escape_ascii()));
    let name = str::from_utf8(key).map_err(|_| malformed())?;
    let role = Role::decode(value).ok().filter(|role| role.name == key);
    let mut role = role.ok_or_else(malformed)?;

    let invalid = role
        .key_permission
        .extract_if(.., |permission| !has_valid_range(permission));
    warnings.extend(invalid.map(|permission| Warning::InvalidPermission {
        role: name.to_owned(),
        key: permission.key,
        range_end: permission.range_end,
    }));

    role.key_permission = merge_equal_ranges(role.key_permission);
    role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(role)
}

/// Leaves one permission for each range, which grants what all permissions for that range did. etcd can store a range
/// twice, and a revocation that removed only one of the two would leave the access in place.
fn merge_equal_ranges(permissions: Vec<Permission>) -> Vec<Permission> {
    let mut merged: Vec<Permission> = Vec::new();
    let mut places = HashMap::new();
    for next in permissions {
        let range = (next.key.clone(), next.range_end.clone());
        let Some(&place) = places.get(&range) else {
            places.insert(range, merged.len());
            merged.push(next);
            continue;
        };

        // An unknown type grants nothing.
        let earlier: &mut Permission = &mut merged[place];
        match (
            Type::try_from(earlier.perm_type),
            Type::try_from(next.perm_type),
        ) {
            (Ok(a), Ok(b)) if a != b => earlier.set_perm_type(Type::Readwrite),
            (Err(_), _) => *earlier = next,
            (Ok(_), _) => {}
        }
    }
    merged
}
