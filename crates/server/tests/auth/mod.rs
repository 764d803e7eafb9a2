//! Authentication over gRPC: logins, tokens, the permissions that each method needs, and the audit log.

mod audit;
mod history;
pub(crate) mod logins;
mod permissions;
#[cfg(feature = "jwt")]
mod signed;
mod tokens;

use stentor_proto::etcdserverpb::AuthRoleRevokePermissionRequest;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;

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
