//! The messages of the protocol over one connection to one member, for tools such as `stentorctl` that need every
//! field. Requires the feature `raw`. Excluded from semantic versioning, since the messages are generated from the
//! protocol.
//!
//! Nothing is retried. Most programs should use [`crate::Client`] instead. For the messages of a watch, see
//! [`WatchBuilder::with_responses`](crate::request::WatchBuilder::with_responses).
//!
//! ```no_run
//! use stentor_client::raw::Client;
//! use stentor_client::raw::proto::etcdserverpb::{PutRequest, RangeRequest};
//!
//! # async fn example() -> Result<(), stentor_client::raw::Error> {
//! let client = Client::connect(["127.0.0.1:2379"]).await?;
//! client.kv().put(PutRequest { key: "hello".into(), value: "world".into(), ..Default::default() }).await?;
//! let found = client.kv().range(RangeRequest { key: "hello".into(), ..Default::default() }).await?;
//! assert_eq!(found.kvs[0].value, "world");
//! # Ok(())
//! # }
//! ```

mod auth;
mod call;
mod cluster;
mod connection;
mod error;
mod history;
mod introspection;
mod kv;
mod lease;
mod login;
mod maintenance;
mod pooled;
mod relay;

use std::sync::Arc;

pub use crate::endpoint::InvalidEndpoint;
pub use crate::transport::{CONNECTION_WINDOW_BYTES, Purpose, STREAM_WINDOW_BYTES};
pub use auth::Auth;
pub use cluster::Cluster;
pub use error::{Error, Reason, Result};
pub use history::History;
pub use introspection::Introspection;
pub use kv::{Kv, RangeStream};
pub use lease::{Lease, LeaseKeepAlive};
pub use maintenance::{Maintenance, SnapshotStream};
pub use pooled::PooledChannel;
pub use relay::Relay;
pub use stentor_proto as proto;

use crate::client::ClientBuilder;
use connection::Connection;

/// Connection to one member of a cluster. Cheap to clone; clones share the connection.
///
/// If the future of a call is dropped, a write may still be applied.
#[derive(Clone, Debug)]
pub struct Client {
    connection: Arc<Connection>,
}

impl Client {
    /// Connects with the default settings.
    ///
    /// # Errors
    /// Returns the errors of [`connect_with`](Self::connect_with).
    pub async fn connect<I, S>(endpoints: I) -> Result<Client>
    where
        I: IntoIterator<Item = S>,
        S: AsRef<str>,
    {
        Client::connect_with(crate::Client::builder(endpoints)).await
    }

    /// Connects with the timeouts, pings, credentials, TLS settings and connector of a builder. Its other settings are
    /// ignored.
    ///
    /// Uses the first endpoint that answers, in the given order. A broken connection is reopened to the same endpoint
    /// by the next call.
    ///
    /// # Errors
    /// Returns [`Error::NoEndpoint`], [`Error::InvalidEndpoint`], [`Error::Name`] or [`Error::Settings`] if the
    /// configuration is invalid; [`Error::Unreachable`] if no endpoint answered; [`Error::Tls`] if one side didn't
    /// trust the other; [`Error::Credentials`] if the source of credentials failed; or the server's error if it refused
    /// the credentials.
    pub async fn connect_with(builder: ClientBuilder) -> Result<Client> {
        let mut connection = Connection::open(&builder).await?;
        connection.token = login::token(&connection, &builder.credentials).await?;
        Ok(Client { connection: Arc::new(connection) })
    }

    /// Like [`connect_with`](Self::connect_with), but uses the login of another connection instead of the builder's
    /// credentials. Learners refuse logins, and accept those of other members.
    ///
    /// # Errors
    /// Returns the errors of [`connect_with`](Self::connect_with), except for those of a login.
    pub async fn with_login_of(other: &Client, builder: ClientBuilder) -> Result<Client> {
        let mut connection = Connection::open(&builder).await?;
        connection.token = other.connection.token.clone();
        Ok(Client { connection: Arc::new(connection) })
    }

    /// Limits the size of the request and the response of each unary call, in bytes. A call with a larger message fails
    /// with [`Error::TooLarge`]. By default there are no limits.
    #[must_use]
    pub fn with_message_limits(mut self, request_bytes: usize, response_bytes: usize) -> Client {
        let connection = Arc::make_mut(&mut self.connection);
        (connection.max_request_bytes, connection.max_response_bytes) = (request_bytes, response_bytes);
        self
    }

    /// Returns the connected endpoint.
    pub fn endpoint(&self) -> &crate::Endpoint {
        &self.connection.endpoint
    }

    /// Returns the calls on keys and values.
    pub fn kv(&self) -> Kv<'_> {
        Kv::new(&self.connection)
    }

    /// Returns the calls on leases.
    pub fn lease(&self) -> Lease<'_> {
        Lease::new(&self.connection)
    }

    /// Returns the calls about the member: status, hashes, snapshots and alarms.
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance::new(&self.connection)
    }

    /// Returns the calls that only Stentor supports, such as the list of watchers.
    pub fn introspection(&self) -> Introspection<'_> {
        Introspection::new(&self.connection)
    }

    /// Returns the calls on Stentor's history.
    pub fn history(&self) -> History<'_> {
        History { connection: &self.connection }
    }

    /// Returns the calls on a Stentor relay.
    pub fn relay(&self) -> Relay<'_> {
        Relay { connection: &self.connection }
    }

    /// Returns the calls on cluster membership.
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster::new(&self.connection)
    }

    /// Returns the calls on authentication, users and roles.
    pub fn auth(&self) -> Auth<'_> {
        Auth::new(&self.connection)
    }
}
