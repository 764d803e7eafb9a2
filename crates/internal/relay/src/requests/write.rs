//! Forwards writes, and holds their answers back until the local store has them: the caller's next read then sees its
//! own write, even if it is serializable.

use std::time::Duration;

use axum::body::Body;
use futures::{StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::{EtcdError, Revision};
use tonic::Status;

use super::Requests;
use super::messages::{self, header_revision};
use super::read::receive;

/// Maximum time for which an answer is held back. The call then fails with an unknown outcome, as on a member that can't
/// apply a committed write in time.
const HOLD_TIME: Duration = Duration::from_secs(7);

impl Requests {
    /// Forwards a write.
    pub(super) async fn write(&self, request: Request<Body>, purpose: Purpose) -> Response<Body> {
        self.forward_write(request, purpose).await.unwrap_or_else(|failure| failure)
    }

    /// Forwards a write. Returns `Err` with the response unless the write is known to have succeeded.
    async fn forward_write(&self, request: Request<Body>, purpose: Purpose) -> Result<Response<Body>, Response<Body>> {
        let response = self.forward(request, purpose).await;
        if Status::from_header_map(response.headers()).is_some() {
            return Err(response);
        }
        let (parts, mut body) = response.into_parts();
        let first = body.frame().await;
        let revision = first.iter().flatten().find_map(|frame| header_revision(frame.data_ref()?));
        if let Some(revision) = revision
            && tokio::time::timeout(HOLD_TIME, self.relay.reached(revision)).await.is_err()
        {
            return Err(Status::from(EtcdError::Timeout).into_http());
        }
        let body = StreamBody::new(stream::iter(first).chain(BodyStream::new(body)));
        let response = Response::from_parts(parts, Body::new(body));
        if revision.is_some() { Ok(response) } else { Err(response) }
    }

    /// Forwards a compaction. If it succeeds, reads of the removed history fail here as they do at the source.
    pub(super) async fn compact(&self, request: Request<Body>) -> Response<Body> {
        let (parts, message) = match receive(request).await {
            Ok(received) => received,
            Err(status) => return status.into_http(),
        };
        let revision =
            messages::decode(&message).and_then(|CompactionRequest { revision, .. }| Revision::new(revision));
        let response = self.forward_write(Request::from_parts(parts, Body::from(message)), Purpose::Call).await;
        if response.is_ok()
            && let Some(revision) = revision
        {
            self.relay.source_was_compacted(revision).await;
        }
        response.unwrap_or_else(|failure| failure)
    }
}
