use std::sync::Arc;

use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, HashKvRequest, HashKvResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use tonic::Streaming;

use crate::raw::connection::Connection;
use crate::raw::error::Result;
use crate::transport::stub;

/// Calls on the member that the client is connected to; see
/// [`Client::maintenance`](crate::raw::Client::maintenance).
#[derive(Clone, Copy, Debug)]
pub struct Maintenance<'a> {
    connection: &'a Arc<Connection>,
}

/// Stream of the chunks of a snapshot. Dropping it ends the call.
#[derive(Debug)]
pub struct SnapshotStream {
    connection: Arc<Connection>,
    chunks: Streaming<SnapshotResponse>,
}

impl<'a> Maintenance<'a> {
    pub(crate) fn new(connection: &'a Arc<Connection>) -> Maintenance<'a> {
        Maintenance { connection }
    }

    /// Returns the member's version, database size, leader and Raft positions.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error). The same applies to all calls of this type.
    pub async fn status(self) -> Result<StatusResponse> {
        self.connection.unary(StatusRequest {}).await
    }

    /// Returns a hash of the keys at a revision. Members with equal history have equal hashes.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn hash_kv(self, request: HashKvRequest) -> Result<HashKvResponse> {
        self.connection.unary(request).await
    }

    /// Reads, raises or disarms alarms.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn alarm(self, request: AlarmRequest) -> Result<AlarmResponse> {
        self.connection.unary(request).await
    }

    /// Returns the space of deleted history to the file system.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn defragment(self) -> Result<DefragmentResponse> {
        self.connection.unary(DefragmentRequest {}).await
    }

    /// Transfers leadership to another member. The connected member must be the leader.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn move_leader(self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse> {
        self.connection.unary(request).await
    }

    /// Fetches a snapshot of the whole store. There is no deadline.
    ///
    /// # Errors
    /// Returns the errors of [`status`](Self::status).
    pub async fn snapshot(self) -> Result<SnapshotStream> {
        let request = self.connection.request(SnapshotRequest {});
        let answer = stub!(MaintenanceClient<_>, self.connection.channel.clone())
            .snapshot(request)
            .await
            .map_err(|s| self.connection.error(&s))?;
        Ok(SnapshotStream { connection: self.connection.clone(), chunks: answer.into_inner() })
    }
}

impl SnapshotStream {
    /// Returns the next chunk, or `None` after the last. The last chunk contains the SHA-256 of the preceding ones.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>> {
        self.connection.next(&mut self.chunks).await
    }
}
