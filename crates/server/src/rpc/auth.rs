//! Auth service: logins, users, roles and permissions.

use std::mem::take;
use std::sync::Arc;

use stentor_grpc::USER_METADATA;
use stentor_node::{Accounts, Consistency, Local, LoginClient, Reads};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_server::Auth;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use stentor_proto::storagepb::auth_change::Change;
use stentor_state::Caller;
use stentor_state::auth::Request as Access;
use tonic::metadata::MetadataValue;
use tonic::{Extensions, Request, Response, Status};

use super::caller;

/// gRPC service `Auth`.
#[derive(Clone)]
pub struct AuthService {
    local: Arc<Local>,
    reads: Arc<Reads>,
    accounts: Arc<Accounts>,
}

impl AuthService {
    /// Creates the service.
    pub fn new(local: Arc<Local>, reads: Arc<Reads>, accounts: Arc<Accounts>) -> AuthService {
        AuthService { local, reads, accounts }
    }

    /// Proposes a change on behalf of the caller, and returns the header of the response.
    async fn change(&self, extensions: &Extensions, change: Change) -> Result<Option<ResponseHeader>, Status> {
        let revision = self.accounts.change(&caller(extensions), change).await?;
        Ok(Some(self.local.header(revision)))
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Result<Response<AuthEnableResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::Enable(request)).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::Disable(request)).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        // Clients without a token ask whether they need one.
        let caller = caller(request.extensions());
        if let Caller::Unidentified(refusal) = caller {
            return Err(refusal.into());
        }
        let view = self.reads.read(Consistency::Linearizable).await?;
        let header = Some(self.local.header(view.revision()));
        let (enabled, auth_revision) = (view.auth().is_enabled(), view.auth().revision());
        let mut response = Response::new(AuthStatusResponse { header, enabled, auth_revision });
        let user = MetadataValue::from_bytes(caller.user().unwrap_or_default().as_bytes());
        response.metadata_mut().insert_bin(USER_METADATA, user);
        Ok(response)
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let (metadata, extensions, AuthenticateRequest { name, password }) = request.into_parts();
        let client = LoginClient::of(&metadata.into_headers(), &extensions);
        let token = self.accounts.log_in(client, &name, &password).await?;
        let header = Some(self.local.current_header());
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Result<Response<AuthUserAddResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        // The log contains only the hash.
        let (password, hashed) = (take(&mut request.password), take(&mut request.hashed_password));
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.accounts.hash_password(password, hashed).await?;
        }
        let header = self.change(&extensions, Change::UserAdd(request)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
        let (_, extensions, AuthUserGetRequest { name }) = request.into_parts();
        let view = self.reads.read(Consistency::Linearizable).await?;
        view.authorize(&caller(&extensions), &Access::ShowUser(&name))?;
        let roles = view.auth().user(&name).ok_or(EtcdError::UserNotFound)?.roles().to_vec();
        Ok(Response::new(AuthUserGetResponse { header: Some(self.local.header(view.revision())), roles }))
    }

    async fn user_list(&self, _: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
        let view = self.reads.read(Consistency::Linearizable).await?;
        let users = view.auth().user_names();
        Ok(Response::new(AuthUserListResponse { header: Some(self.local.header(view.revision())), users }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::UserDelete(request)).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        let (password, hashed) = (take(&mut request.password), take(&mut request.hashed_password));
        request.hashed_password = self.accounts.hash_password(password, hashed).await?;
        let header = self.change(&extensions, Change::UserChangePassword(request)).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::UserGrantRole(request)).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::UserRevokeRole(request)).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Result<Response<AuthRoleAddResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::RoleAdd(request)).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
        let (_, extensions, AuthRoleGetRequest { role }) = request.into_parts();
        let view = self.reads.read(Consistency::Linearizable).await?;
        view.authorize(&caller(&extensions), &Access::ShowRole(&role))?;
        let perm = view.auth().permissions_of_role(&role).ok_or(EtcdError::RoleNotFound)?;
        Ok(Response::new(AuthRoleGetResponse { header: Some(self.local.header(view.revision())), perm }))
    }

    async fn role_list(&self, _: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
        let view = self.reads.read(Consistency::Linearizable).await?;
        let roles = view.auth().role_names().cloned().collect();
        Ok(Response::new(AuthRoleListResponse { header: Some(self.local.header(view.revision())), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::RoleDelete(request)).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::RoleGrantPermission(request)).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let header = self.change(&extensions, Change::RoleRevokePermission(request)).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
