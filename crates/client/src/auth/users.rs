//! Switches authentication, and manages users.

use stentor_proto::authpb::UserAddOptions;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use crate::{Client, Error, ErrorKind, Result};

/// Result of [`Client::auth_status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthStatus {
    /// True if calls need a user.
    pub enabled: bool,
    /// Increases with every change of users, roles or permissions. It is not a revision of the store.
    pub revision: u64,
}

/// # Users, roles and permissions
///
/// A user has roles, and a role has permissions for ranges of keys. The role `root` allows everything, and its users
/// are the administrators. Once authentication is enabled, these methods need an administrator; `user_get` also works
/// for the user itself, and `role_get` for its roles.
///
/// Changes are not retried after a missing response: they fail with [`Ambiguous`](ErrorKind::Ambiguous), and you can
/// repeat them. Passwords are sent as they are, so use TLS.
impl Client {
    /// Enables authentication: from now on, almost every call needs a user. Has no effect if it is enabled already.
    ///
    /// This client needs [`credentials`](crate::ClientBuilder::credentials) to continue. It sends them as soon as the
    /// server asks for them.
    ///
    /// ```no_run
    /// # async fn example() -> stentor_client::Result<()> {
    /// use stentor_client::{Client, KeyRange};
    /// use stentor_client::admin::Permission;
    ///
    /// let admin = Client::builder(["10.0.0.1:2379"]).credentials("root", "a long password").connect().await?;
    /// admin.user_add("root", "a long password").await?;
    /// admin.user_grant_role("root", "root").await?;
    /// admin.auth_enable().await?;
    ///
    /// admin.role_add("billing").await?;
    /// admin.role_grant_permission("billing", Permission::read_write(KeyRange::prefix("/billing/"))).await?;
    /// admin.user_add("billing-1", "another password").await?;
    /// admin.user_grant_role("billing-1", "billing").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`RootUserMissing`](ErrorKind::RootUserMissing) if there is no user `root` with the role `root`;
    /// [`Ambiguous`](ErrorKind::Ambiguous) if it was sent, but no response arrived.
    ///
    /// # Cancel safety
    /// If the future is dropped, authentication may or may not be enabled. The same applies to all changes.
    pub async fn auth_enable(&self) -> Result<()> {
        self.change(AuthEnableRequest {}).await
    }

    /// Disables authentication: every client can read and write all keys. Users and roles remain.
    ///
    /// # Errors
    /// Returns [`PermissionDenied`](ErrorKind::PermissionDenied) if the user is no administrator;
    /// [`Ambiguous`](ErrorKind::Ambiguous) if it was sent, but no response arrived. The same applies to all changes.
    pub async fn auth_disable(&self) -> Result<()> {
        self.change(AuthDisableRequest {}).await
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// Returns [`Unsupported`](ErrorKind::Unsupported) from etcd 3.4, and the errors of a read.
    pub async fn auth_status(&self) -> Result<AuthStatus> {
        let response = self.read(AuthStatusRequest {}).await?;
        Ok(AuthStatus {
            enabled: response.enabled,
            revision: response.auth_revision,
        })
    }

    /// Adds a user that logs in with a password. It has no permissions until it is
    /// [granted a role](Self::user_grant_role).
    ///
    /// # Errors
    /// Returns [`UserExists`](ErrorKind::UserExists), [`InvalidArgument`](ErrorKind::InvalidArgument) if the name or
    /// the password is empty, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn user_add(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<()> {
        let request = AuthUserAddRequest {
            name: non_empty("name", name.into())?,
            password: non_empty("password", password.into())?,
            ..AuthUserAddRequest::default()
        };
        self.change(request).await
    }

    /// Adds a user that can't log in with a password, only with a client certificate that has the user's name as its
    /// common name. The server must verify client certificates (`--client-cert-auth`).
    ///
    /// # Errors
    /// Returns the errors of [`user_add`](Self::user_add).
    pub async fn user_add_without_password(&self, name: impl Into<String>) -> Result<()> {
        let request = AuthUserAddRequest {
            name: non_empty("name", name.into())?,
            options: Some(UserAddOptions { no_password: true }),
            ..AuthUserAddRequest::default()
        };
        self.change(request).await
    }

    /// Returns the names of the user's roles.
    ///
    /// # Errors
    /// Returns [`UserNotFound`](ErrorKind::UserNotFound), and [`PermissionDenied`](ErrorKind::PermissionDenied) if this
    /// client is neither an administrator nor this user.
    pub async fn user_get(&self, name: impl Into<String>) -> Result<Vec<String>> {
        let request = AuthUserGetRequest { name: name.into() };
        Ok(self.read(request).await?.roles)
    }

    /// Returns the names of all users.
    ///
    /// # Errors
    /// Returns [`PermissionDenied`](ErrorKind::PermissionDenied) if the user is no administrator.
    pub async fn user_list(&self) -> Result<Vec<String>> {
        Ok(self.read(AuthUserListRequest {}).await?.users)
    }

    /// Deletes a user. Its tokens become invalid immediately.
    ///
    /// # Errors
    /// Returns [`UserNotFound`](ErrorKind::UserNotFound), [`InvalidArgument`](ErrorKind::InvalidArgument) for the user
    /// `root` while authentication is enabled, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn user_delete(&self, name: impl Into<String>) -> Result<()> {
        self.change(AuthUserDeleteRequest { name: name.into() })
            .await
    }

    /// Changes the password of a user. Its tokens become invalid immediately, and its clients need the new password.
    /// Those with [`credentials_from`](crate::ClientBuilder::credentials_from) ask the program for it and continue.
    ///
    /// # Errors
    /// Returns [`UserNotFound`](ErrorKind::UserNotFound), [`InvalidArgument`](ErrorKind::InvalidArgument) if the
    /// password is empty, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn user_change_password(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<()> {
        let request = AuthUserChangePasswordRequest {
            name: name.into(),
            password: non_empty("password", password.into())?,
            ..AuthUserChangePasswordRequest::default()
        };
        self.change(request).await
    }

    /// Grants a role to a user. Has no effect if the user has it already.
    ///
    /// # Errors
    /// Returns [`UserNotFound`](ErrorKind::UserNotFound), [`RoleNotFound`](ErrorKind::RoleNotFound), and the errors of
    /// [`auth_disable`](Self::auth_disable).
    pub async fn user_grant_role(
        &self,
        user: impl Into<String>,
        role: impl Into<String>,
    ) -> Result<()> {
        self.change(AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        })
        .await
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// Returns [`UserNotFound`](ErrorKind::UserNotFound), [`NotGranted`](ErrorKind::NotGranted) if the user does not
    /// have the role, [`InvalidArgument`](ErrorKind::InvalidArgument) for the role `root` of the user `root` while
    /// authentication is enabled, and the errors of [`auth_disable`](Self::auth_disable).
    pub async fn user_revoke_role(
        &self,
        user: impl Into<String>,
        role: impl Into<String>,
    ) -> Result<()> {
        self.change(AuthUserRevokeRoleRequest {
            name: user.into(),
            role: role.into(),
        })
        .await
    }
}

/// Rejects an empty name or password. An empty password is nearly always a variable that wasn't set, and servers would
/// report an empty name as a missing login.
fn non_empty(what: &str, text: String) -> Result<String> {
    if text.is_empty() {
        return Err(Error::with(
            ErrorKind::InvalidArgument,
            format!("the {what} is empty"),
        ));
    }
    Ok(text)
}
