//! The small reads with which a follower compares its position with the store.

use std::time::Duration;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::timeout;

use crate::follow::tracker::{Past, Stored};
use crate::keyspace::{KnownCluster, Namespace};
use crate::kv::ReadPoint;
use crate::{Client, Error, ErrorKind, KeyRange, Result, Revision, WatchItem};

/// Maximum wait for a progress notification, since etcd may ignore the request.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads from one cluster. Keys and ranges include the namespace.
pub(super) struct Reads {
    client: Client,
    cluster: KnownCluster,
}

impl Reads {
    pub(super) fn new(client: &Client, cluster: KnownCluster) -> Reads {
        let client = Client {
            namespace: Namespace::default(),
            ..client.clone()
        };
        Reads { client, cluster }
    }

    /// Returns the store's newest revision. Only needs the permission to read `range`.
    pub(super) async fn present(&self, range: &KeyRange) -> Result<ReadPoint> {
        let key = KeyInterval::key(range.covering().start().clone());
        let mut point = self.at(Revision::ZERO);
        point.range(&self.client, &key, count_only()).await?;
        Ok(point)
    }

    /// Returns whether a range has the same pairs at two revisions: as many, and none that was written in between.
    pub(super) async fn is_same(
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

        let newer = RangeRequest {
            min_mod_revision: earlier.next().get(),
            keys_only: true,
            limit: 1,
            ..RangeRequest::default()
        };
        let written = self.range(range.covering(), later, newer).await?;
        Ok(written.kvs.is_empty())
    }

    async fn range(
        &self,
        keys: &KeyInterval,
        revision: Revision,
        options: RangeRequest,
    ) -> Result<RangeResponse> {
        self.at(revision).range(&self.client, keys, options).await
    }

    fn at(&self, revision: Revision) -> ReadPoint {
        ReadPoint {
            revision,
            cluster: self.cluster,
        }
    }
}

impl Past for Reads {
    type Error = Error;

    async fn read(&self, key: &Bytes, at: Revision) -> Result<Stored> {
        let key = KeyInterval::key(key.clone());
        let mut response = match self.range(&key, at, RangeRequest::default()).await {
            Err(error) if error.kind() == ErrorKind::Compacted => return Ok(Stored::Compacted),
            response => response?,
        };

        Ok(match response.kvs.pop() {
            Some(pair) => Stored::Pair(self.client.namespace.pair(pair)),
            None => Stored::Missing,
        })
    }

    async fn unchanged_until(&self, key: &Bytes, after: Revision) -> Result<Option<Revision>> {
        let request = self.client.watch(KeyRange::key(key)).after(self.at(after));
        let first = async {
            let mut watch = request.own_stream().progress().await?;
            watch.control().request_progress();
            watch.next().await.transpose()
        };

        match timeout(PROGRESS_TIMEOUT, first).await {
            Ok(Ok(Some(WatchItem::Progress(revision)))) => Ok(Some(revision)),
            Ok(Err(error)) if error.kind() != ErrorKind::Compacted => Err(error),
            _ => Ok(None),
        }
    }
}

fn count_only() -> RangeRequest {
    RangeRequest {
        count_only: true,
        ..RangeRequest::default()
    }
}
