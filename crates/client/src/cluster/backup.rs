//! Backups.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use async_stream::try_stream;
use bytes::Bytes;
use futures_core::{FusedStream, Stream};
use futures_util::StreamExt;
use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tonic::{Request, Status, Streaming};

use crate::cluster::checksum::Checksum;
use crate::cluster::maintenance::Member;
use crate::fault::Fault;
use crate::transport::{Plan, Purpose, RetryRule, Tracked, require_current, stub};
use crate::{Endpoint, Error, ErrorKind, Result};

/// Stream of a backup of the store, which etcd calls a snapshot; see [`Member::snapshot`].
#[must_use = "streams do nothing unless polled"]
pub struct Backup {
    chunks: Pin<Box<dyn Stream<Item = Result<SnapshotResponse>> + Send + Sync>>,
    endpoint: Endpoint,
    remaining: Option<u64>,
    ended: bool,
}

impl Member {
    /// Streams a backup of the store, in the format that restore tools expect: the last 32 bytes are the SHA-256 of the
    /// rest. The checksum is verified at the end of the stream, so keep a backup only if the stream ended without an
    /// error.
    ///
    /// A member of Stentor first confirms that it has all acknowledged writes, so the call fails if the member is cut off
    /// from the majority. A member of etcd sends what it has.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::io::Write as _;
    ///
    /// let mut file = std::fs::File::create("backup.db")?;
    /// let mut snapshot = client.member("10.0.0.1:2379")?.snapshot().await?;
    /// while let Some(chunk) = snapshot.next().await {
    ///     file.write_all(&chunk?)?;
    /// }
    /// file.sync_all()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of a read. If the stream breaks later, the error is its last item. It can't resume, since the
    /// store has changed. If the checksum is wrong, the last item is [`Protocol`](crate::ErrorKind::Protocol).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn snapshot(&self) -> Result<Backup> {
        self.backup(require_current).await
    }

    /// Like [`snapshot`](Member::snapshot), but takes whatever the member has, even if that lacks acknowledged writes.
    /// Use it to rescue the data of a cluster without a majority.
    ///
    /// # Errors
    /// Returns the errors of [`snapshot`](Member::snapshot).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn snapshot_allowing_stale(&self) -> Result<Backup> {
        self.backup(|_| {}).await
    }

    async fn backup(&self, add_metadata: fn(&mut Request<()>)) -> Result<Backup> {
        let open = move |channel, mut metadata| {
            add_metadata(&mut metadata);
            open_snapshot(channel, metadata)
        };
        let timeouts = self.core.timeouts().only_for_sending();
        let plan = Plan::new::<SnapshotRequest>(Purpose::Bulk, RetryRule::Always, timeouts);
        let completed = self.core.call_with(plan, open, |_| None).await?;

        let endpoint = completed.connection.endpoint;
        let chunks = Box::pin(verify_chunks(completed.response, endpoint.clone()));
        Ok(Backup {
            chunks,
            endpoint,
            remaining: None,
            ended: false,
        })
    }
}

/// Makes one attempt to start a backup.
async fn open_snapshot(
    channel: Tracked,
    metadata: Request<()>,
) -> std::result::Result<Streaming<SnapshotResponse>, Status> {
    let request = metadata.map(|()| SnapshotRequest {});
    let response = stub!(MaintenanceClient<_>, channel)
        .snapshot(request)
        .await?;
    Ok(response.into_inner())
}

fn stream_error(status: &Status, endpoint: &Endpoint) -> Error {
    let fault = Fault::from_status(status, endpoint.as_str());
    Error::from_fault(&fault).at(endpoint)
}

/// Yields the chunks, and then an error if some are missing or the checksum is wrong.
fn verify_chunks(
    mut chunks: Streaming<SnapshotResponse>,
    endpoint: Endpoint,
) -> impl Stream<Item = Result<SnapshotResponse>> {
    try_stream! {
        let mut checksum = Checksum::default();
        let mut is_complete = false;
        while let Some(chunk) = chunks.message().await.map_err(|status| stream_error(&status, &endpoint))? {
            checksum.add(&chunk.blob);
            is_complete = chunk.remaining_bytes == 0;
            yield chunk;
        }

        if !is_complete {
            let reason = "the snapshot ended before it was whole".into();
            let fault = Fault::Connection { endpoint: endpoint.to_string(), reason };
            Err(Error::from_fault(&fault).at(&endpoint))?;
        } else if !checksum.is_valid() {
            let text = "the snapshot doesn't match the SHA-256 checksum at its end";
            Err(Error::with(ErrorKind::Protocol, text).at(&endpoint))?;
        }
    }
}

impl Backup {
    /// Returns the next chunk, or `None` after the last.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Bytes>> {
        StreamExt::next(self).await
    }

    /// Returns the number of remaining bytes, as reported with the last chunk.
    pub fn remaining(&self) -> Option<u64> {
        self.remaining
    }
}

impl Stream for Backup {
    type Item = Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let chunk = ready!(self.chunks.as_mut().poll_next(cx));
        match &chunk {
            Some(Ok(chunk)) => self.remaining = Some(chunk.remaining_bytes),
            Some(Err(_)) | None => self.ended = true,
        }
        Poll::Ready(chunk.map(|chunk| Ok(chunk?.blob)))
    }
}

impl FusedStream for Backup {
    fn is_terminated(&self) -> bool {
        self.ended
    }
}

debug_fields!(Backup {
    endpoint,
    remaining
});
