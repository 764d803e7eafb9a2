//! Authentication over gRPC: logins, tokens, the permissions that each method needs, and the audit log.

mod audit;
mod history;
pub(crate) mod logins;
mod permissions;
#[cfg(feature = "jwt")]
mod signed;
mod tokens;

use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::harness::TestMember;

/// Sends a token with each call.
#[derive(Clone, Debug)]
pub(crate) struct Token(pub(crate) String);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.0.is_empty() {
            request.metadata_mut().insert("token", self.0.parse().unwrap());
        }
        Ok(request)
    }
}

pub(crate) type Calls = InterceptedService<Channel, Token>;

/// Starts a member on which authentication is enabled. `root` may do everything; `alice` has the role `app`, which may
/// read and write the keys from `a` to `c`.
async fn start_member(flags: &[&str]) -> TestMember {
    let server = TestMember::start(&[&["--bcrypt-cost=4"], flags].concat()).await;
    set_up(server.channel()).await;
    server
}

/// Creates the users and enables authentication.
pub(crate) async fn set_up(channel: Channel) {
    let mut auth = AuthClient::new(channel);
    for name in ["root", "alice"] {
        let password = format!("{name}'s");
        auth.user_add(AuthUserAddRequest { name: name.to_owned(), password, ..Default::default() }).await.unwrap();
    }
    auth.role_add(AuthRoleAddRequest { name: "app".to_owned() }).await.unwrap();
    for (user, role) in [("root", "root"), ("alice", "app")] {
        let granted = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        auth.user_grant_role(granted).await.unwrap();
    }
    let perm = Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "c".into() };
    let granted = AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm: Some(perm) };
    auth.role_grant_permission(granted).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

/// Logs a user in with the password that [`set_up`] has chosen.
pub(crate) async fn log_in(channel: Channel, name: &str) -> Token {
    let request = AuthenticateRequest { name: name.to_owned(), password: format!("{name}'s") };
    Token(AuthClient::new(channel).authenticate(request).await.unwrap().into_inner().token)
}

fn kv(server: &TestMember, token: &Token) -> KvClient<Calls> {
    KvClient::with_interceptor(server.channel(), token.clone())
}

fn auth(server: &TestMember, token: &Token) -> AuthClient<Calls> {
    AuthClient::with_interceptor(server.channel(), token.clone())
}

/// Takes the permissions of `alice` away.
pub(crate) async fn revoke(server: &TestMember, root: &Token) {
    let revoked = AuthRoleRevokePermissionRequest { role: "app".to_owned(), key: "a".into(), range_end: "c".into() };
    auth(server, root).role_revoke_permission(revoked).await.unwrap();
}
