//! Calls to other members, mostly the leader.

use std::time::Duration;

use bytes::Bytes;
use stentor_proto::Revision;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{
    AskRequest, ChecksumRequest, HashKvRequest, LeaseTimeLeftRequest, MembersRequest, MembersResponse, ProgressRequest,
    ReachesSourceRequest, ReachesSourceResponse, RenewLeaseRequest, SuspectRequest,
};
use stentor_raft::Follower;
use tonic::Status;
use tonic::transport::Channel;

use super::{Peers, lineage};

/// The hash of a member's data up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashReport {
    /// Revision up to which the data is hashed.
    pub(crate) at: Revision,
    /// Hash of the data, or `None` if it can't be read at that revision.
    pub(crate) hash: Option<u32>,
    /// Compacted revision at the time of the hash.
    pub(crate) compacted: Option<Revision>,
}

impl Peers {
    /// Asks the leader to renew a lease. Returns the full TTL in seconds, or 0 if the lease doesn't exist.
    pub(crate) async fn renew_lease(&self, leader: u64, id: i64) -> Result<i64, Status> {
        let request = RenewLeaseRequest { sender: Some(self.shared.sender(leader)), id };
        Ok(self.client(leader)?.renew_lease(request).await?.into_inner().ttl)
    }

    /// Asks the leader how long a lease has left; `None` if it doesn't exist.
    pub(crate) async fn lease_time_left(&self, leader: u64, id: i64) -> Result<Option<Duration>, Status> {
        let request = LeaseTimeLeftRequest { sender: Some(self.shared.sender(leader)), id };
        let answer = self.client(leader)?.lease_time_left(request).await?.into_inner();
        Ok(u64::try_from(answer.milliseconds).ok().map(Duration::from_millis))
    }

    /// Asks the leader for the commit index and the progress of each member.
    pub(crate) async fn progress(&self, leader: u64) -> Result<(u64, Vec<Follower>), Status> {
        let request = ProgressRequest { sender: Some(self.shared.sender(leader)) };
        let answer = self.client(leader)?.progress(request).await?.into_inner();
        let followers = answer.followers.into_iter();
        let follower = |f: stentor_proto::peerpb::FollowerProgress| Follower {
            id: f.id,
            matched: f.matched,
            recent: f.recent,
            needs_snapshot: false,
        };
        Ok((answer.committed, followers.map(follower).collect()))
    }

    /// Asks another member for the membership.
    pub(crate) async fn members(&self, of: u64) -> Result<MembersResponse, Status> {
        let answer = self.client(of)?.members(MembersRequest {}).await?.into_inner();
        let parts = &self.shared.parts;
        lineage::check(&parts.store.view(), of, answer.lineage)?;
        if answer.cluster_id == parts.identity.cluster_id && answer.removed.contains(&parts.identity.member_id) {
            // A removed member may never receive the log entry about its removal.
            parts.removed.send_if_modified(|removed| !std::mem::replace(removed, true));
        }
        Ok(answer)
    }

    /// Asks another member to hash its data up to `at`, after it has applied the given entry.
    pub(crate) async fn hash_report(&self, of: u64, at: Revision, applied: u64) -> Result<HashReport, Status> {
        let request = HashKvRequest { sender: Some(self.shared.sender(of)), revision: at.get(), applied };
        let answer = self.client(of)?.hash_kv(request).await?.into_inner();
        Ok(HashReport { at, hash: answer.hash, compacted: Revision::new(answer.compact_revision) })
    }

    /// Tells another member that its hash differs from that of the majority.
    pub(crate) async fn suspect(&self, member: u64) -> Result<(), Status> {
        self.client(member)?.suspect(SuspectRequest { sender: Some(self.shared.sender(member)) }).await.map(drop)
    }

    /// Asks another member for its running checksum after a log entry.
    pub(crate) async fn checksum(&self, of: u64, index: u64) -> Result<Option<u64>, Status> {
        let request = ChecksumRequest { sender: Some(self.shared.sender(of)), index };
        Ok(self.client(of)?.checksum(request).await?.into_inner().checksum)
    }

    /// Asks another member whether it reaches the source.
    pub(crate) async fn reaches_source(&self, of: u64) -> Result<ReachesSourceResponse, Status> {
        let request = ReachesSourceRequest { sender: Some(self.shared.sender(of)) };
        Ok(self.client(of)?.reaches_source(request).await?.into_inner())
    }

    /// Passes a question to another member, and returns its answer.
    pub(crate) async fn ask(&self, of: u64, question: Bytes) -> Result<Bytes, Status> {
        let request = AskRequest { sender: Some(self.shared.sender(of)), question };
        Ok(self.client(of)?.ask(request).await?.into_inner().answer)
    }

    pub(super) fn client(&self, id: u64) -> Result<PeerClient<Channel>, Status> {
        let channel = self.links.lock().get(&id).map(super::Link::channel);
        channel.unwrap_or_else(|| Err(Status::unavailable("not connected to this member"))).map(PeerClient::new)
    }
}
