//! The space that users and roles take.

use stentor_proto::authpb::Permission;
use stentor_proto::storagepb::auth_change::Change;

use super::change::position_of_range;
use super::{Auth, Role, User};

/// Size counted for each user, role, permission and role of a user, in addition to its names or keys. That is about its
/// memory.
const ITEM_BYTES: u64 = 256;

/// The number of bytes that a change adds to one user or role.
pub(crate) struct AccountGrowth {
    pub(crate) added_bytes: u64,
    /// Size of the user or role before the change.
    pub(crate) existing_bytes: u64,
}

impl Auth {
    /// Returns the size of all users and roles in bytes, as it counts towards the quota.
    pub fn counted_bytes(&self) -> u64 {
        self.counted_bytes
    }

    /// Returns the total size of these users and roles. A name that doesn't exist counts as 0.
    pub(super) fn bytes_of(&self, users: &[String], roles: &[String]) -> u64 {
        let users = users
            .iter()
            .filter_map(|name| Some(self.users.get(name)?.counted_bytes(name)));
        let roles = roles
            .iter()
            .filter_map(|name| Some(self.roles.get(name)?.counted_bytes(name)));
        users.chain(roles).sum()
    }

    /// Returns what a change would add, if anything. Scripts that repeat their changes add nothing.
    pub(crate) fn growth(&self, change: &Change) -> Option<AccountGrowth> {
        let (added_bytes, existing_bytes) = match change {
            Change::UserAdd(add) if !self.users.contains_key(&add.name) => {
                (name_bytes(&add.name), 0)
            }
            Change::RoleAdd(add) if !self.roles.contains_key(&add.name) => {
                (name_bytes(&add.name), 0)
            }
            Change::UserGrantRole(grant) => {
                let user = self.user(&grant.user);
                if user.is_some_and(|user| user.has_role(&grant.role)) {
                    return None;
                }
                let existing_bytes = user.map_or(0, |user| user.counted_bytes(&grant.user));
                (name_bytes(&grant.role), existing_bytes)
            }
            Change::RoleGrantPermission(grant) => {
                let granted = grant.perm.as_ref()?;
                let role = self.roles.get(&grant.name);
                let permissions = role.map_or(&[][..], |role| &role.permissions);
                if position_of_range(permissions, &granted.key, &granted.range_end).is_some() {
                    return None;
                }
                let existing_bytes = role.map_or(0, |role| role.counted_bytes(&grant.name));
                (permission_bytes(granted), existing_bytes)
            }
            _ => return None,
        };
        Some(AccountGrowth {
            added_bytes,
            existing_bytes,
        })
    }
}

impl User {
    pub(super) fn counted_bytes(&self, name: &str) -> u64 {
        name_bytes(name) + self.roles.iter().map(|role| name_bytes(role)).sum::<u64>()
    }
}

impl Role {
    pub(super) fn counted_bytes(&self, name: &str) -> u64 {
        name_bytes(name) + self.permissions.iter().map(permission_bytes).sum::<u64>()
    }
}

fn name_bytes(name: &str) -> u64 {
    ITEM_BYTES + name.len() as u64
}

fn permission_bytes(permission: &Permission) -> u64 {
    ITEM_BYTES + (permission.key.len() + permission.range_end.len()) as u64
}
