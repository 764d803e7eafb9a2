//! Changes users, roles and authentication. The rules are etcd's.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message as _;
use stentor_mvcc::Error;
use stentor_proto::EtcdError;
use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use stentor_proto::storagepb::auth_change::Change;
use stentor_proto::storagepb::{AuthChange, Login};

use super::{
    PasswordHash, ROOT, Role, STATE_KEY, User, has_valid_range, role_key, role_record, user_key,
    user_record,
};
use crate::tables::ApplyGroup;
use crate::{ApplyResponse, Auth};

/// The records to write after a change.
enum AuthUpdate {
    /// Nothing was changed.
    Nothing,
    /// Only the record that says whether authentication is enabled.
    State,
    /// These users and roles. Raises the auth revision.
    Records {
        users: Vec<String>,
        roles: Vec<String>,
    },
}

impl AuthUpdate {
    fn user(name: &str) -> AuthUpdate {
        AuthUpdate::Records {
            users: vec![name.to_owned()],
            roles: Vec::new(),
        }
    }

    fn role(name: &str) -> AuthUpdate {
        AuthUpdate::Records {
            users: Vec::new(),
            roles: vec![name.to_owned()],
        }
    }
}

/// Applies a change.
pub(crate) fn change(
    group: &mut ApplyGroup<'_>,
    request: &AuthChange,
) -> Result<ApplyResponse, Error> {
    // Decoding an entry rejects the unknown changes of newer versions, so no real change is skipped here.
    let Some(change) = &request.change else {
        return Ok(ApplyResponse::NoOp);
    };

    let changed = Arc::make_mut(&mut group.extension.auth).change(change)?;
    match changed {
        AuthUpdate::Nothing => {}
        AuthUpdate::State => write_records(group, &[], &[]),
        AuthUpdate::Records { users, roles } => write_records(group, &users, &roles),
    }
    Ok(ApplyResponse::Auth(group.revision()))
}

/// Updates or deletes the records of these users and roles, and updates the state of authentication.
fn write_records(group: &mut ApplyGroup<'_>, users: &[String], roles: &[String]) {
    let auth = Arc::clone(&group.extension.auth);

    for name in users {
        match auth.users.get(name) {
            Some(user) => write_user(group, name, user),
            None => group.delete_record(user_key(name)),
        }
    }

    for name in roles {
        match auth.roles.get(name) {
            Some(role) => group.put_record(role_key(name), role_record(name, role)),
            None => group.delete_record(role_key(name)),
        }
    }

    group.put_record(STATE_KEY, auth.state_record());
}

/// Stores a user. The running checksum leaves out when its streams were ended, since older members don't store that.
fn write_user(group: &mut ApplyGroup<'_>, name: &str, user: &User) {
    let mut record = user_record(name, user);
    let stored = record.encode_to_vec();

    record.streams_ended_revision = 0;
    group.put_record_summed_as(&user_key(name), stored, &record.encode_to_vec());
}

impl Auth {
    /// Changes the tables. A refused change has no effect.
    fn change(&mut self, change: &Change) -> Result<AuthUpdate, EtcdError> {
        // The next revision, which is stored in the changed users.
        let revision = self.revision + 1;

        let before = self.clone();
        let changed = match change {
            Change::Enable(_) => self.enable()?,
            Change::Disable(_) => self.disable(),
            Change::Login(login) => {
                self.check_login(login)?;
                AuthUpdate::Nothing
            }
            Change::UserAdd(request) => self.add_user(request, revision)?,
            Change::UserDelete(request) => self.delete_user(&request.name)?,
            Change::UserChangePassword(request) => self.change_password(request, revision)?,
            Change::UserGrantRole(request) => self.grant_role(request, revision)?,
            Change::UserRevokeRole(request) => self.revoke_role(request, revision)?,
            Change::RoleAdd(request) => self.add_role(&request.name)?,
            Change::RoleDelete(request) => self.delete_role(&request.role, revision)?,
            Change::RoleGrantPermission(request) => self.grant_permission(request, revision)?,
            Change::RoleRevokePermission(request) => self.revoke_permission(request, revision)?,
        };

        if let AuthUpdate::Records { users, roles } = &changed {
            self.revision = revision;
            self.counted_bytes += self.bytes_of(users, roles);
            self.counted_bytes -= before.bytes_of(users, roles);
        }
        Ok(changed)
    }

    fn enable(&mut self) -> Result<AuthUpdate, EtcdError> {
        if self.is_enabled {
            return Ok(AuthUpdate::Nothing);
        }

        let root = self.user(ROOT).ok_or(EtcdError::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(EtcdError::RootRoleNotExist);
        }

        self.is_enabled = true;
        // As in etcd, enabling doesn't raise the auth revision. Disabling does, so tokens from an earlier enabled
        // period are below `enabled_at`.
        self.enabled_at = self.revision;
        Ok(AuthUpdate::State)
    }

    fn disable(&mut self) -> AuthUpdate {
        if !self.is_enabled {
            return AuthUpdate::Nothing;
        }

        self.is_enabled = false;
        AuthUpdate::Records {
            users: Vec::new(),
            roles: Vec::new(),
        }
    }

    /// Refuses a login if the password was changed since it was verified.
    fn check_login(&self, login: &Login) -> Result<(), EtcdError> {
        if !self.is_enabled {
            return Err(EtcdError::AuthNotEnabled);
        }

        match self.identify(&login.into()) {
            Ok(_) => Ok(()),
            Err(_) => Err(EtcdError::AuthOldRevision),
        }
    }

    /// Refuses to remove the user or the role `root` while authentication is enabled, since the
    /// cluster would have no administrator.
    fn protect_root(&self, name: &str) -> Result<(), EtcdError> {
        if self.is_enabled && name == ROOT {
            Err(EtcdError::InvalidAuthMgmt)
        } else {
            Ok(())
        }
    }

    fn add_user(
        &mut self,
        request: &AuthUserAddRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        if request.name.is_empty() {
            return Err(EtcdError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(EtcdError::UserAlreadyExist);
        }

        let has_password = !request.options.is_some_and(|options| options.no_password);
        let user = User {
            password_hash: has_password.then(|| PasswordHash::of(&request.hashed_password)),
            roles: Vec::new(),
            created_revision: revision,
            credentials_revision: revision,
            streams_ended_revision: 0,
            access_revision: revision,
            permissions: OnceLock::new(),
        };
        self.users.insert_mut(request.name.clone(), Arc::new(user));
        Ok(AuthUpdate::user(&request.name))
    }

    fn delete_user(&mut self, name: &str) -> Result<AuthUpdate, EtcdError> {
        self.protect_root(name)?;
        if !self.users.remove_mut(name) {
            return Err(EtcdError::UserNotFound);
        }
        Ok(AuthUpdate::user(name))
    }

    fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        let user = self.user_mut(&request.name)?;
        if let Some(hash) = &mut user.password_hash {
            *hash = PasswordHash::of(&request.hashed_password);
        }
        user.credentials_revision = revision;
        if request.end_streams {
            user.streams_ended_revision = revision;
            user.access_revision = revision;
        }

        self.password_revision = revision;
        Ok(AuthUpdate::user(&request.name))
    }

    fn grant_role(
        &mut self,
        request: &AuthUserGrantRoleRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        let AuthUserGrantRoleRequest { user: name, role } = request;
        let role_exists = self.roles.contains_key(role) || role == ROOT;
        let user = self.user_mut(name)?;
        if !role_exists {
            return Err(EtcdError::RoleNotFound);
        }

        let Err(at) = user.roles.binary_search(role) else {
            return Ok(AuthUpdate::Nothing);
        };
        user.roles.insert(at, role.clone());
        user.reset_permissions(revision);
        Ok(AuthUpdate::user(name))
    }

    fn revoke_role(
        &mut self,
        request: &AuthUserRevokeRoleRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        let AuthUserRevokeRoleRequest { name, role } = request;
        if name == ROOT {
            self.protect_root(role)?;
        }

        let user = self.user_mut(name)?;
        let Ok(at) = user.roles.binary_search(role) else {
            return Err(EtcdError::RoleNotGranted);
        };
        user.roles.remove(at);
        user.reset_permissions(revision);
        Ok(AuthUpdate::user(name))
    }

    fn add_role(&mut self, name: &str) -> Result<AuthUpdate, EtcdError> {
        if name.is_empty() {
            return Err(EtcdError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(EtcdError::RoleAlreadyExist);
        }

        self.roles.insert_mut(name.to_owned(), Arc::default());
        Ok(AuthUpdate::role(name))
    }

    fn delete_role(&mut self, name: &str, revision: u64) -> Result<AuthUpdate, EtcdError> {
        self.protect_root(name)?;
        if !self.roles.remove_mut(name) {
            return Err(EtcdError::RoleNotFound);
        }

        let users = self.change_users_of(name, |user| {
            user.roles.retain(|role| role != name);
            user.reset_permissions(revision);
        });
        Ok(AuthUpdate::Records {
            users,
            roles: vec![name.to_owned()],
        })
    }

    fn grant_permission(
        &mut self,
        request: &AuthRoleGrantPermissionRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        let granted = request.perm.as_ref().ok_or(EtcdError::PermissionNotGiven)?;
        if !has_valid_range(granted) {
            return Err(EtcdError::InvalidAuthMgmt);
        }

        let name = &request.name;
        let permissions = &mut self.role_mut(name)?.permissions;
        match position_of_range(permissions, &granted.key, &granted.range_end) {
            Some(at) => permissions[at].perm_type = granted.perm_type,
            None => {
                let at = permissions.partition_point(|permission| permission.key <= granted.key);
                permissions.insert(at, granted.clone());
            }
        }

        self.change_users_of(name, |user| user.reset_permissions(revision));
        Ok(AuthUpdate::role(name))
    }

    fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
        revision: u64,
    ) -> Result<AuthUpdate, EtcdError> {
        let AuthRoleRevokePermissionRequest {
            role: name,
            key,
            range_end,
        } = request;

        let permissions = &mut self.role_mut(name)?.permissions;
        let Some(at) = position_of_range(permissions, key, range_end) else {
            return Err(EtcdError::PermissionNotGranted);
        };
        permissions.remove(at);

        self.change_users_of(name, |user| user.reset_permissions(revision));
        Ok(AuthUpdate::role(name))
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, EtcdError> {
        self.users
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or(EtcdError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, EtcdError> {
        let role = self.roles.get_mut(name).ok_or(EtcdError::RoleNotFound)?;
        let role = Arc::make_mut(role);
        role.keys = OnceLock::new();
        Ok(role)
    }

    /// Changes all users with a role, and returns their names.
    fn change_users_of(&mut self, role: &str, change: impl Fn(&mut User)) -> Vec<String> {
        let names: Vec<String> = self
            .users
            .iter()
            .filter(|(_, user)| user.has_role(role))
            .map(|(name, _)| name.clone())
            .collect();

        for name in &names {
            if let Ok(user) = self.user_mut(name) {
                change(user);
            }
        }
        names
    }
}

impl User {
    fn reset_permissions(&mut self, revision: u64) {
        self.permissions = OnceLock::new();
        self.access_revision = revision;
    }
}

/// Finds the permission for exactly this range.
pub(super) fn position_of_range(
    permissions: &[Permission],
    key: &Bytes,
    range_end: &Bytes,
) -> Option<usize> {
    permissions
        .iter()
        .position(|permission| permission.key == key && permission.range_end == range_end)
}
