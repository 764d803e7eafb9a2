use std::sync::Arc;

use stentor_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};

use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls on the cluster; see [`Client::cluster`](crate::raw::Client::cluster).
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    connection: &'a Arc<Connection>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(connection: &'a Arc<Connection>) -> Cluster<'a> {
        Cluster { connection }
    }

    /// Returns the members. If `linearizable` is false, returns the list known to the connected member, which may be
    /// stale.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error). The same applies to all calls of this type.
    pub async fn member_list(self, linearizable: bool) -> Result<MemberListResponse> {
        self.connection.unary(MemberListRequest { linearizable }).await
    }

    /// Adds a member. Start it afterwards.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error). [`Error::may_have_applied`](crate::raw::Error::may_have_applied) returns
    /// whether the change may have been applied. The same applies to all changes.
    pub async fn member_add(self, request: MemberAddRequest) -> Result<MemberAddResponse> {
        self.connection.unary(request).await
    }

    /// Removes a member from the cluster.
    ///
    /// # Errors
    /// Returns the errors of [`member_add`](Self::member_add).
    pub async fn member_remove(self, request: MemberRemoveRequest) -> Result<MemberRemoveResponse> {
        self.connection.unary(request).await
    }

    /// Changes the peer URLs of a member.
    ///
    /// # Errors
    /// Returns the errors of [`member_add`](Self::member_add).
    pub async fn member_update(self, request: MemberUpdateRequest) -> Result<MemberUpdateResponse> {
        self.connection.unary(request).await
    }

    /// Promotes a learner that has caught up to a voting member.
    ///
    /// # Errors
    /// Returns the errors of [`member_add`](Self::member_add).
    pub async fn member_promote(self, request: MemberPromoteRequest) -> Result<MemberPromoteResponse> {
        self.connection.unary(request).await
    }
}
