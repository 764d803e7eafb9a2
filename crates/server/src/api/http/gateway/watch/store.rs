//! The gRPC calls that are made for a subscriber, with the credentials and limits of its HTTP request.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use prost::Message;
use stentor_client::KeyRange;
use stentor_client::raw::{ClusterIdentity, Migration, Past, Replay};
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchProgressRequest,
    WatchRequest,
};
use stentor_proto::grpc::{WITH_EPOCH_METADATA, framing};
use stentor_proto::introspectionpb::{
    EpochsRequest, EpochsResponse, OriginRequest, OriginResponse,
};
use stentor_proto::kv::{KeyValue, Namespace};
use stentor_proto::mvccpb::Event;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_transport::Revocable;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::watcher::{WatchItem, WatchReader};
use crate::api::http::gateway::call::{self, Grpc};
use crate::api::http::gateway::responses::CallResponses;

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const ORIGIN: &str = "/stentor.introspection.v1.Introspection/Origin";
const EPOCHS: &str = "/stentor.introspection.v1.Introspection/Epochs";

/// Metadata key with which clients require a member that has a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Interval between the progress requests of a watcher that is catching up. A single request isn't enough: a relay may
/// lag behind the revision that a read returned, and etcd ignores progress requests while it replays history.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Silence after which the check of a position does without a replay.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Access to the store with the permissions of an HTTP request.
#[derive(Clone)]
pub(super) struct FollowedStore {
    pub(super) grpc: Grpc,
    pub(super) request: Parts,
}

impl FollowedStore {
    /// Returns the header of a linearizable read, for which the permission to read `range` is enough.
    pub(super) async fn header(&self, range: &KeyInterval) -> Result<ResponseHeader, Status> {
        let request = RangeRequest {
            key: range.to_wire().0,
            count_only: true,
            with_epoch: true,
            ..Default::default()
        };

        let mut list = self.range(&request).await?;
        // There are no pairs, but this reads the call's status.
        list.next().await?;
        Ok(list.header)
    }

    /// Starts to read a range in a single response, which the service streams piece by piece. Unlike a series of pages,
    /// a single response can't be interrupted by a compaction. If `at` is zero, the newest revision is read.
    ///
    /// The list stops with an error if the permission for the range is revoked meanwhile.
    pub(super) async fn list(
        &self,
        range: &KeyInterval,
        at: Revision,
    ) -> Result<PairReader, Status> {
        let (key, range_end) = range.to_wire();
        let request = RangeRequest {
            key,
            range_end,
            revision: at.get(),
            with_epoch: true,
            ..Default::default()
        };

        let mut store = self.clone();
        store.request.extensions.insert(Revocable::Anywhere);
        store.range(&request).await
    }

    /// Watches the changes after the revision `after`. Requests progress notifications until the watcher reaches
    /// `target`, so that the caller soon learns when it has caught up.
    pub(super) async fn watch(
        &self,
        range: &KeyInterval,
        after: Revision,
        target: Revision,
    ) -> Result<WatchReader, Status> {
        let (key, range_end) = range.to_wire();
        let create = watch_request(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            start_revision: after.next().get(),
            progress_notify: true,
            net_changes: true,
            ..Default::default()
        }))?;

        let caught_up = CancellationToken::new();
        if after >= target {
            caught_up.cancel();
        }
        let progress = progress_requests()?.take_until(caught_up.clone().cancelled_owned());
        let requests = stream::iter([create]).chain(progress);
        let body = Body::from_stream(requests.map(Ok::<_, Infallible>));

        let responses = self.call(WATCH, body).await?;
        Ok(WatchReader::new(responses, after, target, caught_up))
    }

    /// Returns false if the store that has sent a header has left `epoch` before `revision`.
    pub(super) async fn continues(
        &self,
        header: ResponseHeader,
        epoch: u64,
        revision: Revision,
    ) -> Result<bool, Status> {
        if !header.has_other_epoch_than(epoch) {
            return Ok(true);
        }

        let request = EpochsRequest {
            revision: revision.get(),
        };
        let epochs: EpochsResponse = self.small_call(EPOCHS, &request).await?;
        Ok(epochs.continues(epoch, revision))
    }

    /// Asks the cluster that has responded with this id for its origin, and for the migration that has led to it.
    pub(super) async fn identity(
        &self,
        cluster_id: u64,
    ) -> Result<(ClusterIdentity, Option<Migration>), Status> {
        match self.origin(cluster_id).await {
            Ok(response) if response.origin == 0 => Err(Status::unavailable(
                "the source of this relay is being replaced",
            )),
            Ok(response) => {
                let identity = ClusterIdentity {
                    id: cluster_id,
                    origin: response.origin,
                };
                Ok((identity, Migration::reported_by(cluster_id, &response)))
            }
            // The source of a relay may be etcd, which can't tell.
            Err(status) if status.code() == Code::Unimplemented => {
                Ok((ClusterIdentity::without_ancestors(cluster_id), None))
            }
            Err(status) => Err(status),
        }
    }

    /// Returns whether this is known to be the cluster with that id, and has a leader. Needs no permission.
    pub(super) async fn is_cluster(&self, cluster_id: u64) -> bool {
        self.origin(cluster_id)
            .await
            .is_ok_and(|response| response.origin != 0)
    }

    /// Returns the origin of a cluster, which is 0 if this is another cluster.
    async fn origin(&self, cluster_id: u64) -> Result<OriginResponse, Status> {
        self.small_call(ORIGIN, &OriginRequest { cluster_id }).await
    }

    /// Makes a call whose response is small enough to be decoded whole.
    async fn small_call<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let mut responses = self.call(path, framed(request)?.into()).await?;

        // Decode the response, and then read the call's status.
        let mut response = R::default();
        while responses.merge_field(&mut response).await? {}
        responses.begin().await?;
        Ok(response)
    }

    /// Starts a Range call, and reads its response up to the end of the header.
    async fn range(&self, request: &RangeRequest) -> Result<PairReader, Status> {
        let mut responses = self.call(RANGE, framed(request)?.into()).await?;

        let mut first = RangeResponse::default();
        responses.merge_field(&mut first).await?;
        let header = first
            .header
            .ok_or_else(|| Status::internal("a response doesn't begin with its header"))?;
        let revision = match request.revision {
            0 => header.revision,
            requested => requested,
        };
        Ok(PairReader {
            header,
            revision: super::revision(revision),
            responses,
        })
    }

    /// Starts a call, and waits until its first response begins.
    async fn call(&self, path: &'static str, body: Body) -> Result<CallResponses, Status> {
        let mut request = call::request(self.request.clone(), path, body)?;
        let metadata = request.headers_mut();
        // Require a leader, since a member without one would send nothing but heartbeats.
        metadata.insert(HAS_LEADER, HeaderValue::from_static("true"));
        metadata.insert(WITH_EPOCH_METADATA, HeaderValue::from_static("true"));

        let mut responses = match CallResponses::of(self.grpc.clone(), request).await {
            // Report a learner's refusal as Unavailable, so that the client tries another member instead of giving up.
            Err(status) if status.message() == EtcdError::NotSupportedForLearner.text() => {
                return Err(Status::unavailable(status.message()));
            }
            responses => responses?,
        };
        responses
            .begin()
            .await?
            .ok_or_else(super::call_ended_status)?;
        Ok(responses)
    }
}

impl Past for FollowedStore {
    type Error = Status;

    async fn read(&self, request: RangeRequest) -> Result<Option<RangeResponse>, Status> {
        match self.small_call(RANGE, &request).await {
            Err(status) if status.message() == EtcdError::Compacted.text() => Ok(None),
            response => response.map(Some),
        }
    }

    async fn replay(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
    ) -> Result<Replay, Status> {
        let mut watcher = self.watch(range.covering(), after, until).await?;
        loop {
            // A relay's source may be an old etcd, which gives no usable response to a progress request.
            let Ok(item) = timeout(REPLAY_TIMEOUT, watcher.next()).await else {
                return Ok(Replay::Unknown);
            };
            match item? {
                WatchItem::Event(Event { kv: Some(pair), .. })
                    if pair.mod_revision <= until.get() =>
                {
                    return Ok(Replay::Changed);
                }
                WatchItem::Reached(revision) if revision >= until => return Ok(Replay::Unchanged),
                WatchItem::Compacted(revision) => return Ok(Replay::Compacted(revision)),
                WatchItem::Event(_) | WatchItem::Reached(_) | WatchItem::Gap => {}
            }
        }
    }
}

/// The pairs of a range, which are decoded one at a time.
pub(super) struct PairReader {
    pub(super) header: ResponseHeader,
    /// The revision at which the pairs are read.
    pub(super) revision: Revision,
    responses: CallResponses,
}

impl PairReader {
    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, Status> {
        let mut response = RangeResponse::default();
        while self.responses.merge_field(&mut response).await? {
            if let Some(pair) = response.kvs.pop() {
                return Ok(Some(Namespace::default().pair(pair)));
            }
        }

        // Read the call's status, or the call would count as cancelled.
        self.responses.begin().await?;
        Ok(None)
    }
}

fn progress_requests() -> Result<impl Stream<Item = Bytes>, Status> {
    let request = watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
    Ok(async_stream::stream! {
        loop {
            yield request.clone();
            sleep(PROGRESS_INTERVAL).await;
        }
    })
}

fn watch_request(request: RequestUnion) -> Result<Bytes, Status> {
    framed(&WatchRequest {
        request_union: Some(request),
    })
}

fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let mut bytes = Vec::new();
    framing::append(&mut bytes, |to| message.encode(to))
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(bytes.into())
}
