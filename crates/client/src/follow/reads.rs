//! The small reads with which a subscriber compares its position with the store.

use std::time::Duration;

use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::{Instant, timeout_at};

use crate::follow::history::{Past, Replay};
use crate::keyspace::{KnownCluster, Namespace, revision};
use crate::kv::ReadPoint;
use crate::{Client, Error, ErrorKind, KeyRange, Result, Revision, Watch, WatchEvent, WatchItem};

/// Silence after which a watcher that is catching up requests a progress notification. It doubles with each request.
pub(super) const FIRST_SILENCE: Duration = Duration::from_millis(10);

/// Maximum wait for a progress notification, since etcd may ignore the request.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads from one cluster. Keys and ranges include the namespace.
pub(super) struct PositionReads {
    client: Client,
    cluster: KnownCluster,
}

impl PositionReads {
    pub(super) fn new(client: &Client, cluster: KnownCluster) -> PositionReads {
        let client = Client {
            namespace: Namespace::default(),
            ..client.clone()
        };
        PositionReads { client, cluster }
    }

    /// Returns the store's newest revision. Only needs the permission to read `range`.
    pub(super) async fn newest_revision(&self, range: &KeyRange) -> Result<ReadPoint> {
        let key = KeyInterval::key(range.covering().start().clone());
        let mut point = self.read_point(Revision::ZERO);
        point.range(&self.client, &key, count_only()).await?;
        Ok(point)
    }

    /// Returns whether a range has the same pairs at two revisions. It does if the counts are equal and no pair at
    /// `later` was written after `earlier`.
    pub(super) async fn has_same_pairs(
        &self,
        range: &KeyRange,
        earlier: Revision,
        later: Revision,
    ) -> Result<bool> {
        let before = self.range(range.covering(), earlier, count_only()).await?;
        let after = self.range(range.covering(), later, count_only()).await?;
        if before.count != after.count {
            return Ok(false);
        }

        let newer_keys_request = RangeRequest {
            min_mod_revision: earlier.next().get(),
            keys_only: true,
            limit: 1,
            ..RangeRequest::default()
        };
        let written = self
            .range(range.covering(), later, newer_keys_request)
            .await?;
        Ok(written.kvs.is_empty())
    }

    async fn range(
        &self,
        keys: &KeyInterval,
        revision: Revision,
        options: RangeRequest,
    ) -> Result<RangeResponse> {
        self.read_point(revision)
            .range(&self.client, keys, options)
            .await
    }

    fn read_point(&self, revision: Revision) -> ReadPoint {
        ReadPoint {
            revision,
            cluster: self.cluster,
            epoch: 0,
        }
    }
}

impl Past for PositionReads {
    type Error = Error;

    async fn read(&self, request: RangeRequest) -> Result<Option<RangeResponse>> {
        let keys = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
        match self.range(&keys, revision(request.revision), request).await {
            Err(error) if error.kind() == ErrorKind::Compacted => Ok(None),
            response => response.map(Some),
        }
    }

    async fn replay(&self, range: &KeyRange, after: Revision, until: Revision) -> Result<Replay> {
        let request = self.client.watch(range.clone());
        let request = request.after(self.read_point(after));
        let replay = async { replay_until(request.net_changes().progress().await?, until).await };

        match replay.await {
            Err(error) if error.kind() == ErrorKind::Compacted => Ok(error
                .compact_revision()
                .map_or(Replay::Unknown, Replay::Compacted)),
            replay => replay,
        }
    }
}

/// Reads a watch until it shows whether its range has changed up to a revision.
async fn replay_until(mut watch: Watch, until: Revision) -> Result<Replay> {
    let is_in_time = |event: &WatchEvent| event.revision() <= until;
    loop {
        let reached = match next_item(&mut watch).await? {
            None => return Ok(Replay::Unknown),
            Some(WatchItem::NetChanges(events)) if events.iter().any(is_in_time) => {
                return Ok(Replay::Changed);
            }
            Some(WatchItem::Events(batch)) if batch.iter().any(is_in_time) => {
                return Ok(Replay::Changed);
            }
            Some(WatchItem::Events(batch)) => batch.revision(),
            Some(WatchItem::Progress(revision)) => revision,
            Some(_) => continue,
        };
        if reached >= until {
            return Ok(Replay::Unchanged);
        }
    }
}

/// Returns the next item, and requests progress while there is none. Returns `None` if the server stays silent.
async fn next_item(watch: &mut Watch) -> Result<Option<WatchItem>> {
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    let mut silence = FIRST_SILENCE;
    while Instant::now() < deadline {
        let next_request = deadline.min(Instant::now() + silence);
        if let Ok(item) = timeout_at(next_request, watch.next()).await {
            return item.ok_or_else(Error::closed)?.map(Some);
        }
        watch.control().request_progress();
        silence *= 2;
    }
    Ok(None)
}

fn count_only() -> RangeRequest {
    RangeRequest {
        count_only: true,
        ..RangeRequest::default()
    }
}
