//! Makes gRPC calls to the services in the same process.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use http::request::Parts;
use http::{Extensions, Method, Request, Response};
use http_body_util::BodyExt as _;
use hyper::rt::Executor;
use stentor_grpc::framing::{PREFIX_BYTES, Prefix};
use tonic::{Code, Status};
use tower::Service;

/// Prefix of HTTP headers that become metadata.
const METADATA: &str = "grpc-metadata-";

const TOKEN: HeaderName = HeaderName::from_static("token");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Service that answers gRPC requests, and runs the tasks that serve WebSockets. The gateway finds it among the
/// extensions of each HTTP request.
pub trait GrpcService:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Executor<BoxFuture<'static, ()>>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> GrpcService for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Executor<BoxFuture<'static, ()>>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// A [`GrpcService`] without its type, so that the gateway is compiled in this crate instead of the one that uses it.
pub(crate) trait Calls: Send + Sync {
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl<G: GrpcService> Calls for G {
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let mut service = self.clone();
        Box::pin(async move { Service::call(&mut service, request).await.unwrap_or_else(|never| match never {}) })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.execute(task);
    }
}

/// The gRPC services for one HTTP request.
pub(crate) type Grpc = Arc<dyn Calls>;

/// Finds the gRPC services among the extensions of a request.
pub(crate) type FindGrpc = fn(&Extensions) -> Option<Grpc>;

/// Returns the request of a gRPC call with the metadata and the extensions of an HTTP request.
///
/// # Errors
/// Fails if the header Grpc-Timeout is invalid.
pub(crate) fn request(http: Parts, path: &'static str, body: Body) -> Result<Request<Body>, Status> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.extensions_mut() = http.extensions;
    let metadata = request.headers_mut();
    if let Some(token) = http.headers.get(AUTHORIZATION) {
        metadata.insert(TOKEN, token.clone());
    }
    for (name, value) in &http.headers {
        if let Some(Ok(name)) = name.as_str().strip_prefix(METADATA).map(HeaderName::try_from) {
            metadata.insert(name, value.clone());
        }
    }
    if let Some(timeout) = http.headers.get(TIMEOUT) {
        metadata.insert(TIMEOUT, valid_timeout(timeout)?.clone());
    }
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert(TE, HeaderValue::from_static("trailers"));
    Ok(request)
}

/// Checks that a timeout has up to eight digits and a unit, since the services ignore others.
fn valid_timeout(timeout: &HeaderValue) -> Result<&HeaderValue, Status> {
    let is_valid = match timeout.as_bytes() {
        [digits @ .., b'H' | b'M' | b'S' | b'm' | b'u' | b'n'] => {
            (1..=8).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    };
    let text = String::from_utf8_lossy(timeout.as_bytes());
    if is_valid { Ok(timeout) } else { Err(Status::invalid_argument(format!("invalid grpc-timeout: {text}"))) }
}

/// The answers of a call. Dropping it cancels the call.
#[derive(Debug)]
pub(crate) struct Answers {
    body: Body,
    received: BytesMut,
    has_ended: bool,
}

impl Answers {
    /// Starts a call.
    ///
    /// # Errors
    /// Returns the status of a call that was refused.
    pub(crate) async fn of(grpc: Grpc, request: Request<Body>) -> Result<Answers, Status> {
        let response = grpc.call(request).await;
        // A call without answers may have its status in the headers.
        let has_ended = checked(response.headers())?;
        Ok(Answers { body: response.into_body(), received: BytesMut::new(), has_ended })
    }

    /// Returns the next answer, or `None` at the end of a successful call. No answer is lost if the future is dropped.
    ///
    /// # Errors
    /// Returns the status of a failed call.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.next_length().await? else { return Ok(None) };
        while self.received.len() < PREFIX_BYTES + length {
            self.receive_more().await?;
        }
        self.received.advance(PREFIX_BYTES);
        Ok(Some(self.received.split_to(length).freeze()))
    }

    /// Returns the length of the next answer in bytes, or `None` at the end of a successful call.
    pub(crate) async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        loop {
            if let Some(prefix) = Prefix::read(&self.received) {
                return Ok(Some(prefix.length));
            }
            if !self.receive().await? {
                return if self.received.is_empty() { Ok(None) } else { Err(cut()) };
            }
        }
    }

    /// Takes the prefix of the next answer. [`Answers::received`] then returns its content.
    pub(crate) fn skip_prefix(&mut self) {
        self.received.advance(PREFIX_BYTES.min(self.received.len()));
    }

    /// Received bytes that have not been taken.
    pub(crate) fn received(&mut self) -> &mut BytesMut {
        &mut self.received
    }

    /// Waits for more bytes of an answer.
    ///
    /// # Errors
    /// Fails if the call ends instead.
    pub(crate) async fn receive_more(&mut self) -> Result<(), Status> {
        if self.receive().await? { Ok(()) } else { Err(cut()) }
    }

    /// Waits for more bytes. Returns false at the end of a successful call.
    async fn receive(&mut self) -> Result<bool, Status> {
        while !self.has_ended {
            let Some(frame) = self.body.frame().await else { return Err(cut()) };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            match frame.into_data() {
                Ok(data) => {
                    self.received.extend_from_slice(&data);
                    return Ok(true);
                }
                Err(frame) => self.has_ended = frame.trailers_ref().map_or(Ok(false), checked)?,
            }
        }
        Ok(false)
    }
}

/// Returns whether `headers` have a status.
///
/// # Errors
/// Returns the status unless it is OK.
fn checked(headers: &HeaderMap) -> Result<bool, Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() == Code::Ok => Ok(true),
        Some(status) => Err(status),
        None => Ok(false),
    }
}

fn cut() -> Status {
    Status::internal("the service ended the call without a status")
}
