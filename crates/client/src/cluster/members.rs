//! Cluster membership.

use std::fmt;

use stentor_proto::etcdserverpb::{
    Member as Wire, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest,
};

use crate::awaitable::awaitable;
use crate::transport::Completed;
use crate::{Client, Error, Result};

/// Id of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(u64);

/// Member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    /// Unique number of the member.
    pub id: MemberId,
    /// Name of the member; empty until its first start.
    pub name: String,
    /// Addresses for other members.
    pub peer_urls: Vec<String>,
    /// Addresses for clients.
    pub client_urls: Vec<String>,
    /// True for a learner, which has no vote yet.
    pub is_learner: bool,
}

/// Result of adding a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberAdded {
    /// The new member.
    pub member: MemberInfo,
    /// Complete list of members, including the new one.
    pub members: Vec<MemberInfo>,
}

/// Request for the list of members; see [`Client::member_list`]. Await it to send it.
///
/// # Errors
/// Returns the errors of a read; see [`Get`](crate::request::Get).
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone, Debug)]
#[must_use = "a question is sent when it is awaited"]
pub struct MemberList {
    client: Client,
    linearizable: bool,
}

/// Request to add a member; see [`Client::member_add`]. Await it to send it.
///
/// # Errors
/// Returns [`Ambiguous`](crate::ErrorKind::Ambiguous) if it was sent, but no response arrived;
/// [`Other`](crate::ErrorKind::Other) with the server's message if the cluster can't add a member now.
///
/// # Cancel safety
/// If the future is dropped, the member may or may not have been added.
#[derive(Clone, Debug)]
#[must_use = "a member is added when it is awaited"]
pub struct MemberAdd {
    client: Client,
    request: MemberAddRequest,
}

impl Client {
    /// Lists the members of the cluster.
    pub fn member_list(&self) -> MemberList {
        MemberList {
            client: self.clone(),
            linearizable: true,
        }
    }

    /// Adds a member that other members reach at these URLs. Start it afterwards.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let added = client.member_add(["http://10.0.0.4:2380"]).learner().await?;
    /// println!("start it now; the cluster has {} members", added.members.len());
    ///
    /// // Once it has caught up:
    /// client.member_promote(added.member.id).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn member_add<S: Into<String>>(&self, peer_urls: impl IntoIterator<Item = S>) -> MemberAdd {
        let peer_ur_ls = peer_urls.into_iter().map(Into::into).collect();
        MemberAdd {
            client: self.clone(),
            request: MemberAddRequest {
                peer_ur_ls,
                is_learner: false,
            },
        }
    }

    /// Removes a member from the cluster and returns the remaining members.
    ///
    /// # Errors
    /// Returns the errors of [`MemberAdd`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the call may or may not have been applied.
    pub async fn member_remove(&self, id: MemberId) -> Result<Vec<MemberInfo>> {
        let request = MemberRemoveRequest { id: id.get() };
        Ok(members_from_wire(
            self.core.write(request).await?.response.members,
        ))
    }

    /// Changes the peer URLs of a member. Returns all members.
    ///
    /// # Errors
    /// Returns the errors of [`MemberAdd`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the call may or may not have been applied.
    pub async fn member_update<S: Into<String>>(
        &self,
        id: MemberId,
        peer_urls: impl IntoIterator<Item = S>,
    ) -> Result<Vec<MemberInfo>> {
        let peer_ur_ls = peer_urls.into_iter().map(Into::into).collect();
        let request = MemberUpdateRequest {
            id: id.get(),
            peer_ur_ls,
        };
        Ok(members_from_wire(
            self.core.write(request).await?.response.members,
        ))
    }

    /// Promotes a learner that has caught up to a voting member. Returns all members.
    ///
    /// # Errors
    /// Returns the errors of [`MemberAdd`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the call may or may not have been applied.
    pub async fn member_promote(&self, id: MemberId) -> Result<Vec<MemberInfo>> {
        let request = MemberPromoteRequest { id: id.get() };
        Ok(members_from_wire(
            self.core.write(request).await?.response.members,
        ))
    }
}

impl MemberList {
    /// Returns the members as known to the queried member, which may be stale. It works without a leader.
    pub fn serializable(mut self) -> Self {
        self.linearizable = false;
        self
    }

    async fn send(self) -> Result<Vec<MemberInfo>> {
        let request = MemberListRequest {
            linearizable: self.linearizable,
        };
        Ok(members_from_wire(self.client.read(request).await?.members))
    }
}

impl MemberAdd {
    /// Adds the member as a learner: it has no vote until it is [promoted](Client::member_promote), so the cluster does
    /// not depend on it while it catches up.
    pub fn learner(mut self) -> Self {
        self.request.is_learner = true;
        self
    }

    async fn send(self) -> Result<MemberAdded> {
        let Completed {
            response,
            connection,
            ..
        } = self.client.core.write(self.request).await?;

        let Some(member) = response.member else {
            let error = Error::unexpected("the response doesn't contain the added member");
            return Err(error.ambiguous().at(&connection.endpoint));
        };
        Ok(MemberAdded {
            member: MemberInfo::from_wire(member),
            members: members_from_wire(response.members),
        })
    }
}

fn members_from_wire(members: Vec<Wire>) -> Vec<MemberInfo> {
    members.into_iter().map(MemberInfo::from_wire).collect()
}

impl MemberInfo {
    /// Converts the message of the protocol.
    fn from_wire(member: Wire) -> MemberInfo {
        MemberInfo {
            id: MemberId(member.id),
            name: member.name,
            peer_urls: member.peer_ur_ls,
            client_urls: member.client_ur_ls,
            is_learner: member.is_learner,
        }
    }
}

impl MemberId {
    /// Converts a number to a member id.
    pub fn new(id: u64) -> MemberId {
        MemberId(id)
    }

    /// Returns the id as a number.
    pub fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Hexadecimal, as in etcdctl.
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

awaitable!(MemberList::send -> Vec<MemberInfo>);
awaitable!(MemberAdd::send -> MemberAdded);
