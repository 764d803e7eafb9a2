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
//! let client = Client::connect_with(stentor_client::Client::builder(["127.0.0.1:2379"])).await?;
//! client.call(PutRequest { key: "hello".into(), value: "world".into(), ..Default::default() }).await?;
//! let found = client.call(RangeRequest { key: "hello".into(), ..Default::default() }).await?;
//! assert_eq!(found.kvs[0].value, "world");
//! # Ok(())
//! # }
//! ```

mod pooled;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::AuthenticateRequest;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status};
use tower::ServiceExt as _;
use tracing::Instrument as _;

use crate::transport::grpc::{self, AnyRequest};
use crate::transport::{
    CredentialSource, DialHistory, DialOptions, Dialed, HEAD_START, NO_LIMIT, Secret, SecretKind,
    first_of, header, spans, unusable, within,
};
use crate::{ClientBuilder, Endpoint};

pub use crate::endpoint::InvalidEndpoint;
pub use crate::fault::Fault as Error;
pub use crate::follow::{Past, Replay, Tracker};
pub use crate::keyspace::{ClusterIdentity, Migration};
pub use crate::reason::Reason;
pub use crate::transport::{CONNECTION_WINDOW_BYTES, Purpose, Unary};
pub use pooled::PooledChannel;
pub use stentor_proto as proto;
pub use streams::Responses;

/// The settings behind [`ClientBuilder::from_env`], for a tool whose flags override the environment.
pub mod settings {
    pub use crate::cert_dir::{CA_CERTIFICATE, CA_KEY, CERTIFICATE, KEY};
    pub use crate::settings::{
        ConnectionSettings, Login, SettingSources, SettingsError, TlsSettings,
    };
}

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Connection to one member of a cluster. Cheap to clone; clones share the connection.
///
/// If the future of a call is dropped, a write may still be applied.
#[derive(Clone, Debug)]
pub struct Client {
    endpoint: Endpoint,
    opened: Arc<Dialed>,
    call_timeout: Option<Duration>,
    /// Marked as sensitive, so `Debug` hides it.
    token: Option<MetadataValue<Ascii>>,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

impl Client {
    /// Connects with the timeouts, pings, credentials, TLS settings and connector of a builder. Its other settings are
    /// ignored.
    ///
    /// Uses the first endpoint that responds, in the given order. A broken connection is reopened to the same endpoint
    /// by the next call.
    ///
    /// # Errors
    /// Returns [`Error::NoEndpoint`], [`Error::InvalidEndpoint`], [`Error::Name`] or [`Error::Settings`] if the
    /// configuration is invalid; [`Error::Unreachable`] if no endpoint responded; [`Error::Tls`] if one side didn't
    /// trust the other; [`Error::Credentials`] if the source of credentials failed; or the server's error if it refused
    /// the credentials.
    pub async fn connect_with(builder: ClientBuilder) -> Result<Client> {
        let client = Client::open(&builder).await?;
        let token = client.log_in(&builder.credentials).await?;
        Ok(Client { token, ..client })
    }

    /// Like [`connect_with`](Self::connect_with), but uses the login of another connection instead of the builder's
    /// credentials. Learners refuse logins, and accept those of other members.
    ///
    /// # Errors
    /// Returns the errors of [`connect_with`](Self::connect_with), except for those of a login.
    pub async fn with_login_of(other: &Client, builder: ClientBuilder) -> Result<Client> {
        Ok(Client {
            token: other.token.clone(),
            ..Client::open(&builder).await?
        })
    }

    /// Limits the size of the request and the response of each unary call, in bytes. A call with a larger message fails
    /// with [`Error::TooLarge`]. By default there are no limits.
    #[must_use]
    pub fn with_message_limits(
        self,
        max_request_bytes: usize,
        max_response_bytes: usize,
    ) -> Client {
        Client {
            max_request_bytes,
            max_response_bytes,
            ..self
        }
    }

    /// Returns a client of the same connection whose calls have no deadline.
    #[must_use]
    pub fn without_timeout(&self) -> Client {
        Client {
            call_timeout: None,
            ..self.clone()
        }
    }

    /// Returns the connected endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Calls the unary method that takes this request, within the call timeout.
    ///
    /// # Errors
    /// See [`Error`], and [`Error::may_have_applied`] for writes. etcd refuses Stentor's own methods with
    /// [`Error::Server`] and code 12.
    pub async fn call<Q: Unary>(&self, request: Q) -> Result<Q::Response> {
        let response = self
            .exchange(Q::PATH, request.encoded_len(), Arc::new(request))
            .await?;
        grpc::decode(response).map_err(|status| self.classify_status(&status))
    }

    /// Fetches `/metrics` over this connection, within the call timeout. Without TLS, etcd serves only gRPC on it.
    ///
    /// # Errors
    /// See [`Error`]. A response with another HTTP status than 200 is an [`Error::Server`].
    pub async fn metrics(&self) -> Result<Bytes> {
        self.await_within_timeout(self.fetch_metrics()).await
    }

    async fn fetch_metrics(&self) -> std::result::Result<Bytes, Status> {
        let mut request = http::Request::new(tonic::body::Body::empty());
        *request.uri_mut() = http::Uri::from_static("/metrics");

        let response = self.opened.channel.clone().oneshot(request).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;
        let status = response.status();
        if status != http::StatusCode::OK {
            return Err(Status::unknown(format!("/metrics has the status {status}")));
        }

        let body = Limited::new(response.into_body(), self.max_response_bytes);
        let collected = body.collect().await.map_err(Status::from_error)?;
        Ok(collected.to_bytes())
    }

    fn exchange(
        &self,
        path: &'static str,
        bytes: usize,
        request: Arc<dyn AnyRequest>,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let limit = self.max_request_bytes;
            if bytes > limit {
                return Err(Error::TooLarge(format!(
                    "trying to send message larger than max ({bytes} vs. {limit})"
                )));
            }

            let mut metadata = self.request(());
            if let Some(timeout) = self.call_timeout {
                metadata.set_timeout(timeout);
            }

            let channel = (&self.opened.channel).into();
            let response =
                grpc::exchange(channel, path, metadata, request, self.max_response_bytes);
            self.await_within_timeout(response).await
        })
    }

    /// Connects to the first endpoint that responds. If one is slow, the next is tried in parallel.
    fn open(builder: &ClientBuilder) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move {
            let (endpoints, dial) = builder.endpoints_and_dial_options()?;
            let call_timeout = if builder.waits_for_responses {
                None
            } else {
                builder.call_timeout
            };

            let opened = first_of(endpoints, HEAD_START, |endpoint| {
                Client::open_endpoint(endpoint, &dial, call_timeout)
            });
            opened
                .await
                .map_err(|failure| failure.unwrap_or(Error::NoEndpoint))
        })
    }

    async fn open_endpoint(
        endpoint: Endpoint,
        dial: &DialOptions,
        call_timeout: Option<Duration>,
    ) -> Result<Client> {
        let history = Arc::<DialHistory>::default();
        let opened = dial
            .open(&endpoint, Purpose::Bulk, &history)
            .instrument(spans::dial(&endpoint))
            .await?;

        Ok(Client {
            endpoint,
            opened: Arc::new(opened),
            call_timeout,
            token: None,
            max_request_bytes: NO_LIMIT,
            max_response_bytes: NO_LIMIT,
        })
    }

    /// Returns the token for calls; `None` without credentials, or if the server has authentication disabled.
    async fn log_in(&self, source: &CredentialSource) -> Result<Option<MetadataValue<Ascii>>> {
        let token = match source.secret().await? {
            None => return Ok(None),
            Some(Secret(SecretKind::Token(token))) => token,
            Some(Secret(SecretKind::Password {
                user: name,
                password,
            })) => match self.call(AuthenticateRequest { name, password }).await {
                Err(Error::Etcd(EtcdError::AuthNotEnabled)) => return Ok(None),
                response => response?.token,
            },
        };

        header(&token).map(Some).ok_or_else(unusable)
    }

    /// Creates a request with the token.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn await_within_timeout<T>(
        &self,
        response: impl Future<Output = std::result::Result<T, Status>>,
    ) -> Result<T> {
        match within(self.call_timeout, response).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(self.classify_status(&status)),
            None => Err(Error::DeadlineExceeded),
        }
    }

    fn classify_status(&self, status: &Status) -> Error {
        self.opened.state.fault(status)
    }
}
