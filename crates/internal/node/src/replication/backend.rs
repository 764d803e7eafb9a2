//! What the rest of a member needs from Raft or from a journal, apart from proposing and reading.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use stentor_journal::DatabaseError;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{
    Clocks, Empty, HashKvRequest, HashKvResponse, LeaseIds, MembersRequest, MembersResponse, ProgressResponse,
};
use tokio::time::Instant;
use tonic::Status;

use crate::effects::Subscriber;
use crate::proposals::ProposeError;

/// The other members and the leadership. All futures are cancel safe.
#[tonic::async_trait]
pub(crate) trait Backend: Subscriber {
    /// Calls another member, which may get the request twice. The caller limits the time. `answers.rs` has the other
    /// side.
    async fn call(&self, to: u64, request: Request) -> Result<Response, Status>;

    /// Returns whether a member is known to work. This member counts as active.
    fn is_active(&self, id: u64) -> bool;

    /// Returns the clocks of another member, and the time within which it has read them. The caller limits the time.
    async fn clocks(&self, of: u64) -> Option<(Clocks, Range<Instant>)>;

    /// Returns the members whose system clocks decide the cluster time.
    fn timekeepers(&self) -> Vec<u64>;

    /// Returns the commit index, and the progress of the other members if this one leads. Fails if the driver has ended.
    async fn followers(&self) -> Result<ProgressResponse, EtcdError>;

    /// Starts to transfer the leadership, if this member has it. Fails if the driver has ended.
    async fn transfer_leadership(&self, to: u64) -> Result<(), EtcdError>;

    /// Keeps this member from becoming the leader, since it is about to stop. Fails if the driver has ended.
    async fn decline_leadership(&self) -> Result<(), EtcdError>;

    /// Reports that the store was flushed, so that a local log can delete entries.
    fn flushed(&self) {}

    /// Returns why there is no leader, unless the reason is a missing majority.
    fn outage(&self) -> Option<String> {
        None
    }

    /// Returns why the last exchange with the database has failed, if there is a database and it has.
    fn database_error(&self) -> Option<DatabaseError> {
        None
    }

    /// Returns what slows the database down, if there is a database and anything does.
    fn database_warning(&self) -> Option<String> {
        None
    }

    /// Checks that requests may change the membership.
    fn check_reconfiguration(&self) -> Result<(), ProposeError> {
        Ok(())
    }
}

/// The state of a member's lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// The lineage has begun.
    pub(crate) has_begun: bool,
    /// The store has the data of a lineage that has ended.
    pub(crate) is_awaited: bool,
    /// No majority can accept this member, or its cluster has continued without it.
    pub(crate) is_refused: bool,
}

impl Standing {
    /// Returns whether clients may see the member's data.
    pub(crate) fn may_serve(self) -> bool {
        !self.is_awaited && !self.is_refused
    }
}

fn unfit() -> Status {
    Status::internal("stentor: the response of another member doesn't fit the request")
}

impl dyn Backend {
    /// Asks another member for the membership.
    pub(crate) async fn members(&self, of: u64) -> Result<MembersResponse, Status> {
        match self.call(of, Request::Members(MembersRequest {})).await? {
            Response::Members(answer) => Ok(answer),
            _ => Err(unfit()),
        }
    }

    /// Asks the leader to renew leases. Returns the full TTL of each in seconds, or 0 if it doesn't exist.
    pub(crate) async fn renew_leases(&self, leader: u64, ids: &[i64]) -> Result<Vec<i64>, Status> {
        match self.call(leader, Request::RenewLeases(LeaseIds { ids: ids.to_vec() })).await? {
            Response::RenewLeases(answer) if answer.ttls.len() == ids.len() => Ok(answer.ttls),
            _ => Err(unfit()),
        }
    }

    /// Asks the leader how long a lease has left; `None` if it doesn't exist.
    pub(crate) async fn lease_time_left(&self, of: u64, id: i64) -> Result<Option<Duration>, Status> {
        match self.call(of, Request::LeaseTimeLeft(id)).await? {
            Response::LeaseTimeLeft(milliseconds) => Ok(u64::try_from(milliseconds).ok().map(Duration::from_millis)),
            _ => Err(unfit()),
        }
    }

    /// Asks the leader for the commit index and the progress of each member.
    pub(crate) async fn progress(&self, of: u64) -> Result<ProgressResponse, Status> {
        match self.call(of, Request::Progress(Empty {})).await? {
            Response::Progress(answer) => Ok(answer),
            _ => Err(unfit()),
        }
    }

    /// Asks another member to hash its data up to `revision`, after it has applied the given entry. Revision 0 stands
    /// for all acknowledged writes.
    pub(crate) async fn hash_report(&self, of: u64, revision: i64, applied: u64) -> Result<HashKvResponse, Status> {
        match self.call(of, Request::HashKv(HashKvRequest { revision, applied })).await? {
            Response::HashKv(answer) => Ok(answer),
            _ => Err(unfit()),
        }
    }

    /// Tells another member that its hash differs from that of the majority.
    pub(crate) async fn suspect(&self, member: u64) -> Result<(), Status> {
        self.call(member, Request::Suspect(Empty {})).await.map(drop)
    }

    /// Asks another member for its running checksum after a log entry.
    pub(crate) async fn checksum(&self, of: u64, index: u64) -> Result<Option<u64>, Status> {
        match self.call(of, Request::Checksum(index)).await? {
            Response::Checksum(answer) => Ok(answer.checksum),
            _ => Err(unfit()),
        }
    }

    /// Passes a question to the services of another member.
    pub(crate) async fn ask(&self, of: u64, question: Bytes) -> Result<Bytes, Status> {
        match self.call(of, Request::Ask(question)).await? {
            Response::Ask(answer) => Ok(answer),
            _ => Err(unfit()),
        }
    }
}
