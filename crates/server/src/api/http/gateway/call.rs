//! Makes gRPC calls to the services in the same process.

use std::sync::Arc;

use axum::body::Body;
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, TE};
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Request, Response};
use stentor_transport::{LocalGrpc, MemoryAccount};
use tonic::Status;

/// Prefix of HTTP headers that become metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

const TOKEN: HeaderName = HeaderName::from_static("token");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Service that handles gRPC requests, and runs the tasks that serve WebSockets. The gateway finds it among the
/// extensions of each HTTP request.
///
/// This is a trait so that the fuzzer can provide its own implementation.
pub trait GrpcService: Send + Sync + 'static {
    /// Handles a gRPC request.
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// Runs a task of the server.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl GrpcService for LocalGrpc {
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(self.clone().serve(request))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.execute(task);
    }
}

/// The gRPC services for one HTTP request.
pub(super) type Grpc = Arc<dyn GrpcService>;

/// Finds the gRPC services among the extensions of a request.
pub(super) type FindGrpc = fn(&Extensions) -> Option<Grpc>;

/// Returns the memory account of the client that sent a request.
pub(super) fn account(extensions: &Extensions) -> MemoryAccount {
    extensions.get().cloned().unwrap_or_default()
}

/// Returns the request of a gRPC call with the metadata and the extensions of an HTTP request.
///
/// # Errors
/// Fails if the header Grpc-Timeout is invalid.
pub(super) fn request(
    http: Parts,
    path: &'static str,
    body: Body,
) -> Result<Request<Body>, Status> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.extensions_mut() = http.extensions;
    *request.headers_mut() = metadata(&http.headers)?;
    Ok(request)
}

/// Converts the headers of an HTTP request to the metadata of a gRPC call.
fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.insert(TOKEN, token.clone());
    }
    for name in ["traceparent", "tracestate", "user-agent"] {
        if let Some(value) = headers.get(name) {
            metadata.insert(name, value.clone());
        }
    }

    for (name, value) in headers {
        if let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX)
            && let Ok(name) = HeaderName::try_from(name)
        {
            metadata.insert(name, value.clone());
        }
    }

    if let Some(timeout) = headers.get(TIMEOUT) {
        if !is_valid_timeout(timeout.as_bytes()) {
            let text = String::from_utf8_lossy(timeout.as_bytes());
            return Err(Status::invalid_argument(format!(
                "invalid grpc-timeout: {text}"
            )));
        }
        metadata.insert(TIMEOUT, timeout.clone());
    }

    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert(TE, HeaderValue::from_static("trailers"));
    Ok(metadata)
}

/// Returns whether a timeout consists of one to eight digits and a unit. The services would silently ignore a malformed
/// timeout.
fn is_valid_timeout(timeout: &[u8]) -> bool {
    let [digits @ .., b'H' | b'M' | b'S' | b'm' | b'u' | b'n'] = timeout else {
        return false;
    };
    (1..=8).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
}
