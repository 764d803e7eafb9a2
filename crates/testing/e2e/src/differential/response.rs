//! Normalized responses that can be compared between servers: without ids and terms, and with lease ids chosen by a
//! server replaced by common numbers.

use std::collections::HashMap;

use stentor_proto::etcdserverpb::response_op::Response as OpResponse;
use stentor_proto::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse,
    PutResponse, RangeResponse, ResponseHeader, TxnResponse,
};
use stentor_proto::mvccpb::{Event, KeyValue};

use super::auth::AuthResponse;
use crate::stream::Confirmation;

/// Response of one server to a request.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub(crate) enum ComparedResponse {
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
    Watch(Vec<Confirmation>),
    Auth(AuthResponse),
    /// Success of a call with a server-specific response.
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
        self.numbers
            .insert(id, FIRST_CHOSEN_ID + self.chosen.len() as i64);
        self.chosen.push(id);
    }

    /// Converts a common id to the server's.
    pub(crate) fn to_server(&self, id: i64) -> i64 {
        let number = id
            .checked_sub(FIRST_CHOSEN_ID)
            .and_then(|n| usize::try_from(n).ok());
        number
            .and_then(|n| self.chosen.get(n))
            .copied()
            .unwrap_or(id)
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
        for pair in event.kv.iter_mut().chain(&mut event.prev_kv) {
            self.share_pair(pair);
        }
    }
}

impl ComparedResponse {
    /// Returns the normalized response.
    pub(crate) fn shared(mut self, leases: &LeaseIds) -> ComparedResponse {
        match &mut self {
            ComparedResponse::Range(range) | ComparedResponse::RangeStream(range) => {
                share_range(range, leases)
            }
            ComparedResponse::Put(put) => share_put(put, leases),
            ComparedResponse::DeleteRange(delete) => share_delete(delete, leases),
            ComparedResponse::Txn(txn) => share_txn(txn, leases),
            ComparedResponse::Compact(response) => blank(&mut response.header),
            ComparedResponse::Grant(response) => {
                blank(&mut response.header);
                response.id = leases.to_shared(response.id);
            }
            ComparedResponse::Revoke(response) => blank(&mut response.header),
            ComparedResponse::TimeToLive(response) => {
                blank(&mut response.header);
                response.id = leases.to_shared(response.id);
                response.keys.sort();
            }
            ComparedResponse::Leases(response) => {
                blank(&mut response.header);
                for lease in &mut response.leases {
                    lease.id = leases.to_shared(lease.id);
                }
                response.leases.sort_by_key(|lease| lease.id);
            }
            ComparedResponse::KeepAlive(response) => {
                blank(&mut response.header);
                response.id = leases.to_shared(response.id);
            }
            // The hash itself depends on the implementation.
            ComparedResponse::HashKv(response) => {
                blank(&mut response.header);
                response.hash = 0;
            }
            ComparedResponse::Auth(response) => blank(&mut response.header),
            ComparedResponse::Expired(_)
            | ComparedResponse::Watch(_)
            | ComparedResponse::Managed
            | ComparedResponse::Failed { .. } => {}
        }
        self
    }

    /// Returns the revision in the header, if the response has one.
    pub(crate) fn revision(&self) -> Option<i64> {
        let header = match self {
            ComparedResponse::Range(response) | ComparedResponse::RangeStream(response) => {
                response.header
            }
            ComparedResponse::Put(response) => response.header,
            ComparedResponse::DeleteRange(response) => response.header,
            ComparedResponse::Txn(response) => response.header,
            ComparedResponse::Compact(response) => response.header,
            ComparedResponse::Grant(response) => response.header,
            ComparedResponse::Revoke(response) => response.header,
            ComparedResponse::TimeToLive(response) => response.header,
            ComparedResponse::Leases(response) => response.header,
            ComparedResponse::KeepAlive(response) => response.header,
            ComparedResponse::Auth(response) => response.header,
            ComparedResponse::Expired(revision) => return Some(*revision),
            // The header contains the hashed revision.
            ComparedResponse::HashKv(_)
            | ComparedResponse::Watch(_)
            | ComparedResponse::Managed
            | ComparedResponse::Failed { .. } => None,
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
    for pair in pairs {
        leases.share_pair(pair);
    }
}

fn share_range(range: &mut RangeResponse, leases: &LeaseIds) {
    blank(&mut range.header);
    share_pairs(&mut range.kvs, leases);
}

fn share_put(put: &mut PutResponse, leases: &LeaseIds) {
    blank(&mut put.header);
    if let Some(pair) = &mut put.prev_kv {
        leases.share_pair(pair);
    }
}

fn share_delete(delete: &mut DeleteRangeResponse, leases: &LeaseIds) {
    blank(&mut delete.header);
    share_pairs(&mut delete.prev_kvs, leases);
}

fn share_txn(txn: &mut TxnResponse, leases: &LeaseIds) {
    blank(&mut txn.header);
    for response in &mut txn.responses {
        match &mut response.response {
            Some(OpResponse::ResponseRange(range)) => share_range(range, leases),
            Some(OpResponse::ResponsePut(put)) => share_put(put, leases),
            Some(OpResponse::ResponseDeleteRange(delete)) => share_delete(delete, leases),
            Some(OpResponse::ResponseTxn(txn)) => share_txn(txn, leases),
            None => {}
        }
    }
}
