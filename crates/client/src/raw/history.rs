use std::sync::Arc;

use stentor_proto::historypb::{ChangesRequest, ChangesResponse, SearchRequest, SearchResponse};

use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls of Stentor's history service; see [`Client::history`](crate::raw::Client::history). etcd rejects them with the
/// gRPC code Unimplemented (12).
#[derive(Clone, Copy, Debug)]
pub struct History<'a> {
    pub(super) connection: &'a Arc<Connection>,
}

impl History<'_> {
    /// Returns a page of the changes of a range.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn changes(self, request: ChangesRequest) -> Result<ChangesResponse> {
        self.connection.unary(request).await
    }

    /// Returns a page of the keys that contain a text, or whose value does.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn search(self, request: SearchRequest) -> Result<SearchResponse> {
        self.connection.unary(request).await
    }
}
