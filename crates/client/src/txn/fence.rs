//! A *fenced* client writes only while it holds certain locks. Its transactions are nested in an outer transaction that
//! checks those locks, so that a lost lock can be told from a failed condition of the inner transaction.

use bytes::Bytes;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op, response_op};

use crate::keyspace::Namespace;
use crate::txn::{key, nested};
use crate::{Result, Revision};

pub(super) fn wrap(request: TxnRequest, fences: &[(Bytes, Revision)]) -> Result<TxnRequest> {
    let held = fences
        .iter()
        .map(|(name, created)| key(name).create_revision().eq(*created));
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
