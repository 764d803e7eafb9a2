//! Auth service: logins, users, roles and permissions.

use std::mem::take;
use std::sync::Arc;

use stentor_node::{Accounts, Consistency, LocalState, LoginClient, Reads};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_server::Auth;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use stentor_proto::grpc::USER_METADATA;
use stentor_proto::storagepb::auth_change::Change;
use stentor_state::Caller;
use stentor_state::auth::AccessRequest;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::call::{Reply, caller, split};

/// Refusal of `AuthDisable` by a member that wouldn't start again afterwards.
const LOGIN_REQUIRED: &str = "stentor: authentication can't be disabled, because this member has \
     --initial-root-password-file: first restart all members without that setting";

/// Refusal of a password for a user that was created without one.
const NO_PASSWORD: &str = "stentor: this user was created without a password, and can't get one: create a user with \
     a password, and grant it the same roles";

/// gRPC service `Auth`.
pub(crate) struct AuthService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) accounts: Arc<Accounts>,
}

impl AuthService {
    /// Proposes a change on behalf of the caller, and returns the header of the response.
    async fn change<T>(
        &self,
        request: Request<T>,
        change: fn(T) -> Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        let (caller, message) = split(request);
        let revision = self.accounts.change(&caller, change(message)).await?;
        Ok(Some(self.local.header(revision)))
    }

    /// Refuses a user that was created without a password. etcd reports success for such a user, and sets none.
    async fn ensure_takes_password(&self, name: &str) -> Result<(), Status> {
        let view = self.reads.read(Consistency::Linearizable).await?;
        match view.auth().user(name) {
            Some(user) if user.password_hash().is_none() => {
                Err(Status::failed_precondition(NO_PASSWORD))
            }
            _ => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Reply<AuthEnableResponse> {
        Ok(Response::new(AuthEnableResponse {
            header: self.change(request, Change::Enable).await?,
        }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Reply<AuthDisableResponse> {
        if self.local.settings.requires_login {
            return Err(Status::failed_precondition(LOGIN_REQUIRED));
        }

        Ok(Response::new(AuthDisableResponse {
            header: self.change(request, Change::Disable).await?,
        }))
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Reply<AuthStatusResponse> {
        // Anonymous callers are allowed, since clients use this method to find out whether they need a token.
        let caller = caller(request.extensions());
        if let Caller::Unidentified(refusal) = caller {
            return Err(refusal.into());
        }

        let view = self.reads.read(Consistency::Linearizable).await?;
        let mut response = Response::new(AuthStatusResponse {
            header: Some(self.local.header(view.revision())),
            enabled: view.auth().is_enabled(),
            auth_revision: view.auth().revision(),
        });

        let user = MetadataValue::from_bytes(caller.user().unwrap_or_default().as_bytes());
        response.metadata_mut().insert_bin(USER_METADATA, user);
        Ok(response)
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Reply<AuthenticateResponse> {
        let (metadata, extensions, AuthenticateRequest { name, password }) = request.into_parts();
        let client = LoginClient::of(&metadata.into_headers(), &extensions);

        let token = self.accounts.log_in(client, &name, &password).await?;
        let header = Some(self.local.current_header());
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        mut request: Request<AuthUserAddRequest>,
    ) -> Reply<AuthUserAddResponse> {
        let user = request.get_mut();

        // Replace the password with its hash, so that the plain text never enters the replicated log.
        let password = take(&mut user.password);
        let hashed = take(&mut user.hashed_password);
        if !user.options.is_some_and(|options| options.no_password) {
            user.hashed_password = self.accounts.hash_password(password, hashed).await?;
        }

        Ok(Response::new(AuthUserAddResponse {
            header: self.change(request, Change::UserAdd).await?,
        }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Reply<AuthUserGetResponse> {
        let (caller, AuthUserGetRequest { name }) = split(request);
        let view = self.reads.read(Consistency::Linearizable).await?;
        view.authorize(&caller, &AccessRequest::ShowUser(&name))?;

        let user = view.auth().user(&name).ok_or(EtcdError::UserNotFound)?;
        Ok(Response::new(AuthUserGetResponse {
            header: Some(self.local.header(view.revision())),
            roles: user.roles().to_vec(),
        }))
    }

    async fn user_list(&self, _: Request<AuthUserListRequest>) -> Reply<AuthUserListResponse> {
        let view = self.reads.read(Consistency::Linearizable).await?;
        let users = view.auth().user_names();
        Ok(Response::new(AuthUserListResponse {
            header: Some(self.local.header(view.revision())),
            users,
        }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Reply<AuthUserDeleteResponse> {
        Ok(Response::new(AuthUserDeleteResponse {
            header: self.change(request, Change::UserDelete).await?,
        }))
    }

    async fn user_change_password(
        &self,
        mut request: Request<AuthUserChangePasswordRequest>,
    ) -> Reply<AuthUserChangePasswordResponse> {
        let user = request.get_mut();
        let password = take(&mut user.password);
        let hashed = take(&mut user.hashed_password);
        if !password.is_empty() || !hashed.is_empty() {
            self.ensure_takes_password(&user.name).await?;
        }
        user.hashed_password = self.accounts.hash_password(password, hashed).await?;

        Ok(Response::new(AuthUserChangePasswordResponse {
            header: self.change(request, Change::UserChangePassword).await?,
        }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Reply<AuthUserGrantRoleResponse> {
        Ok(Response::new(AuthUserGrantRoleResponse {
            header: self.change(request, Change::UserGrantRole).await?,
        }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Reply<AuthUserRevokeRoleResponse> {
        Ok(Response::new(AuthUserRevokeRoleResponse {
            header: self.change(request, Change::UserRevokeRole).await?,
        }))
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Reply<AuthRoleAddResponse> {
        Ok(Response::new(AuthRoleAddResponse {
            header: self.change(request, Change::RoleAdd).await?,
        }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Reply<AuthRoleGetResponse> {
        let (caller, AuthRoleGetRequest { role }) = split(request);
        let view = self.reads.read(Consistency::Linearizable).await?;
        view.authorize(&caller, &AccessRequest::ShowRole(&role))?;

        let perm = view
            .auth()
            .permissions_of_role(&role)
            .ok_or(EtcdError::RoleNotFound)?;
        Ok(Response::new(AuthRoleGetResponse {
            header: Some(self.local.header(view.revision())),
            perm,
        }))
    }

    async fn role_list(&self, _: Request<AuthRoleListRequest>) -> Reply<AuthRoleListResponse> {
        let view = self.reads.read(Consistency::Linearizable).await?;
        let roles = view.auth().role_names().cloned().collect();
        Ok(Response::new(AuthRoleListResponse {
            header: Some(self.local.header(view.revision())),
            roles,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Reply<AuthRoleDeleteResponse> {
        Ok(Response::new(AuthRoleDeleteResponse {
            header: self.change(request, Change::RoleDelete).await?,
        }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Reply<AuthRoleGrantPermissionResponse> {
        Ok(Response::new(AuthRoleGrantPermissionResponse {
            header: self.change(request, Change::RoleGrantPermission).await?,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Reply<AuthRoleRevokePermissionResponse> {
        Ok(Response::new(AuthRoleRevokePermissionResponse {
            header: self.change(request, Change::RoleRevokePermission).await?,
        }))
    }
}
