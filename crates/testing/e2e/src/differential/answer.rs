//! Normalized responses that can be compared between servers: without ids and terms, and with lease ids chosen by a
//! server replaced by common numbers.

use std::collections::HashMap;

use stentor_proto::etcdserverpb::response_op::Response as OpAnswer;
use stentor_proto::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader,
    TxnResponse,
};
use stentor_proto::mvccpb::{Event, KeyValue};

use super::auth::AuthAnswer;
use crate::stream::WatchAnswer;

/// Answer of one server to a request.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub(crate) enum Answer {
    Range(RangeResponse),
    /// Combined chunks: the pairs of every chunk, with header, count and `more` of the last one.
    RangeStream(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    KeepAlive(LeaseKeepAliveResponse),
    HashKv(HashKvResponse),
    /// The lease and its keys are gone. Contains the revision afterwards.
    Expired(i64),
    /// Responses on a watch stream, in order.
    Watch(Vec<WatchAnswer>),
    Auth(AuthAnswer),
    /// Success of a call with a server-specific answer.
    Managed,
    /// An error with its status code and message.
    Failed {
        code: i32,
        text: String,
    },
}

/// First of the numbers that replace lease ids chosen by servers.
pub(crate) const FIRST_CHOSEN_ID: i64 = 0x4000_0000_0000_0000;

/// Lease ids chosen by one server, in the order of its grants.
#[derive(Default)]
pub(crate) struct LeaseIds {
    chosen: Vec<i64>,
    numbers: HashMap<i64, i64>,
}

impl LeaseIds {
    /// Records an id chosen by the server.
    pub(crate) fn chose(&mut self, id: i64) {
        self.numbers.insert(id, FIRST_CHOSEN_ID + self.chosen.len() as i64);
        self.chosen.push(id);
    }

    /// Converts a common id to the server's.
    pub(crate) fn to_server(&self, id: i64) -> i64 {
        let number = id.checked_sub(FIRST_CHOSEN_ID).and_then(|n| usize::try_from(n).ok());
        number.and_then(|n| self.chosen.get(n)).copied().unwrap_or(id)
    }

    /// Converts the server's id to a common one.
    pub(crate) fn to_shared(&self, id: i64) -> i64 {
        self.numbers.get(&id).copied().unwrap_or(id)
    }

    /// Replaces the lease id of a pair.
    pub(crate) fn share_pair(&self, pair: &mut KeyValue) {
        pair.lease = self.to_shared(pair.lease);
    }

    /// Replaces the lease ids of an event.
    pub(crate) fn share_event(&self, event: &mut Event) {
        event.kv.iter_mut().chain(&mut event.prev_kv).for_each(|pair| self.share_pair(pair));
    }
}

impl Answer {
    /// Returns the normalized response.
    pub(crate) fn shared(mut self, leases: &LeaseIds) -> Answer {
        match &mut self {
            Answer::Range(range) | Answer::RangeStream(range) => share_range(range, leases),
            Answer::Put(put) => share_put(put, leases),
            Answer::DeleteRange(delete) => share_delete(delete, leases),
            Answer::Txn(txn) => share_txn(txn, leases),
            Answer::Compact(answer) => blank(&mut answer.header),
            Answer::Grant(answer) => {
                blank(&mut answer.header);
                answer.id = leases.to_shared(answer.id);
            }
            Answer::Revoke(answer) => blank(&mut answer.header),
            Answer::TimeToLive(answer) => {
                blank(&mut answer.header);
                answer.id = leases.to_shared(answer.id);
                answer.keys.sort();
            }
            Answer::Leases(answer) => {
                blank(&mut answer.header);
                answer.leases.iter_mut().for_each(|lease| lease.id = leases.to_shared(lease.id));
                answer.leases.sort_by_key(|lease| lease.id);
            }
            Answer::KeepAlive(answer) => {
                blank(&mut answer.header);
                answer.id = leases.to_shared(answer.id);
            }
            // The hash itself depends on the implementation.
            Answer::HashKv(answer) => {
                blank(&mut answer.header);
                answer.hash = 0;
            }
            Answer::Auth(answer) => blank(&mut answer.header),
            Answer::Expired(_) | Answer::Watch(_) | Answer::Managed | Answer::Failed { .. } => {}
        }
        self
    }

    /// Returns the revision in the header, if the response has one.
    pub(crate) fn revision(&self) -> Option<i64> {
        let header = match self {
            Answer::Range(answer) | Answer::RangeStream(answer) => answer.header,
            Answer::Put(answer) => answer.header,
            Answer::DeleteRange(answer) => answer.header,
            Answer::Txn(answer) => answer.header,
            Answer::Compact(answer) => answer.header,
            Answer::Grant(answer) => answer.header,
            Answer::Revoke(answer) => answer.header,
            Answer::TimeToLive(answer) => answer.header,
            Answer::Leases(answer) => answer.header,
            Answer::KeepAlive(answer) => answer.header,
            Answer::Auth(answer) => answer.header,
            Answer::Expired(revision) => return Some(*revision),
            // The header contains the hashed revision.
            Answer::HashKv(_) | Answer::Watch(_) | Answer::Managed | Answer::Failed { .. } => None,
        };
        header.map(|header| header.revision)
    }
}

/// Keeps only whether ids and term are set.
fn blank(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        header.cluster_id = header.cluster_id.min(1);
        header.member_id = header.member_id.min(1);
        header.raft_term = header.raft_term.min(1);
    }
}

fn share_pairs(pairs: &mut [KeyValue], leases: &LeaseIds) {
    pairs.iter_mut().for_each(|pair| leases.share_pair(pair));
}

fn share_range(range: &mut RangeResponse, leases: &LeaseIds) {
    blank(&mut range.header);
    share_pairs(&mut range.kvs, leases);
}

fn share_put(put: &mut PutResponse, leases: &LeaseIds) {
    blank(&mut put.header);
    put.prev_kv.iter_mut().for_each(|pair| leases.share_pair(pair));
}

fn share_delete(delete: &mut DeleteRangeResponse, leases: &LeaseIds) {
    blank(&mut delete.header);
    share_pairs(&mut delete.prev_kvs, leases);
}

fn share_txn(txn: &mut TxnResponse, leases: &LeaseIds) {
    blank(&mut txn.header);
    for answer in &mut txn.responses {
        match &mut answer.response {
            Some(OpAnswer::ResponseRange(range)) => share_range(range, leases),
            Some(OpAnswer::ResponsePut(put)) => share_put(put, leases),
            Some(OpAnswer::ResponseDeleteRange(delete)) => share_delete(delete, leases),
            Some(OpAnswer::ResponseTxn(txn)) => share_txn(txn, leases),
            None => {}
        }
    }
}
