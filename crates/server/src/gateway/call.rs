//! Makes gRPC calls to the services in the same process.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, TE};
use http::request::Parts;
use http::{Extensions, Method, Request, Response};
use hyper::rt::Executor;
use stentor_transport::MemoryAccount;
use tonic::Status;
use tower::Service;

/// Prefix of HTTP headers that become metadata.
const METADATA: &str = "grpc-metadata-";

const TOKEN: HeaderName = HeaderName::from_static("token");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Service that answers gRPC requests, and runs the tasks that serve WebSockets. The gateway finds it among the
/// extensions of each HTTP request.
///
/// The gateway uses it as a trait object, so that it is compiled only once.
pub trait GrpcService: Send + Sync + 'static {
    /// Answers a gRPC request.
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// Runs a task of the server.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl<S> GrpcService for S
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Executor<BoxFuture<'static, ()>>
        + Clone
        + Send
        + Sync
        + 'static,
{
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let mut service = self.clone();
        Box::pin(async move { Service::call(&mut service, request).await.unwrap_or_else(|never| match never {}) })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.execute(task);
    }
}

/// The gRPC services for one HTTP request.
pub(crate) type Grpc = Arc<dyn GrpcService>;

/// Finds the gRPC services among the extensions of a request.
pub(crate) type FindGrpc = fn(&Extensions) -> Option<Grpc>;

/// Returns the account of the client that has sent a request.
pub(crate) fn account(extensions: &Extensions) -> MemoryAccount {
    extensions.get().cloned().unwrap_or_default()
}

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
