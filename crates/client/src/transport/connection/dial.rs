use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_core::future::BoxFuture;
use http::HeaderValue;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use crate::endpoint::{InvalidEndpoint, Scheme};
use crate::fault::Fault;
use crate::reason::Reason;
use crate::transport::connection::io::{Io, MonitoredIo};
use crate::transport::connection::preface::PrefaceFailure;
use crate::transport::connection::socket;
#[cfg(feature = "tls")]
use crate::transport::connection::tls::Connector;
use crate::transport::connection::{ChannelState, DialHistory, Purpose, resolver};
use crate::transport::{ClientHooks, KeepAlive, catch_panic};
use crate::{Endpoint, fault};

/// Takes the endpoint, the number of earlier attempts for the same purpose, and the timeout.
type Connect =
    dyn Fn(Endpoint, usize, Duration) -> BoxFuture<'static, io::Result<Box<dyn Io>>> + Send + Sync;

/// Transport to an endpoint: TCP, or the program's own connector.
#[derive(Clone)]
pub(crate) struct Dial(Arc<Connect>);

impl Dial {
    /// Connects by TCP to a current address of the host. `look_up` resolves `host:port` for each connection.
    pub(crate) fn tcp<F, A>(look_up: impl Fn(String) -> F + Send + Sync + 'static) -> Dial
    where
        F: Future<Output = io::Result<A>> + Send + 'static,
        A: IntoIterator<Item = SocketAddr>,
    {
        Dial(Arc::new(move |endpoint, attempt_number, timeout| {
            let lookup = look_up(endpoint.authority().to_owned());
            Box::pin(async move {
                let addresses = Vec::from_iter(lookup.await?);
                let stream = resolver::connect(addresses, attempt_number, timeout).await?;
                Ok(Box::new(socket::eager(stream)) as Box<dyn Io>)
            })
        }))
    }

    pub(crate) fn from_fn<F, Fut, S>(connect: F) -> Dial
    where
        F: Fn(Endpoint) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = io::Result<S>> + Send + 'static,
        S: Io,
    {
        let connect = Arc::new(connect);
        Dial(Arc::new(move |endpoint, _, _| {
            let connect = connect.clone();
            Box::pin(async move {
                let connected = catch_panic(async { connect(endpoint).await }).await;
                let io = connected
                    .map_err(|panicked| io::Error::other(format!("the connector {panicked}")))??;
                Ok(Box::new(io) as Box<dyn Io>)
            })
        }))
    }
}

/// Options for all connections.
#[derive(Clone)]
pub(crate) struct DialOptions {
    pub(crate) dial: Dial,
    /// Encrypts the connections of `dial`; `None` without TLS settings.
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Arc<Connector>>,
    pub(crate) connect_timeout: Duration,
    /// Interval and timeout of the pings, sent only while a call or stream is open.
    pub(crate) keep_alive: KeepAlive,
    pub(crate) observer: ClientHooks,
    pub(crate) user_agent: HeaderValue,
}

/// Builds the user agent: the program's name, if it has one, and this crate. The gRPC library appends its own.
pub(crate) fn user_agent(program: &str) -> Result<HeaderValue, Fault> {
    const CLIENT: &str = concat!("stentor-client/", env!("CARGO_PKG_VERSION"));
    let name = format!("{program} {CLIENT}");

    // A header could carry other bytes, but not every server reads them.
    if name.is_ascii() {
        HeaderValue::from_str(name.trim_start()).map_err(|_| Fault::Name)
    } else {
        Err(Fault::Name)
    }
}

/// Flow-control window of a connection. It is large because each unread stream ties up its own window's worth, and must
/// not block the other streams.
pub const CONNECTION_WINDOW_BYTES: u32 = 256 << 20;

const TIMED_OUT: &str = "connection timed out";
const SILENT: &str = "the server accepts connections, but does not respond";

/// An open connection. It reopens itself when it is used after a disconnect.
#[derive(Clone, Debug)]
pub(crate) struct Dialed {
    pub(crate) channel: Channel,
    pub(crate) state: Arc<ChannelState>,
}

impl DialOptions {
    #[cfg(feature = "tls")]
    pub(super) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    #[cfg(not(feature = "tls"))]
    #[allow(clippy::unused_self)]
    pub(super) fn has_tls(&self) -> bool {
        false
    }

    /// Checks that the scheme of an endpoint matches the TLS settings.
    pub(crate) fn check_scheme(&self, endpoint: &Endpoint) -> Result<(), InvalidEndpoint> {
        match (endpoint.scheme, self.has_tls()) {
            (Scheme::Https, false) if cfg!(feature = "tls") => {
                Err(endpoint.invalid("https:// requires TLS settings: call `ClientBuilder::tls`"))
            }
            (Scheme::Https, false) => Err(endpoint.invalid(
                "https:// requires the feature `tls-ring` or `tls-aws-lc` of stentor-client: enable one, then call \
                 `ClientBuilder::tls`",
            )),
            (Scheme::Http, true) => {
                Err(endpoint.invalid("http:// is not encrypted, but the client has TLS settings: use https://"))
            }
            #[cfg(feature = "tls")]
            (_, true) => match &self.tls {
                Some(tls) => tls.name(endpoint).map(drop),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Opens an HTTP/2 connection, and waits until the server has sent its first frame.
    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        purpose: Purpose,
        history: &Arc<DialHistory>,
    ) -> Result<Dialed, Fault> {
        let options = DialOptions {
            keep_alive: self.keep_alive.for_connection(),
            ..self.clone()
        };
        let transport = options.configure_http2(endpoint, purpose)?;

        let state = Arc::new(ChannelState::new(
            options,
            endpoint.clone(),
            history.clone(),
        ));
        let connector = tower::service_fn({
            let state = state.clone();
            move |_| connect(state.clone())
        });

        let deadline = Instant::now() + self.connect_timeout;
        let connecting = transport.connect_with_connector(connector);
        let channel = match timeout_at(deadline, connecting).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(connect_fault(&state, error)),
            Err(_) => return Err(unreachable(endpoint, TIMED_OUT)),
        };

        match timeout_at(deadline, state.wait_until_open()).await {
            Ok(Ok(())) => Ok(Dialed { channel, state }),
            Ok(Err(failure)) => Err(preface_fault(&state, failure)),
            Err(_) => Err(unreachable(endpoint, SILENT)),
        }
    }

    /// Returns the gRPC library's settings for a connection.
    fn configure_http2(
        &self,
        endpoint: &Endpoint,
        purpose: Purpose,
    ) -> Result<tonic::transport::Endpoint, Fault> {
        let mut transport = Channel::builder(endpoint.uri.clone())
            .http2_keep_alive_interval(self.keep_alive.interval)
            .keep_alive_timeout(self.keep_alive.timeout)
            .keep_alive_while_idle(false)
            .initial_stream_window_size(purpose.stream_window_bytes())
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        if self.has_tls() {
            transport = transport.origin(endpoint.origin_of_tls());
        }

        transport
            .user_agent(self.user_agent.clone())
            .map_err(|error| unreachable(endpoint, Reason::of(error)))
    }
}

fn unreachable(endpoint: &Endpoint, reason: impl Into<Reason>) -> Fault {
    Fault::Unreachable {
        endpoint: endpoint.to_string(),
        reason: reason.into(),
    }
}

/// Classifies a failure to establish a connection.
fn connect_fault(state: &ChannelState, error: tonic::transport::Error) -> Fault {
    let is_tls_failure = fault::is_tls_failure(&error);
    let reason = fault::transport_failure(error);

    if is_tls_failure {
        Fault::Tls {
            endpoint: state.endpoint.to_string(),
            reason,
        }
    } else {
        state.blame_certificate_refusal(unreachable(&state.endpoint, reason))
    }
}

/// Classifies an established connection on which the server has not begun to speak HTTP/2.
fn preface_fault(state: &ChannelState, failure: PrefaceFailure) -> Fault {
    let endpoint = &state.endpoint;
    match failure {
        PrefaceFailure::ExpectsTls => Fault::Tls {
            endpoint: endpoint.to_string(),
            reason: failure.to_string().into(),
        },
        // Go's TLS servers close a plaintext connection without sending an alert.
        PrefaceFailure::Ended(reason) if !state.options.has_tls() => {
            let text = format!("{reason}; if it expects TLS, use https://");
            unreachable(endpoint, reason.with_text(text))
        }
        PrefaceFailure::Ended(reason) => {
            state.blame_certificate_refusal(unreachable(endpoint, reason))
        }
        PrefaceFailure::OtherProtocol(_) | PrefaceFailure::Closed => {
            state.blame_certificate_refusal(unreachable(endpoint, failure.to_string()))
        }
    }
}

/// Opens a byte stream for a channel, encrypted if the client has TLS settings.
async fn connect(state: Arc<ChannelState>) -> Result<TokioIo<MonitoredIo>, tower::BoxError> {
    let ChannelState {
        options,
        endpoint,
        history,
        ..
    } = &*state;

    let opening = async {
        let attempt_number = history.attempts.fetch_add(1, Ordering::Relaxed);
        let io =
            (options.dial.0)(endpoint.clone(), attempt_number, options.connect_timeout).await?;

        #[cfg(feature = "tls")]
        if let Some(tls) = &options.tls {
            let encrypted = tls.encrypt(endpoint, io).await;
            // Clear the previous refusal only after the handshake: calls that failed on the previous stream may still
            // need it for their errors.
            *state.certificate_refusal.lock() = None;
            return encrypted;
        }
        Ok::<_, tower::BoxError>(io)
    };

    // The timeout applies here too, since a connection reopens itself within a call, which may have no timeout.
    let io = tokio::time::timeout(options.connect_timeout, opening)
        .await
        .map_err(|_| TIMED_OUT)??;
    Ok(TokioIo::new(MonitoredIo::new(io, state)))
}
