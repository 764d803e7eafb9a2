use std::sync::Arc;

use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use tonic::Streaming;

use crate::raw::connection::Connection;
use crate::raw::error::{Error, Result};
use crate::transport::stub;

/// Calls on keys and values; see [`Client::kv`](crate::raw::Client::kv).
#[derive(Clone, Copy, Debug)]
pub struct Kv<'a> {
    connection: &'a Arc<Connection>,
}

/// Stream of the chunks of a range. Dropping it ends the call.
#[derive(Debug)]
pub struct RangeStream {
    connection: Arc<Connection>,
    chunks: Streaming<RangeStreamResponse>,
}

impl<'a> Kv<'a> {
    pub(crate) fn new(connection: &'a Arc<Connection>) -> Kv<'a> {
        Kv { connection }
    }

    /// Reads one key or a range of keys.
    ///
    /// # Errors
    /// See [`Error`]. The same applies to all calls of this type.
    pub async fn range(self, request: RangeRequest) -> Result<RangeResponse> {
        self.connection.unary(request).await
    }

    /// Reads a range in chunks, all at one revision. There is no deadline.
    ///
    /// # Errors
    /// Returns [`Error::Server`] with code 12, here or for the first chunk, if the server
    /// doesn't support this call.
    pub async fn range_stream(self, request: RangeRequest) -> Result<RangeStream> {
        let request = self.connection.request(request);
        let answer = stub!(KvClient<_>, self.connection.channel.clone())
            .range_stream(request)
            .await
            .map_err(|s| self.connection.error(&s))?;
        Ok(RangeStream { connection: self.connection.clone(), chunks: answer.into_inner() })
    }

    /// Writes one key.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::may_have_applied`] returns
    /// whether the write may have been applied. The same applies to all writes.
    pub async fn put(self, request: PutRequest) -> Result<PutResponse> {
        self.connection.unary(request).await
    }

    /// Deletes one key or a range of keys.
    ///
    /// # Errors
    /// Returns the errors of [`put`](Self::put).
    pub async fn delete_range(self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        self.connection.unary(request).await
    }

    /// Runs a transaction: one of two lists of operations, depending on the compares.
    ///
    /// # Errors
    /// Returns the errors of [`put`](Self::put).
    pub async fn txn(self, request: TxnRequest) -> Result<TxnResponse> {
        self.connection.unary(request).await
    }

    /// Compacts history below a revision.
    ///
    /// # Errors
    /// Returns the errors of [`put`](Self::put).
    pub async fn compact(self, request: CompactionRequest) -> Result<CompactionResponse> {
        self.connection.unary(request).await
    }
}

impl RangeStream {
    /// Returns the next chunk, or `None` after the last.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn next(&mut self) -> Result<Option<RangeResponse>> {
        let chunk = self.connection.next(&mut self.chunks).await?;
        chunk.map(|chunk| chunk.range_response.ok_or(Error::Protocol("a chunk without a response"))).transpose()
    }
}
