//! Authentication over gRPC: logins, tokens, the permissions that each method needs, and the audit log.

mod audit;
mod history;
pub(crate) mod logins;
pub(crate) mod long_reads;
mod permissions;
#[cfg(feature = "jwt")]
mod signed;
mod tokens;
mod watchers;

use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest,
};
use tonic::transport::Channel;

use crate::harness::TestMember;
use crate::harness::auth::{Calls, Token, log_in, set_up};

/// Starts a member on which authentication is enabled. `root` may do everything; `alice` has the role `app`, which may
/// read and write the keys from `a` to `c`.
async fn start_member(flags: &[&str]) -> TestMember {
    let server = TestMember::start(&[&["--bcrypt-cost=4"], flags].concat()).await;
    set_up(server.channel()).await;
    server
}

fn kv(server: &TestMember, token: &Token) -> KvClient<Calls> {
    KvClient::with_interceptor(server.channel(), token.clone())
}

fn auth(server: &TestMember, token: &Token) -> AuthClient<Calls> {
    AuthClient::with_interceptor(server.channel(), token.clone())
}

/// Takes the permissions of `alice` away.
pub(crate) async fn revoke(server: &TestMember, root: &Token) {
    let revoked = AuthRoleRevokePermissionRequest {
        role: "app".to_owned(),
        key: "a".into(),
        range_end: "c".into(),
    };
    auth(server, root)
        .role_revoke_permission(revoked)
        .await
        .unwrap();
}

/// Sets the password of a user.
pub(crate) async fn set_password(channel: Channel, root: &Token, name: &str, password: &str) {
    let change = AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        ..Default::default()
    };
    let mut auth = AuthClient::with_interceptor(channel, root.clone());
    auth.user_change_password(change).await.unwrap();
}

/// Sets the password of `alice` again, and ends her streams, as `stentorctl user passwd` does.
pub(crate) async fn end_streams_of_alice(channel: Channel, root: &Token) {
    let change = AuthUserChangePasswordRequest {
        name: "alice".to_owned(),
        password: "alice's".to_owned(),
        end_streams: true,
        ..Default::default()
    };
    let mut auth = AuthClient::with_interceptor(channel, root.clone());
    auth.user_change_password(change).await.unwrap();
}

/// Deletes `alice`, and creates another user with the same name, password and role.
pub(crate) async fn replace_alice(channel: Channel, root: &Token) {
    let mut auth = AuthClient::with_interceptor(channel, root.clone());
    let name = "alice".to_owned();
    let delete = AuthUserDeleteRequest { name: name.clone() };
    auth.user_delete(delete).await.unwrap();

    let add = AuthUserAddRequest {
        name: name.clone(),
        password: "alice's".to_owned(),
        ..Default::default()
    };
    auth.user_add(add).await.unwrap();

    let grant = AuthUserGrantRoleRequest {
        user: name,
        role: "app".to_owned(),
    };
    auth.user_grant_role(grant).await.unwrap();
}
