//! Users and roles.

use anyhow::{Context, Result};
use bytes::Bytes;
use http::HeaderValue;
use prost::Message;
use stentor_proto::authpb::{Permission, UserAddOptions, permission::Type};
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse,
};

use crate::connection::{Connection, Windows};
use crate::endpoint::Endpoint;
use crate::scan::Malformed;
use crate::wire::framed;

/// Password of all users.
pub const PASSWORD: &str = "correct horse battery staple";

/// Administers users and roles.
pub struct Administrator {
    connection: Connection,
}

impl Administrator {
    /// Connects to a server.
    ///
    /// # Errors
    /// The server is unreachable.
    pub async fn connect(endpoint: &Endpoint) -> Result<Administrator> {
        Ok(Administrator { connection: Connection::open(endpoint, Windows::LARGE).await? })
    }

    /// Calls a method of the service `Auth`.
    async fn call(&self, method: &str, token: Option<&HeaderValue>, request: &impl Message) -> Result<Bytes> {
        let call = self.connection.method(&format!("etcdserverpb.Auth/{method}"))?.with_token(token.cloned());
        let mut response = Bytes::new();
        let keep = |message: &[u8]| {
            response = Bytes::copy_from_slice(message);
            Ok::<_, Malformed>(())
        };
        call.exchange(framed(request), keep).await.context(method.to_owned())?;
        Ok(response)
    }

    /// Adds a role without permissions.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn add_role(&self, name: &str) -> Result<()> {
        self.call("RoleAdd", None, &AuthRoleAddRequest { name: name.to_owned() }).await.map(drop)
    }

    /// Allows a role to read and write a range of keys.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn grant(&self, role: &str, key: &[u8], range_end: Vec<u8>) -> Result<()> {
        let key = key.to_vec().into();
        let perm = Permission { perm_type: Type::Readwrite.into(), key, range_end: range_end.into() };
        let request = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
        self.call("RoleGrantPermission", None, &request).await.map(drop)
    }

    /// Adds a user with a role. Without a password, which takes much time to hash, it can't log in.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn add_user(&self, name: &str, has_password: bool, role: &str) -> Result<()> {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            password: if has_password { PASSWORD.to_owned() } else { String::new() },
            options: Some(UserAddOptions { no_password: !has_password }),
            ..Default::default()
        };
        self.call("UserAdd", None, &user).await?;
        let granted = AuthUserGrantRoleRequest { user: name.to_owned(), role: role.to_owned() };
        self.call("UserGrantRole", None, &granted).await.map(drop)
    }

    /// Adds the user and role `root`, which authentication requires.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn add_root(&self) -> Result<()> {
        self.add_user("root", true, "root").await
    }

    /// Enables authentication.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn enable(&self) -> Result<()> {
        self.call("AuthEnable", None, &AuthEnableRequest {}).await.map(drop)
    }

    /// Disables authentication.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn disable(&self) -> Result<()> {
        let root = self.log_in("root", PASSWORD).await?;
        self.call("AuthDisable", Some(&root), &AuthDisableRequest {}).await.map(drop)
    }

    /// Returns a token of a user.
    ///
    /// # Errors
    /// The server refused the call.
    pub async fn log_in(&self, name: &str, password: &str) -> Result<HeaderValue> {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let response = self.call("Authenticate", None, &request).await?;
        Ok(HeaderValue::from_str(&AuthenticateResponse::decode(response)?.token)?)
    }
}
