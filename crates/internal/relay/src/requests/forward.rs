//! Passes calls to the source and their answers back, as bytes: methods, messages and errors needn't be known here.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use stentor_client::raw::Purpose;
use stentor_proto::EtcdError;
use tonic::Status;
use tower::Service as _;

use super::credentials::Credentials;
use crate::source::{Source, SourceConnection};

/// Maximum time to wait for a connection to the source. etcd also waits about that long for a leader.
pub(super) const CONNECTION_TIME: Duration = Duration::from_secs(5);

/// Forwards a call with the caller's metadata, which includes its credentials and its deadline.
pub(super) async fn call(source: &Source, request: Request<Body>, purpose: Purpose) -> Response<Body> {
    let Ok(connection) = tokio::time::timeout(CONNECTION_TIME, source.connection(purpose)).await else {
        // Certain not to have been executed, like a write that a member without a leader refuses.
        return Status::from(EtcdError::NoLeader).into_http();
    };
    match send(&connection, request).await {
        Ok(response) => {
            match Status::from_header_map(response.headers()) {
                Some(status) if status.code() != tonic::Code::Ok => drop(connection.failed(&status)),
                _ => connection.succeeded(),
            }
            response.map(|body| Body::new(Relayed { body, connection, has_failed: false }))
        }
        Err(status) => {
            connection.failed(&status);
            interrupted(&status).into_http()
        }
    }
}

async fn send(connection: &SourceConnection, request: Request<Body>) -> Result<Response<tonic::body::Body>, Status> {
    let (parts, body) = request.into_parts();
    let mut request = Request::new(tonic::body::Body::new(body));
    *request.method_mut() = parts.method;
    *request.uri_mut() = parts.uri;
    *request.version_mut() = http::Version::HTTP_2;
    let credentials = Credentials::of(&parts.headers);
    *request.headers_mut() = parts.headers;
    credentials.add_to(request.headers_mut());
    // The messages were decompressed, and the header of the answer must be readable.
    for name in [HOST.as_str(), CONTENT_LENGTH.as_str(), "grpc-encoding", "grpc-accept-encoding"] {
        request.headers_mut().remove(name);
    }
    let mut channel = connection.channel.clone();
    let of_transport = |error: tonic::transport::Error| Status::from_error(Box::new(error));
    poll_fn(|cx| channel.poll_ready(cx)).await.map_err(of_transport)?;
    channel.call(request).await.map_err(of_transport)
}

/// Returns the status for a call whose outcome is unknown, because the connection to the source broke. Clients retry it
/// if that is safe.
fn interrupted(status: &Status) -> Status {
    match status.code() {
        tonic::Code::DeadlineExceeded => EtcdError::DeadlineExceeded.into(),
        tonic::Code::Cancelled => EtcdError::Canceled.into(),
        _ => EtcdError::TimeoutDueToConnectionLost.into(),
    }
}

/// Body of an answer from the source. If the connection breaks, the call ends with a status instead of a reset, which
/// clients wouldn't retry.
struct Relayed {
    body: tonic::body::Body,
    connection: SourceConnection,
    has_failed: bool,
}

impl http_body::Body for Relayed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.has_failed {
            return Poll::Ready(None);
        }
        let status = match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
            Some(Err(status)) => status,
            frame => return Poll::Ready(frame),
        };
        this.has_failed = true;
        this.connection.failed(&status);
        let mut trailers = HeaderMap::new();
        interrupted(&status).add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_failed || self.body.is_end_stream()
    }
}
