//! Passes the requests of a watch call on to the local service, one by one.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use stentor_grpc::framing;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use stentor_proto::{EtcdError, KeyRange};
use tokio::time::sleep;

use super::verdict::Verdict;
use crate::requests::credentials::Credentials;
use crate::requests::{Requests, messages};

/// Pause before the source is asked again for the permission of a watcher.
const RETRY_TIME: Duration = Duration::from_millis(200);

/// The requests of a watch call.
pub(super) struct WatchRequests {
    layer: Requests,
    caller: Credentials,
    verdict: Arc<Verdict>,
    body: Body,
    /// Received messages that have not been handled. The connection delivers only whole messages.
    received: Bytes,
    /// Set if the source was found to require no authentication after these messages had arrived, so that they needn't
    /// ask one by one. The value is the number of changes of permissions until then.
    open_after: Option<u64>,
}

impl WatchRequests {
    pub(super) fn new(layer: Requests, caller: Credentials, verdict: Arc<Verdict>, body: Body) -> WatchRequests {
        WatchRequests { layer, caller, verdict, body, received: Bytes::new(), open_after: None }
    }

    /// Returns the requests for the local service.
    pub(super) fn into_body(self) -> Body {
        let requests = stream::unfold(self, async |mut requests| {
            let next = requests.next().await?;
            Some((next.map(Frame::data), requests))
        });
        Body::new(StreamBody::new(requests))
    }

    /// Returns the next request for the local service. `None` after the client has half-closed the stream.
    async fn next(&mut self) -> Option<Result<Bytes, axum::Error>> {
        loop {
            if let Some(message) = framing::split_first(&mut self.received) {
                if self.received.is_empty() {
                    // An empty slice would keep the buffer in memory.
                    self.received = Bytes::new();
                }
                // Boxed, because an idle call should need little memory.
                Box::pin(self.prepare(&message)).await;
                if self.layer.has_own_users() {
                    // The stream began before a promotion. The client resumes it with a new token.
                    return Some(Err(axum::Error::new(tonic::Status::from(EtcdError::LeaderChanged))));
                }
                return Some(Ok(message));
            }
            match self.body.frame().await? {
                Ok(frame) => (self.received, self.open_after) = (frame.into_data().unwrap_or_default(), None),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Obtains the source's decision about a new watcher.
    async fn prepare(&mut self, message: &Bytes) {
        // The local service reports invalid messages.
        let request = messages::decode::<WatchRequest>(message).and_then(|request| request.request_union);
        let Some(RequestUnion::CreateRequest(create)) = request else { return };
        // Events are complete only then.
        self.layer.relay.ready().await;
        let range = range_of(&create);
        if create.start_revision == 0 && !self.layer.relay.source().is_copied(&range) {
            // The watcher starts after the local revision, which changes of its keys don't advance at once. If this
            // fails, it starts earlier, as on a member that is behind.
            let _ = self.layer.catch_up(&self.caller, &[range.to_wire()]).await;
        }
        let (permissions, changes) = (&self.layer.permissions, self.layer.permissions.changes());
        if range.is_empty() || self.open_after == Some(changes) {
            return self.verdict.set(None);
        }
        let refusal = refusal(&self.layer, &self.caller, &range).await;
        self.open_after = (refusal.is_none() && permissions.is_open()).then_some(changes);
        self.verdict.set(refusal);
    }
}

/// Returns the reason why the source refuses a watcher. Waits while the source can't be reached, since the other
/// watchers of the call go on.
async fn refusal(layer: &Requests, caller: &Credentials, range: &KeyRange) -> Option<EtcdError> {
    let ranges = [range.to_wire()];
    loop {
        if layer.relay.promotion().is_promoted() {
            return None;
        }
        let changes = layer.permissions.changes();
        match layer.permissions.permit(caller, &ranges).await {
            // The stream may have checked its watchers for this change already, without the new one.
            Ok(()) if layer.permissions.changes() != changes => {}
            Ok(()) => return None,
            Err(failure) if failure.code() == tonic::Code::Unavailable => sleep(RETRY_TIME).await,
            Err(refusal) => {
                return Some(EtcdError::from_text(refusal.message()).unwrap_or(EtcdError::PermissionDenied));
            }
        }
    }
}

/// Returns the range of a watcher. An empty key means the lowest one.
pub(super) fn range_of(create: &WatchCreateRequest) -> KeyRange {
    let key = if create.key.is_empty() { Bytes::from_static(b"\0") } else { create.key.clone() };
    KeyRange::from_wire(key, create.range_end.clone())
}
