//! Requests of a run, and the lease ids they contain.

use stentor_proto::etcdserverpb::compare::TargetUnion;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, TxnRequest, WatchCreateRequest,
};

use super::auth::AuthRequest;
use super::manage::ManagementCall;

/// Request sent to both servers before the next one.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub(crate) enum Request {
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(i64),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    KeepAlive(i64),
    HashKv(i64),
    /// Waits until a lease with the minimum TTL has expired.
    Expire(i64),
    /// Creates a watcher on the stream with this index.
    Watch(usize, WatchCreateRequest),
    /// Cancels a watcher on the stream with this index.
    Cancel(usize, i64),
    /// Requests progress on the stream with this index.
    Progress(usize),
    /// Sends an empty request on the stream with this index.
    Nothing(usize),
    /// Replaces the stream with this index by one with the credentials of this request.
    Reopen(usize),
    Auth(AuthRequest),
    Manage(ManagementCall),
}

impl Request {
    /// Returns the name under which coverage counts the request.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Request::Range(_) => "Range",
            Request::RangeStream(_) => "RangeStream",
            Request::Put(_) => "Put",
            Request::DeleteRange(_) => "DeleteRange",
            Request::Txn(_) => "Txn",
            Request::Compact(_) => "Compact",
            Request::Grant(_) => "LeaseGrant",
            Request::Revoke(_) => "LeaseRevoke",
            Request::TimeToLive(_) => "LeaseTimeToLive",
            Request::Leases => "LeaseLeases",
            Request::KeepAlive(_) => "LeaseKeepAlive",
            Request::HashKv(_) => "HashKV",
            Request::Expire(_) => "expiry",
            Request::Watch(..) => "Watch create",
            Request::Cancel(..) => "Watch cancel",
            Request::Progress(_) => "Watch progress",
            Request::Nothing(_) => "Watch nothing",
            Request::Reopen(_) => "Watch stream",
            Request::Auth(auth) => auth.kind(),
            Request::Manage(call) => call.kind(),
        }
    }

    /// Returns the request with every lease id replaced.
    pub(crate) fn with_leases(&self, id: impl Fn(i64) -> i64) -> Request {
        let mut request = self.clone();
        match &mut request {
            Request::Put(put) => put.lease = id(put.lease),
            Request::Txn(txn) => map_txn(txn, &id),
            Request::Grant(grant) => grant.id = id(grant.id),
            Request::TimeToLive(time_to_live) => time_to_live.id = id(time_to_live.id),
            Request::Revoke(lease) | Request::KeepAlive(lease) | Request::Expire(lease) => {
                *lease = id(*lease)
            }
            _ => {}
        }
        request
    }
}

fn map_txn(txn: &mut TxnRequest, id: &impl Fn(i64) -> i64) {
    for compare in &mut txn.compare {
        if let Some(TargetUnion::Lease(lease)) = &mut compare.target_union {
            *lease = id(*lease);
        }
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => put.lease = id(put.lease),
            Some(Op::RequestTxn(txn)) => map_txn(txn, id),
            _ => {}
        }
    }
}
