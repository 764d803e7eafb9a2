//! Changes users, roles and authentication. The rules are etcd's.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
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
    PasswordHash, ROOT, Role, STATE_KEY, User, range_of, role_key, role_record, user_key,
    user_record,
};
use crate::tables::Group;
use crate::{ApplyResponse, Auth};

/// The records to write after a change.
enum Changed {
    /// Nothing was changed.
    Nothing,
    /// Only whether authentication is enabled.
    State,
    /// These users and roles. Raises the auth revision.
    Records {
        users: Vec<String>,
        roles: Vec<String>,
    },
}

impl Changed {
    fn user(name: &str) -> Changed {
        Changed::Records {
            users: vec![name.to_owned()],
            roles: Vec::new(),
        }
    }

    fn role(name: &str) -> Changed {
        Changed::Records {
            users: Vec::new(),
            roles: vec![name.to_owned()],
        }
    }
}

/// Applies a change.
pub(crate) fn change(group: &mut Group<'_>, request: &AuthChange) -> Result<ApplyResponse, Error> {
    // A change of a newer version was refused when the entry was decoded.
    let Some(change) = &request.change else {
        return Ok(ApplyResponse::NoOp);
    };
    let auth = Arc::make_mut(&mut group.extension.auth);
    let (users, roles) = match auth.change(change)? {
        Changed::Nothing => return Ok(ApplyResponse::Auth(group.revision())),
        Changed::State => (Vec::new(), Vec::new()),
        Changed::Records { users, roles } => (users, roles),
    };
    let auth = auth.clone();
    for name in users {
        match auth.users.get(&name) {
            Some(user) => group.put_record(user_key(&name), user_record(&name, user)),
            None => group.delete_record(user_key(&name)),
        }
    }
    for name in roles {
        match auth.roles.get(&name) {
            Some(role) => group.put_record(role_key(&name), role_record(&name, role)),
            None => group.delete_record(role_key(&name)),
        }
    }
    group.put_record(STATE_KEY, auth.state_record());
    Ok(ApplyResponse::Auth(group.revision()))
}

impl Auth {
    /// Changes the tables. A refused change has no effect.
    fn change(&mut self, change: &Change) -> Result<Changed, EtcdError> {
        // The next revision, which is stored in the changed users.
        let revision = self.revision + 1;
        let changed = match change {
            Change::Enable(_) => return self.enable(),
            Change::Login(login) => return self.check_login(login).map(|()| Changed::Nothing),
            Change::Disable(_) if !self.is_enabled => return Ok(Changed::Nothing),
            Change::Disable(_) => {
                self.is_enabled = false;
                Changed::Records {
                    users: Vec::new(),
                    roles: Vec::new(),
                }
            }
            Change::UserAdd(request) => self.add_user(request, revision)?,
            Change::UserDelete(request) => {
                self.keep_root(request.name == ROOT)?;
                if !self.users.remove_mut(&request.name) {
                    return Err(EtcdError::UserNotFound);
                }
                Changed::user(&request.name)
            }
            Change::UserChangePassword(request) => self.change_password(request, revision)?,
            Change::UserGrantRole(request) => return self.grant_role(request, revision),
            Change::UserRevokeRole(request) => self.revoke_role(request, revision)?,
            Change::RoleAdd(request) => {
                if request.name.is_empty() {
                    return Err(EtcdError::RoleEmpty);
                }
                if self.roles.contains_key(&request.name) {
                    return Err(EtcdError::RoleAlreadyExist);
                }
                self.roles.insert_mut(request.name.clone(), Arc::default());
                Changed::role(&request.name)
            }
            Change::RoleDelete(request) => self.delete_role(&request.role, revision)?,
            Change::RoleGrantPermission(request) => self.grant_permission(request, revision)?,
            Change::RoleRevokePermission(request) => self.revoke_permission(request, revision)?,
        };
        self.revision = revision;
        Ok(changed)
    }

    fn enable(&mut self) -> Result<Changed, EtcdError> {
        if self.is_enabled {
            return Ok(Changed::Nothing);
        }
        let root = self.user(ROOT).ok_or(EtcdError::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(EtcdError::RootRoleNotExist);
        }
        self.is_enabled = true;
        // Like in etcd, this doesn't raise the revision. Disabling does, so tokens from before have a lower one.
        self.enabled_at = self.revision;
        Ok(Changed::State)
    }

    /// Refuses a login if the password was changed since it was verified.
    fn check_login(&self, login: &Login) -> Result<(), EtcdError> {
        if !self.is_enabled {
            return Err(EtcdError::AuthNotEnabled);
        }
        self.identify(&login.into())
            .map(drop)
            .map_err(|_| EtcdError::AuthOldRevision)
    }

    /// Refuses a change after which the cluster would have no administrator.
    fn keep_root(&self, concerns_root: bool) -> Result<(), EtcdError> {
        if self.is_enabled && concerns_root {
            Err(EtcdError::InvalidAuthMgmt)
        } else {
            Ok(())
        }
    }

    fn add_user(
        &mut self,
        request: &AuthUserAddRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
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
            access_revision: revision,
            permissions: OnceLock::new(),
        };
        self.users.insert_mut(request.name.clone(), Arc::new(user));
        Ok(Changed::user(&request.name))
    }

    fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
        let user = self.user_mut(&request.name)?;
        if let Some(hash) = &mut user.password_hash {
            *hash = PasswordHash::of(&request.hashed_password);
        }
        user.credentials_revision = revision;
        Ok(Changed::user(&request.name))
    }

    fn grant_role(
        &mut self,
        request: &AuthUserGrantRoleRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
        let AuthUserGrantRoleRequest { user: name, role } = request;
        let has_role = self.roles.contains_key(role) || role == ROOT;
        let user = self.user_mut(name)?;
        if !has_role {
            return Err(EtcdError::RoleNotFound);
        }
        let Err(at) = user.roles.binary_search(role) else {
            return Ok(Changed::Nothing);
        };
        user.roles.insert(at, role.clone());
        user.reset_permissions(revision);
        self.revision = revision;
        Ok(Changed::user(name))
    }

    fn revoke_role(
        &mut self,
        request: &AuthUserRevokeRoleRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
        let AuthUserRevokeRoleRequest { name, role } = request;
        self.keep_root(name == ROOT && role == ROOT)?;
        let user = self.user_mut(name)?;
        let at = user
            .roles
            .binary_search(role)
            .map_err(|_| EtcdError::RoleNotGranted)?;
        user.roles.remove(at);
        user.reset_permissions(revision);
        Ok(Changed::user(name))
    }

    fn delete_role(&mut self, name: &str, revision: u64) -> Result<Changed, EtcdError> {
        self.keep_root(name == ROOT)?;
        if !self.roles.remove_mut(name) {
            return Err(EtcdError::RoleNotFound);
        }
        let users = self.change_users_of(name, |user| {
            user.roles.retain(|role| role != name);
            user.reset_permissions(revision);
        });
        Ok(Changed::Records {
            users,
            roles: vec![name.to_owned()],
        })
    }

    fn grant_permission(
        &mut self,
        request: &AuthRoleGrantPermissionRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
        let granted = request.perm.as_ref().ok_or(EtcdError::PermissionNotGiven)?;
        if granted.key.is_empty() || range_of(granted).is_empty() {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        let name = &request.name;
        let permissions = &mut self.role_mut(name)?.permissions;
        match permissions
            .iter_mut()
            .find(|p| is_same_range(p, &granted.key, &granted.range_end))
        {
            Some(existing) => existing.perm_type = granted.perm_type,
            None => permissions.insert(
                permissions.partition_point(|p| p.key <= granted.key),
                granted.clone(),
            ),
        }
        self.change_users_of(name, |user| user.reset_permissions(revision));
        Ok(Changed::role(name))
    }

    fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
        revision: u64,
    ) -> Result<Changed, EtcdError> {
        let AuthRoleRevokePermissionRequest {
            role: name,
            key,
            range_end,
        } = request;
        let permissions = &mut self.role_mut(name)?.permissions;
        let at = permissions
            .iter()
            .position(|p| is_same_range(p, key, range_end));
        permissions.remove(at.ok_or(EtcdError::PermissionNotGranted)?);
        self.change_users_of(name, |user| user.reset_permissions(revision));
        Ok(Changed::role(name))
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, EtcdError> {
        self.users
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or(EtcdError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, EtcdError> {
        self.roles
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or(EtcdError::RoleNotFound)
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

fn is_same_range(permission: &Permission, key: &Bytes, range_end: &Bytes) -> bool {
    permission.key == key && permission.range_end == range_end
}
