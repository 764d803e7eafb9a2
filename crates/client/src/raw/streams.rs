//! The streaming methods, except Watch.

use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeStreamResponse,
    SnapshotRequest, SnapshotResponse,
};
use tonic::{Response, Status, Streaming};

use crate::raw::{Client, Error, Result};
use crate::transport::{require_current, stub};

/// The responses of a streaming call. Dropping it ends the call.
#[derive(Debug)]
pub struct Responses<T> {
    client: Client,
    stream: Streaming<T>,
}

impl Client {
    /// Reads a range in chunks, all at one revision. There is no deadline.
    ///
    /// # Errors
    /// Returns [`Error::Server`] with code 12, here or for the first chunk, if the server doesn't support this call.
    pub async fn range_stream(
        &self,
        request: RangeRequest,
    ) -> Result<Responses<RangeStreamResponse>> {
        let mut stub = stub!(KvClient<_>, self.opened.channel.clone());
        let opened = stub.range_stream(self.request(request)).await;
        self.responses(opened)
    }

    /// Fetches a snapshot of the whole store. There is no deadline. The last chunk is the SHA-256 of the others.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn snapshot(&self) -> Result<Responses<SnapshotResponse>> {
        self.open_snapshot(self.request(SnapshotRequest {})).await
    }

    /// Like [`snapshot`](Self::snapshot), but a member of Stentor first confirms that it has all acknowledged writes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn current_snapshot(&self) -> Result<Responses<SnapshotResponse>> {
        let mut request = self.request(SnapshotRequest {});
        require_current(&mut request);
        self.open_snapshot(request).await
    }

    async fn open_snapshot(
        &self,
        request: tonic::Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>> {
        let mut stub = stub!(MaintenanceClient<_>, self.opened.channel.clone());
        self.responses(stub.snapshot(request).await)
    }

    /// Renews a lease, within the call timeout. A TTL of 0 means that the lease doesn't exist any more.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        let request = self.request(tokio_stream::once(LeaseKeepAliveRequest { id }));
        let mut stub = stub!(LeaseClient<_>, self.opened.channel.clone());

        let response = self.await_within_timeout(async {
            let mut responses = stub.lease_keep_alive(request).await?.into_inner();
            responses.message().await
        });
        response.await?.ok_or_else(|| Error::Connection {
            endpoint: self.endpoint.to_string(),
            reason: "the server ended the stream".into(),
        })
    }

    fn responses<T>(
        &self,
        opened: std::result::Result<Response<Streaming<T>>, Status>,
    ) -> Result<Responses<T>> {
        Ok(Responses {
            client: self.clone(),
            stream: opened
                .map_err(|status| self.classify_status(&status))?
                .into_inner(),
        })
    }
}

impl<T> Responses<T> {
    /// Returns the next response, or `None` after the last.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn next(&mut self) -> Result<Option<T>> {
        self.stream
            .message()
            .await
            .map_err(|status| self.client.classify_status(&status))
    }
}
