//! Users and roles.

use anyhow::Result;
use bytes::Bytes;
use http::HeaderValue;
use prost::Message;
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse,
};

use super::connection::{Connection, Endpoint, Protocol};

/// Password of all users.
pub(crate) const PASSWORD: &str = "correct horse battery staple";

/// Administers users and roles.
pub(crate) struct Administrator(Connection);

impl Administrator {
    /// Connects, and adds the user `root`, which authentication requires.
    pub(crate) async fn create(endpoint: &Endpoint) -> Result<Administrator> {
        let administrator = Administrator(Connection::open(endpoint, Protocol::Grpc).await?);
        administrator.add_user("root", "root").await?;
        Ok(administrator)
    }

    async fn call(&self, method: &str, request: impl Message) -> Result<()> {
        self.0.method(method)?.send(&request).await
    }

    /// Adds a role that may read and write some ranges, each given as `key` and `range_end`.
    pub(crate) async fn add_role(
        &self,
        name: &str,
        ranges: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<()> {
        self.call("Auth/RoleAdd", AuthRoleAddRequest { name: name.into() })
            .await?;

        for (key, range_end) in ranges {
            let perm = Some(Permission {
                perm_type: Type::Readwrite.into(),
                key,
                range_end,
            });
            let grant = AuthRoleGrantPermissionRequest {
                name: name.into(),
                perm,
            };
            self.call("Auth/RoleGrantPermission", grant).await?;
        }
        Ok(())
    }

    /// Adds a user with a role.
    pub(crate) async fn add_user(&self, name: &str, role: &str) -> Result<()> {
        let add = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        self.call("Auth/UserAdd", add).await?;

        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: role.into(),
        };
        self.call("Auth/UserGrantRole", grant).await
    }

    /// Enables authentication, and returns a token of this user.
    pub(crate) async fn enable(&self, user: &str) -> Result<HeaderValue> {
        self.call("Auth/AuthEnable", AuthEnableRequest {}).await?;
        let request = AuthenticateRequest {
            name: user.into(),
            password: PASSWORD.into(),
        };
        let response: AuthenticateResponse =
            self.0.method("Auth/Authenticate")?.send(&request).await?;
        Ok(HeaderValue::from_str(&response.token)?)
    }
}
