//! Asks the source for the net changes of a watcher whose events it has compacted.

use stentor_proto::Revision;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use stentor_watch::engine::SourceItem;
use tonic::Streaming;

use crate::relay::Relay;

/// The net changes (a *gap*) that the source is sending, on a stream of their own.
pub(super) struct SourceGap {
    responses: Streaming<WatchResponse>,
    cluster_id: u64,
}

impl SourceGap {
    /// Requests the net changes, and returns the gap with its `Begin` marker. Returns `None` if the source sends no
    /// gap; etcd never does.
    pub(super) async fn begin(
        relay: &Relay,
        create: WatchCreateRequest,
    ) -> Option<(SourceGap, SourceItem)> {
        // Also request progress. A member that still has the events accepts the watcher without a gap, and might
        // otherwise send nothing.
        let requests = [
            RequestUnion::CreateRequest(create),
            RequestUnion::ProgressRequest(WatchProgressRequest {}),
        ];
        let requests = requests.map(|request| WatchRequest {
            request_union: Some(request),
        });
        let client = relay.source().client();
        let mut responses = client.raw_watch(requests.into()).await.ok()?;

        let created = responses.message().await.ok()??;
        if created.canceled {
            return None;
        }

        let cluster_id = relay.node().identity().cluster_id;
        let mut gap = SourceGap {
            responses,
            cluster_id,
        };
        match gap.next().await {
            first @ SourceItem::Gap(GapPart::Begin, ..) => Some((gap, first)),
            _ => None,
        }
    }

    /// Returns the next part. A gap can't be resumed, so after an interruption the client has to start again.
    pub(super) async fn next(&mut self) -> SourceItem {
        self.try_next().await.unwrap_or(SourceItem::Lost)
    }

    async fn try_next(&mut self) -> Option<SourceItem> {
        let response = self.responses.message().await.ok()??;
        let header = response.header?;
        if header.cluster_id != self.cluster_id {
            return None;
        }

        match response.gap() {
            GapPart::None if response.compact_revision > 0 => {
                Revision::new(response.compact_revision).map(SourceItem::Compacted)
            }
            GapPart::None => None,
            part => Some(SourceItem::Gap(
                part,
                Revision::new(header.revision)?,
                response.events,
            )),
        }
    }
}
