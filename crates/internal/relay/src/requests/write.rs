//! Forwards writes, and holds their answers back until the local store has them: the caller's next read then sees its
//! own write, even if it is serializable.

use std::time::Duration;

use axum::body::Body;
use bytes::BytesMut;
use futures::{StreamExt as _, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use stentor_client::raw::Purpose;
use stentor_grpc::framing::Prefix;
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::{EtcdError, Revision};
use tonic::Status;

use super::messages::{self, header_revision};
use super::read::receive;
use super::{Requests, forward};

/// Maximum time for which an answer is held back. The call then fails with an unknown outcome, as on a member that can't
/// apply a committed write in time.
const HOLD_TIME: Duration = Duration::from_secs(7);

/// Maximum length of a response's prefix and header together.
const HEADER_BYTES: usize = 64;

impl Requests {
    /// Forwards a write.
    pub(super) async fn write(&self, request: Request<Body>) -> Response<Body> {
        self.forward_write(request).await.unwrap_or_else(|failure| failure)
    }

    /// Forwards a write. Returns `Err` with the response unless the write is known to have succeeded.
    async fn forward_write(&self, request: Request<Body>) -> Result<Response<Body>, Response<Body>> {
        let response = forward::call(self.relay.source(), request, Purpose::Call).await;
        if Status::from_header_map(response.headers()).is_some() {
            return Err(response);
        }
        let (parts, mut body) = response.into_parts();
        let (mut start, mut end) = (BytesMut::new(), None);
        while !has_header(&start) {
            match body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => start.extend_from_slice(&data),
                    Err(trailers) => {
                        end = Some(trailers);
                        break;
                    }
                },
                // The body of a forwarded call ends with a status instead of an error.
                Some(Err(_)) | None => break,
            }
        }
        let revision = header_revision(&start);
        if let Some(revision) = revision
            && tokio::time::timeout(HOLD_TIME, self.relay.reached(revision)).await.is_err()
        {
            return Err(Status::from(EtcdError::Timeout).into_http());
        }
        let start = (!start.is_empty()).then(|| Frame::data(start.freeze()));
        let received = stream::iter(start.into_iter().chain(end).map(Ok));
        let response = Response::from_parts(parts, Body::new(StreamBody::new(received.chain(BodyStream::new(body)))));
        if revision.is_some() { Ok(response) } else { Err(response) }
    }
}

impl Requests {
    /// Forwards a compaction. If it succeeds, reads of the removed history fail here as they do at the source.
    pub(super) async fn compact(&self, request: Request<Body>) -> Response<Body> {
        let (parts, message) = match receive(request).await {
            Ok(received) => received,
            Err(status) => return status.into_http(),
        };
        let revision =
            messages::decode(&message).and_then(|CompactionRequest { revision, .. }| Revision::new(revision));
        let response = self.forward_write(Request::from_parts(parts, Body::from(message))).await;
        if response.is_ok()
            && let Some(revision) = revision
        {
            self.relay.source_was_compacted(revision).await;
        }
        response.unwrap_or_else(|failure| failure)
    }
}

/// Returns whether `response` is long enough to contain the header.
fn has_header(response: &[u8]) -> bool {
    Prefix::read(response).is_some_and(|prefix| response.len() >= prefix.framed_length().min(HEADER_BYTES))
}
