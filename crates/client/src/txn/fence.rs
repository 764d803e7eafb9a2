//! A *fenced* transaction runs only while certain locks are held. It is nested in an outer transaction that checks those
//! locks, so that a lost lock can be told from a failed condition of the inner transaction, and runs neither branch.

use bytes::Bytes;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op, response_op};

use crate::keyspace::Namespace;
use crate::txn::{key, nested};
use crate::{Result, Revision};

/// Identifies one holder of a lock or leadership.
#[derive(Clone, PartialEq)]
pub(crate) struct Fence {
    /// The holder's key, including its namespace.
    pub(crate) key: Bytes,
    /// The revision that created the key.
    pub(crate) created: Revision,
}

pub(super) fn wrap(request: TxnRequest, fences: &[&Fence]) -> Result<TxnRequest> {
    let held = fences
        .iter()
        .map(|fence| key(&fence.key).create_revision().eq(fence.created));
    let mut outer = Namespace::default().txn(&nested().when_all(held))?;

    outer.success.push(RequestOp {
        request: Some(request_op::Request::RequestTxn(request)),
    });
    Ok(outer)
}

/// Returns the response to the wrapped transaction, or `None` if there is none.
pub(super) fn unwrap(mut outer: TxnResponse) -> Option<TxnResponse> {
    match outer.responses.pop()?.response? {
        response_op::Response::ResponseTxn(inner) => Some(TxnResponse {
            header: outer.header,
            ..inner
        }),
        _ => None,
    }
}
