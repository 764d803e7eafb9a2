//! Manages roles and their permissions.

use stentor_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};

use crate::auth::Permission;
use crate::transport::{Purpose, RetryRule};
use crate::{Client, ErrorKind, KeyRange, Result};

impl Client {
    /// Adds a role without permissions.
    ///
    /// # Errors
    /// Returns [`RoleExists`](ErrorKind::RoleExists), [`InvalidArgument`](ErrorKind::InvalidArgument) if the name is
    /// empty, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn role_add(&self, name: impl Into<String>) -> Result<()> {
        self.change(AuthRoleAddRequest { name: name.into() }).await
    }

    /// Returns the permissions of a role, in key order. With a [namespace](Self::namespaced), only those for its keys.
    ///
    /// # Errors
    /// Returns [`RoleNotFound`](ErrorKind::RoleNotFound), and [`PermissionDenied`](ErrorKind::PermissionDenied) if the
    /// user is no administrator and does not have the role.
    pub async fn role_get(&self, name: impl Into<String>) -> Result<Vec<Permission>> {
        let request = AuthRoleGetRequest { role: name.into() };
        let core = &self.core;
        let completed = core.call(Purpose::Call, RetryRule::Always, request).await?;

        let mut permissions = Vec::new();
        for wire in completed.response.perm {
            match Permission::from_wire(wire, &self.namespace) {
                Ok(Some(permission)) => permissions.push(permission),
                // The permission covers no key of the namespace.
                Ok(None) => {}
                Err(error) => return Err(error.at(&completed.connection.endpoint)),
            }
        }
        Ok(permissions)
    }

    /// Returns the names of all roles.
    ///
    /// # Errors
    /// Returns [`PermissionDenied`](ErrorKind::PermissionDenied) if the user is no administrator.
    pub async fn role_list(&self) -> Result<Vec<String>> {
        Ok(self.read(AuthRoleListRequest {}).await?.roles)
    }

    /// Deletes a role, and revokes it from all users.
    ///
    /// # Errors
    /// Returns [`RoleNotFound`](ErrorKind::RoleNotFound), [`InvalidArgument`](ErrorKind::InvalidArgument) for the role
    /// `root` while authentication is enabled, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn role_delete(&self, name: impl Into<String>) -> Result<()> {
        self.change(AuthRoleDeleteRequest { role: name.into() })
            .await
    }

    /// Grants a permission to a role. Replaces the access of an earlier permission for exactly the same range.
    ///
    /// A [segment](KeyRange::segment) consists of two ranges, the key and the keys below it, which are granted one
    /// after the other.
    ///
    /// # Errors
    /// Returns [`RoleNotFound`](ErrorKind::RoleNotFound), [`InvalidArgument`](ErrorKind::InvalidArgument) if the range
    /// is empty, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn role_grant_permission(
        &self,
        role: impl Into<String>,
        permission: Permission,
    ) -> Result<()> {
        let name = role.into();
        for range in self.namespace.range(&permission.range)?.parts() {
            let request = AuthRoleGrantPermissionRequest {
                name: name.clone(),
                perm: Some(permission.access.to_wire(&range)),
            };
            self.change(request).await?;
        }
        Ok(())
    }

    /// Revokes the permission for a range from a role. The range must be equal to the granted one; a part of a range
    /// can't be revoked.
    ///
    /// # Errors
    /// Returns [`RoleNotFound`](ErrorKind::RoleNotFound), [`NotGranted`](ErrorKind::NotGranted) if the role has no
    /// permission for exactly this range, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn role_revoke_permission(
        &self,
        role: impl Into<String>,
        range: KeyRange,
    ) -> Result<()> {
        let role = role.into();
        let mut revoked = false;
        let mut missing = None;

        for part in self.namespace.range(&range)?.parts() {
            let (key, range_end) = part.to_wire();
            let request = AuthRoleRevokePermissionRequest {
                role: role.clone(),
                key,
                range_end,
            };
            match self.change(request).await {
                Ok(()) => revoked = true,
                // An earlier call may have revoked only one part of a segment.
                Err(error) if error.kind() == ErrorKind::NotGranted => missing = Some(error),
                Err(error) => return Err(error),
            }
        }

        match missing {
            Some(error) if !revoked => Err(error),
            _ => Ok(()),
        }
    }
}
