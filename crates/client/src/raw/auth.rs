use std::sync::Arc;

use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
};

use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls on authentication, users and roles; see [`Client::auth`](crate::raw::Client::auth).
#[derive(Clone, Copy, Debug)]
pub struct Auth<'a> {
    connection: &'a Arc<Connection>,
}

impl<'a> Auth<'a> {
    pub(crate) fn new(connection: &'a Arc<Connection>) -> Auth<'a> {
        Auth { connection }
    }

    /// Requires authentication from now on.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error). [`Error::may_have_applied`](crate::raw::Error::may_have_applied) returns
    /// whether the change may have been applied. The same applies to all changes.
    pub async fn enable(self) -> Result<AuthEnableResponse> {
        self.connection.unary(AuthEnableRequest {}).await
    }

    /// Stops requiring authentication.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn disable(self) -> Result<AuthDisableResponse> {
        self.connection.unary(AuthDisableRequest {}).await
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error). The same applies to all reads.
    pub async fn status(self) -> Result<AuthStatusResponse> {
        self.connection.unary(AuthStatusRequest {}).await
    }

    /// Adds a user.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn user_add(self, request: AuthUserAddRequest) -> Result<AuthUserAddResponse> {
        self.connection.unary(request).await
    }

    /// Returns the roles of a user.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn user_get(self, request: AuthUserGetRequest) -> Result<AuthUserGetResponse> {
        self.connection.unary(request).await
    }

    /// Returns the names of all users.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn user_list(self) -> Result<AuthUserListResponse> {
        self.connection.unary(AuthUserListRequest {}).await
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn user_delete(self, request: AuthUserDeleteRequest) -> Result<AuthUserDeleteResponse> {
        self.connection.unary(request).await
    }

    /// Changes the password of a user.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn user_change_password(
        self,
        request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse> {
        self.connection.unary(request).await
    }

    /// Grants a role to a user.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn user_grant_role(self, request: AuthUserGrantRoleRequest) -> Result<AuthUserGrantRoleResponse> {
        self.connection.unary(request).await
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn user_revoke_role(self, request: AuthUserRevokeRoleRequest) -> Result<AuthUserRevokeRoleResponse> {
        self.connection.unary(request).await
    }

    /// Adds a role.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn role_add(self, request: AuthRoleAddRequest) -> Result<AuthRoleAddResponse> {
        self.connection.unary(request).await
    }

    /// Returns the permissions of a role.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn role_get(self, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse> {
        self.connection.unary(request).await
    }

    /// Returns the names of all roles.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn role_list(self) -> Result<AuthRoleListResponse> {
        self.connection.unary(AuthRoleListRequest {}).await
    }

    /// Deletes a role, also from the users that have it.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn role_delete(self, request: AuthRoleDeleteRequest) -> Result<AuthRoleDeleteResponse> {
        self.connection.unary(request).await
    }

    /// Grants a permission to a role.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn role_grant_permission(
        self,
        request: AuthRoleGrantPermissionRequest,
    ) -> Result<AuthRoleGrantPermissionResponse> {
        self.connection.unary(request).await
    }

    /// Revokes a permission from a role.
    ///
    /// # Errors
    /// Returns the errors of [`enable`](Self::enable).
    pub async fn role_revoke_permission(
        self,
        request: AuthRoleRevokePermissionRequest,
    ) -> Result<AuthRoleRevokePermissionResponse> {
        self.connection.unary(request).await
    }
}
