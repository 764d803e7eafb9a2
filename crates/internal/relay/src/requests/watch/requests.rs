//! Passes the requests of a watch call on to the local service, one by one.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::{join, join_all};
use futures::stream;
use http_body::Frame;
use http_body_util::BodyExt as _;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use stentor_proto::grpc::framing;
use stentor_proto::{EtcdError, KeyInterval};
use tokio::time::sleep;

use super::decision::WatchPermission;
use crate::requests::credentials::WatchCaller;
use crate::requests::permissions::MAX_RANGES;
use crate::requests::{RelayLayer, messages};

/// Pause before the source is asked again for the permission of a watcher.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The requests of a watch call.
pub(super) struct WatchRequests {
    layer: RelayLayer,
    caller: Arc<WatchCaller>,
    decision: Arc<WatchPermission>,
    body: Body,
    /// Received messages that have not been handled. The connection delivers only whole messages.
    received: Bytes,
    /// Set if the source has permitted all watchers in `received` together. Holds the count of permission changes at
    /// that time: while the count is unchanged, the watchers needn't ask one by one.
    permitted_at_change: Option<u64>,
}

impl WatchRequests {
    /// Returns the requests in `body` for the local service.
    pub(super) fn pass_on(
        layer: RelayLayer,
        caller: Arc<WatchCaller>,
        decision: Arc<WatchPermission>,
        body: Body,
    ) -> Body {
        let requests = WatchRequests {
            layer,
            caller,
            decision,
            body,
            received: Bytes::new(),
            permitted_at_change: None,
        };

        messages::body(stream::unfold(requests, async |mut requests| {
            let next = requests.next().await?;
            Some((next.map(Frame::data), requests))
        }))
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
                Box::pin(self.authorize_one(&message)).await;
                return Some(Ok(message));
            }

            match self.body.frame().await? {
                Ok(frame) => {
                    self.received = frame.into_data().unwrap_or_default();
                    Box::pin(self.authorize_batch()).await;
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Asks the source about all new watchers in `received`, in one round trip. If it refuses any, each asks again
    /// individually.
    async fn authorize_batch(&mut self) {
        let mut received = self.received.clone();
        let messages = std::iter::from_fn(|| framing::split_first(&mut received));
        let creates: Vec<_> = messages
            .filter_map(|message| decode_create(&message))
            .collect();

        let changes = self.layer.permissions.changes();
        let checks = creates
            .chunks(MAX_RANGES)
            .map(|creates| check_watchers(&self.layer, &self.caller, creates));
        let is_permitted = creates.len() > 1 && join_all(checks).await.iter().all(Option::is_none);
        self.permitted_at_change = is_permitted.then_some(changes);
    }

    /// Obtains the source's decision about a new watcher.
    async fn authorize_one(&mut self, message: &Bytes) {
        if self.permitted_at_change == Some(self.layer.permissions.changes()) {
            self.decision.set(None);
        } else if let Some(create) = decode_create(message) {
            let refusal = check_watchers(&self.layer, &self.caller, &[create]).await;
            self.decision.set(refusal);
        }
    }
}

/// Decodes a request for a new watcher. The local service reports invalid messages.
fn decode_create(message: &Bytes) -> Option<WatchCreateRequest> {
    match messages::decode::<WatchRequest>(message)?.request_union? {
        RequestUnion::CreateRequest(create) => Some(create),
        _ => None,
    }
}

/// Waits until these watchers can start, and returns the reason if the source refuses any. Keeps waiting while the
/// source can't be reached, since failing would also end the other watchers of the call.
async fn check_watchers(
    layer: &RelayLayer,
    caller: &WatchCaller,
    creates: &[WatchCreateRequest],
) -> Option<EtcdError> {
    // The copy has complete events only once the relay is ready.
    layer.relay.ready().await;

    let ranges: Vec<_> = creates
        .iter()
        .map(range_of)
        .filter(|range| !range.is_empty())
        .map(|range| range.to_wire())
        .collect();
    if ranges.is_empty() {
        return None;
    }

    let has_remote_from_now = creates.iter().any(|create| {
        create.start_revision == 0 && !layer.relay.source().is_copied(&range_of(create))
    });
    if has_remote_from_now {
        // A watcher "from now" starts after the local revision, which lags for keys outside the copy. So catch up
        // first. If that fails, the watcher starts earlier, as on a lagging member.
        let _ = layer.catch_up(&caller.credentials, &ranges).await;
    }

    loop {
        let changes = layer.permissions.changes();
        let permit = layer.permissions.check_read(&caller.credentials, &ranges);
        let (permitted, ()) = join(permit, layer.permissions.identify(caller)).await;

        match permitted {
            // Permissions changed meanwhile, so ask again. The stream may already have rechecked its watchers, without
            // the new one.
            Ok(()) if layer.permissions.changes() != changes => {}
            Ok(()) => return None,
            Err(failure) if failure.code() == tonic::Code::Unavailable => sleep(RETRY_DELAY).await,
            Err(refusal) => {
                let reason = EtcdError::from_text(refusal.message());
                return Some(reason.unwrap_or(EtcdError::PermissionDenied));
            }
        }
    }
}

/// Returns the range of a watcher. An empty key means the lowest one.
pub(super) fn range_of(create: &WatchCreateRequest) -> KeyInterval {
    let key = if create.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        create.key.clone()
    };
    KeyInterval::from_wire(key, create.range_end.clone())
}
