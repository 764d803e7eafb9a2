use std::sync::Arc;

use stentor_proto::introspectionpb::{
    DiagnosticsRequest, DiagnosticsResponse, ReplicationRequest, ReplicationResponse, TopRequest, TopResponse,
    WatchersRequest, WatchersResponse,
};

use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls that return the internal state of a Stentor member; see
/// [`Client::introspection`](crate::raw::Client::introspection). They are not part of etcd's protocol: etcd rejects
/// them with the gRPC code Unimplemented (12).
#[derive(Clone, Copy, Debug)]
pub struct Introspection<'a> {
    connection: &'a Arc<Connection>,
}

impl<'a> Introspection<'a> {
    pub(crate) fn new(connection: &'a Arc<Connection>) -> Introspection<'a> {
        Introspection { connection }
    }

    /// Returns the watchers and streams of the member or its cluster that are furthest behind, and totals.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn watchers(self, request: WatchersRequest) -> Result<WatchersResponse> {
        self.connection.unary(request).await
    }

    /// Returns the prefixes with the most bytes, keys, versions, writes or watchers. An exact request has no deadline,
    /// since it reads every version.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn top(self, request: TopRequest) -> Result<TopResponse> {
        self.connection.unary_within(self.connection.call_timeout.filter(|_| !request.exact), request).await
    }

    /// Returns the members, whether this one reaches them, and how far they are behind the leader.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn replication(self) -> Result<ReplicationResponse> {
        self.connection.unary(ReplicationRequest::default()).await
    }

    /// Like [`replication`](Self::replication), with the version, quota and disk of each member.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn member_details(self) -> Result<ReplicationResponse> {
        self.connection.unary(ReplicationRequest { details: true }).await
    }

    /// Returns the settings and measurements of the member that `stentorctl doctor` checks.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn diagnostics(self) -> Result<DiagnosticsResponse> {
        self.connection.unary(DiagnosticsRequest {}).await
    }
}
