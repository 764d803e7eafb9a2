//! Requests to the Auth service, and their comparable responses.

use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, AuthenticateRequest,
    ResponseHeader,
};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::side::with;

/// A request to the Auth service.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub(crate) enum AuthRequest {
    Enable,
    Disable,
    Status,
    Authenticate(AuthenticateRequest),
    UserAdd(AuthUserAddRequest),
    UserGet(AuthUserGetRequest),
    UserList,
    UserDelete(AuthUserDeleteRequest),
    UserChangePassword(AuthUserChangePasswordRequest),
    UserGrantRole(AuthUserGrantRoleRequest),
    UserRevokeRole(AuthUserRevokeRoleRequest),
    RoleAdd(AuthRoleAddRequest),
    RoleGet(AuthRoleGetRequest),
    RoleList,
    RoleDelete(AuthRoleDeleteRequest),
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
}

/// Response to a successful request.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub(crate) struct AuthResponse {
    pub(crate) header: Option<ResponseHeader>,
    pub(crate) content: AuthContent,
}

/// Content of a response, without its header.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AuthContent {
    /// The response has only a header.
    Nothing,
    /// State of authentication: enabled or not, and the revision of users and roles.
    Status(bool, u64),
    /// A token. [`ComparedServer`](super::side::ComparedServer) keeps it, and replaces it by a fixed text.
    Token(String),
    /// Names of users or roles.
    Names(Vec<String>),
    /// Permissions of a role.
    Permissions(Vec<Permission>),
}

impl AuthRequest {
    /// Returns the name of the method.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            AuthRequest::Enable => "AuthEnable",
            AuthRequest::Disable => "AuthDisable",
            AuthRequest::Status => "AuthStatus",
            AuthRequest::Authenticate(_) => "Authenticate",
            AuthRequest::UserAdd(_) => "UserAdd",
            AuthRequest::UserGet(_) => "UserGet",
            AuthRequest::UserList => "UserList",
            AuthRequest::UserDelete(_) => "UserDelete",
            AuthRequest::UserChangePassword(_) => "UserChangePassword",
            AuthRequest::UserGrantRole(_) => "UserGrantRole",
            AuthRequest::UserRevokeRole(_) => "UserRevokeRole",
            AuthRequest::RoleAdd(_) => "RoleAdd",
            AuthRequest::RoleGet(_) => "RoleGet",
            AuthRequest::RoleList => "RoleList",
            AuthRequest::RoleDelete(_) => "RoleDelete",
            AuthRequest::RoleGrantPermission(_) => "RoleGrantPermission",
            AuthRequest::RoleRevokePermission(_) => "RoleRevokePermission",
        }
    }

    /// Returns whether success may change permissions.
    pub(crate) fn is_change(&self) -> bool {
        use AuthRequest::{Authenticate, RoleGet, RoleList, Status, UserGet, UserList};
        !matches!(
            self,
            Status | Authenticate(_) | UserGet(_) | UserList | RoleGet(_) | RoleList
        )
    }

    /// Sends the request with this metadata.
    ///
    /// # Errors
    /// The server refuses it.
    pub(crate) async fn send(
        self,
        auth: &mut AuthClient<Channel>,
        by: &MetadataMap,
    ) -> Result<AuthResponse, Status> {
        use AuthContent::{Names, Nothing, Permissions, Token};

        let (header, content) = match self {
            AuthRequest::Enable => {
                let response = auth
                    .auth_enable(with(by, AuthEnableRequest {}))
                    .await?
                    .into_inner();
                (response.header, Nothing)
            }
            AuthRequest::Disable => {
                let response = auth
                    .auth_disable(with(by, AuthDisableRequest {}))
                    .await?
                    .into_inner();
                (response.header, Nothing)
            }
            AuthRequest::Status => {
                let response = auth
                    .auth_status(with(by, AuthStatusRequest {}))
                    .await?
                    .into_inner();
                (
                    response.header,
                    AuthContent::Status(response.enabled, response.auth_revision),
                )
            }
            AuthRequest::Authenticate(request) => {
                let response = auth.authenticate(with(by, request)).await?.into_inner();
                (response.header, Token(response.token))
            }
            AuthRequest::UserAdd(request) => {
                let response = auth.user_add(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::UserGet(request) => {
                let response = auth.user_get(with(by, request)).await?.into_inner();
                (response.header, Names(response.roles))
            }
            AuthRequest::UserList => {
                let response = auth
                    .user_list(with(by, AuthUserListRequest {}))
                    .await?
                    .into_inner();
                (response.header, Names(response.users))
            }
            AuthRequest::UserDelete(request) => {
                let response = auth.user_delete(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::UserChangePassword(request) => {
                let response = auth.user_change_password(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::UserGrantRole(request) => {
                let response = auth.user_grant_role(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::UserRevokeRole(request) => {
                let response = auth.user_revoke_role(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::RoleAdd(request) => {
                let response = auth.role_add(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::RoleGet(request) => {
                let response = auth.role_get(with(by, request)).await?.into_inner();
                (response.header, Permissions(response.perm))
            }
            AuthRequest::RoleList => {
                let response = auth
                    .role_list(with(by, AuthRoleListRequest {}))
                    .await?
                    .into_inner();
                (response.header, Names(response.roles))
            }
            AuthRequest::RoleDelete(request) => {
                let response = auth.role_delete(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::RoleGrantPermission(request) => {
                let response = auth.role_grant_permission(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
            AuthRequest::RoleRevokePermission(request) => {
                let response = auth.role_revoke_permission(with(by, request)).await?;
                (response.into_inner().header, Nothing)
            }
        };

        Ok(AuthResponse { header, content })
    }
}
