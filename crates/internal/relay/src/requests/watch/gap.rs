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

/// A gap that the source is sending, on a stream of its own.
pub(super) struct SourceGap {
    responses: Streaming<WatchResponse>,
    cluster_id: u64,
}

impl SourceGap {
    /// Returns the gap with its first mark, or `None` if the source sends none, as etcd never does.
    pub(super) async fn begin(
        relay: &Relay,
        create: WatchCreateRequest,
    ) -> Option<(SourceGap, SourceItem)> {
        // Another member may accept the watcher without a gap. It would be silent if it weren't asked for progress.
        let requests = [
            RequestUnion::CreateRequest(create),
            RequestUnion::ProgressRequest(WatchProgressRequest {}),
        ];
        let requests = requests.map(|request| WatchRequest {
            request_union: Some(request),
        });
        let mut responses = relay
            .source()
            .client()
            .raw_watch(requests.into())
            .await
            .ok()?;

        let created = responses.message().await.ok()??;
        if created.canceled {
            return None;
        }

        let cluster_id = relay.node().identity().cluster_id;
        let mut gap = SourceGap {
            responses,
            cluster_id,
        };
        let first = gap.next().await;
        matches!(first, SourceItem::Gap(GapPart::Begin, ..)).then_some((gap, first))
    }

    /// Returns the next part. A gap can't be resumed, so after an interruption the client has to start again.
    pub(super) async fn next(&mut self) -> SourceItem {
        self.try_next().await.unwrap_or(SourceItem::Lost)
    }

    async fn try_next(&mut self) -> Option<SourceItem> {
        let response = self.responses.message().await.ok()??;
        let header = response
            .header
            .filter(|header| header.cluster_id == self.cluster_id)?;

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
