//! Users and tokens for tests with authentication.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;

use parking_lot::Mutex;
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Sends a token with each call.
#[derive(Clone, Debug, Default)]
pub struct Token(pub String);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.0.is_empty() {
            request
                .metadata_mut()
                .insert("token", self.0.parse().unwrap());
        }
        Ok(request)
    }
}

/// A token that a new login can replace in all clones. It is empty at first.
#[derive(Clone, Debug, Default)]
pub struct SharedToken(pub Arc<Mutex<Token>>);

impl Interceptor for SharedToken {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        self.0.lock().call(request)
    }
}

/// A channel whose calls have a token.
pub type Calls = InterceptedService<Channel, Token>;

/// Enables authentication. `root` may do everything; `alice` has the role `app`, which may read and write the keys from
/// `a` to `c`.
pub async fn set_up(channel: Channel) {
    let mut auth = AuthClient::new(channel);
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            password: format!("{name}'s"),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
    }

    let role = AuthRoleAddRequest {
        name: "app".to_owned(),
    };
    auth.role_add(role).await.unwrap();
    for (user, role) in [("root", "root"), ("alice", "app")] {
        let granted = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.user_grant_role(granted).await.unwrap();
    }

    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: "a".into(),
        range_end: "c".into(),
    };
    let granted = AuthRoleGrantPermissionRequest {
        name: "app".to_owned(),
        perm: Some(perm),
    };
    auth.role_grant_permission(granted).await.unwrap();

    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

/// Logs a user in with the password that [`set_up`] has chosen.
pub async fn log_in(channel: Channel, name: &str) -> Token {
    try_log_in(channel, name).await.unwrap()
}

/// Like [`log_in`], for a member that may be down.
///
/// # Errors
/// The error of the call.
pub async fn try_log_in(channel: Channel, name: &str) -> Result<Token, Status> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: format!("{name}'s"),
    };
    Ok(Token(
        AuthClient::new(channel)
            .authenticate(request)
            .await?
            .into_inner()
            .token,
    ))
}
