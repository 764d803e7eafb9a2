//! Minimal gRPC client on HTTP/2, without codec or generated code.

use std::future::poll_fn;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::endpoint::{Endpoint, Protocol};
use crate::gateway::Gateway;
use crate::scan::{Frames, Malformed};

/// Sizes of the HTTP/2 flow-control windows.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// Window of a stream in bytes.
    pub stream: u32,
    /// Window of the connection in bytes.
    pub connection: u32,
}

impl Windows {
    /// Large enough that flow control never limits a measurement.
    pub const LARGE: Windows = Windows { stream: 16 << 20, connection: 256 << 20 };
    /// The initial windows of HTTP/2, used by clients without own settings.
    pub const STANDARD: Windows = Windows { stream: 65_535, connection: 65_535 };
}

/// A connection, bound to the thread that created it.
#[derive(Clone)]
pub struct Connection {
    requests: Requests,
    endpoint: Endpoint,
}

#[derive(Clone)]
enum Requests {
    Grpc(SendRequest<Bytes>),
    Json(Gateway),
}

impl Requests {
    async fn start(
        socket: impl AsyncRead + AsyncWrite + Unpin + 'static,
        protocol: Protocol,
        windows: Windows,
    ) -> Result<Requests> {
        if protocol == Protocol::Json {
            return Ok(Requests::Json(Gateway::new(socket).await?));
        }
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(windows.stream).initial_connection_window_size(windows.connection);
        builder.max_concurrent_streams(0).enable_push(false).initial_max_send_streams(usize::MAX >> 1);
        let (requests, connection) = builder.handshake(socket).await?;
        // Users of the connection notice its end.
        tokio::task::spawn_local(async move { connection.await.ok() });
        Ok(Requests::Grpc(requests))
    }
}

/// A method on a connection.
#[derive(Clone)]
pub struct Call {
    connection: Connection,
    uri: Uri,
    headers: HeaderMap,
}

impl Connection {
    /// Connects to a server. Must be called within a `LocalSet`.
    ///
    /// # Errors
    /// The server is unreachable, or doesn't speak the protocol.
    pub async fn open(endpoint: &Endpoint, windows: Windows) -> Result<Connection> {
        let Endpoint { address, protocol, ref tls, .. } = *endpoint;
        let failed = || format!("cannot connect to {address}");
        let socket = TcpStream::connect(address).await.with_context(failed)?;
        socket.set_nodelay(true)?;
        let requests = match tls {
            None => Requests::start(socket, protocol, windows).await?,
            Some(config) => {
                let alpn = if protocol == Protocol::Json { "http/1.1" } else { "h2" };
                let connector = TlsConnector::from(Arc::clone(config));
                let connecting = connector.with_alpn(vec![alpn.into()]).connect(address.ip().into(), socket);
                let socket = connecting.await.with_context(failed)?;
                Requests::start(socket, protocol, windows).await?
            }
        };
        Ok(Connection { requests, endpoint: endpoint.clone() })
    }

    /// Prepares calls of a method: `package.Service/Method`, or a path of the JSON gateway.
    ///
    /// # Errors
    /// The name is not a valid path.
    pub fn method(&self, name: &str) -> Result<Call> {
        let Endpoint { address, protocol, token, .. } = &self.endpoint;
        let mut headers = HeaderMap::new();
        let uri = match protocol {
            Protocol::Grpc => {
                headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                headers.insert(header::TE, HeaderValue::from_static("trailers"));
                format!("{}://{address}/{name}", self.endpoint.scheme())
            }
            Protocol::Json => {
                headers.insert(header::HOST, HeaderValue::from_str(&address.to_string())?);
                headers.extend(token.clone().map(|token| (header::AUTHORIZATION, token)));
                format!("/{name}")
            }
        };
        let uri = uri.parse().with_context(|| format!("{name} is not a valid path"))?;
        let call = Call { connection: self.clone(), uri, headers };
        Ok(if *protocol == Protocol::Grpc { call.with_token(token.clone()) } else { call })
    }
}

impl Call {
    /// Sends a token with each call.
    pub fn with_token(mut self, token: Option<HeaderValue>) -> Call {
        self.headers.extend(token.map(|token| (HeaderName::from_static("token"), token)));
        self
    }

    fn request<T>(&self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = self.headers.clone();
        request
    }

    /// Opens a stream for sending and receiving.
    ///
    /// # Errors
    /// The connection is broken, or not a gRPC connection.
    pub async fn open(&self) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let Requests::Grpc(requests) = &self.connection.requests else { bail!("streams need a gRPC connection") };
        let mut requests = requests.clone().ready().await?;
        Ok(requests.send_request(self.request(()), false)?)
    }

    /// Sends an encoded request and passes each response message to `read`.
    ///
    /// # Errors
    /// The connection broke, or [`Refused`] if the status is not OK.
    pub async fn exchange(&self, request: Bytes, mut read: impl FnMut(&[u8]) -> Result<(), Malformed>) -> Result<()> {
        if let Requests::Json(gateway) = &self.connection.requests {
            return gateway.exchange(self.request(Full::new(request)), read).await;
        }
        let mut frames = Frames::default();
        self.receive(request, |bytes| Ok(frames.push(bytes, &mut read)?)).await
    }

    /// Sends an encoded request and returns the size of the response in bytes, without keeping it in memory.
    ///
    /// # Errors
    /// Those of [`Call::exchange`].
    pub async fn response_bytes(&self, request: Bytes) -> Result<u64> {
        let mut total = 0;
        let count = |bytes: &[u8]| {
            total += bytes.len() as u64;
            Ok(())
        };
        self.receive(request, count).await?;
        Ok(total)
    }

    /// Sends an encoded request and passes the response to `read` in pieces of any size.
    async fn receive(&self, request: Bytes, mut read: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let (response, mut send) = self.open().await?;
        send.send_data(request, true)?;
        let mut body = accept(response).await?;
        while let Some(bytes) = body.data().await {
            let bytes = bytes?;
            body.flow_control().release_capacity(bytes.len())?;
            read(&bytes)?;
        }
        check(body.trailers().await?.as_ref().context("a response without a status")?)
    }
}

/// Waits for the response headers and returns the body.
///
/// # Errors
/// The connection broke, or the server refused the call.
pub async fn accept(response: ResponseFuture) -> Result<RecvStream> {
    let (head, body) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        bail!("HTTP status {}", head.status);
    }
    if head.headers.contains_key("grpc-status") {
        check(&head.headers)?;
    }
    Ok(body)
}

/// Checks the gRPC status.
///
/// # Errors
/// [`Refused`] if it is not OK.
pub fn check(trailers: &HeaderMap) -> Result<()> {
    let text = |name| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match text("grpc-status") {
        "0" => Ok(()),
        status => Err(Refused { status: status.to_owned(), message: text("grpc-message").to_owned() }.into()),
    }
}

/// A gRPC status other than OK.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("gRPC status {status}: {message}")]
pub struct Refused {
    status: String,
    message: String,
}

impl Refused {
    /// Returns whether the server is overloaded: RESOURCE_EXHAUSTED or UNAVAILABLE, or etcd's "too many requests",
    /// which has code UNKNOWN.
    pub fn is_busy(&self) -> bool {
        matches!(self.status.as_str(), "8" | "14") || self.message.ends_with("too many requests")
    }

    /// Returns whether the server doesn't implement the method.
    pub fn is_unknown_method(&self) -> bool {
        self.status == "12"
    }
}

/// Sends bytes as fast as flow control permits.
///
/// # Errors
/// The stream or connection is broken.
pub async fn send(stream: &mut SendStream<Bytes>, mut bytes: Bytes) -> Result<()> {
    while !bytes.is_empty() {
        stream.reserve_capacity(bytes.len());
        let capacity = poll_fn(|cx| stream.poll_capacity(cx)).await.context("the stream has ended")??;
        let piece = bytes.split_to(capacity.min(bytes.len()));
        stream.send_data(piece, false)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_servers_are_distinguished_from_broken_ones() {
        let refused = |status: &'static str, message: &'static str| {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static(status));
            trailers.insert("grpc-message", HeaderValue::from_static(message));
            check(&trailers).map_err(|error| error.downcast::<Refused>().unwrap()).err()
        };
        assert_eq!(refused("0", ""), None);
        let busy = [("8", "resources"), ("14", "no leader"), ("2", "etcdserver: too many requests")];
        assert!(busy.into_iter().all(|(status, message)| refused(status, message).unwrap().is_busy()));
        assert!(!refused("2", "etcdserver: corrupt").unwrap().is_busy());
        assert!(refused("12", "unknown method").unwrap().is_unknown_method());
        assert!(check(&HeaderMap::new()).is_err(), "no status at all");
    }
}
