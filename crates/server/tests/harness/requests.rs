//! Requests that many tests send.

use stentor_harness::requests::{get, put};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Reads a key at a revision.
pub(crate) fn get_at(key: &str, revision: i64) -> RangeRequest {
    RangeRequest {
        revision,
        ..get(key)
    }
}

/// Reads a key from the member's own state, which may be stale.
pub(crate) fn serializable(key: &str) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..get(key)
    }
}

/// Writes a key and attaches it to a lease.
pub(crate) fn put_with_lease(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, value)
    }
}

/// Deletes a single key.
pub(crate) fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    }
}

/// Runs one operation in a transaction without conditions.
pub(crate) fn txn_of(request: Request) -> TxnRequest {
    TxnRequest {
        success: vec![RequestOp {
            request: Some(request),
        }],
        ..TxnRequest::default()
    }
}

/// Compacts the history, without waiting until it is removed.
pub(crate) fn compact_at(revision: i64) -> CompactionRequest {
    CompactionRequest {
        revision,
        physical: false,
    }
}
