//! Estimates the work of applying a write, before it is proposed.

use prost::Message;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::compare::CompareTarget;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::txn::compared_range;
use crate::View;
use crate::read::source::ReadSource as _;
use crate::work::{self, CHANGE, KEY, LOOKUP, RECORD};

/// Assumed size in bytes of a pair that the estimate can't read [within](work::within) its limit.
const UNREAD_BYTES: usize = 1 << 20;

/// Minimum estimate for a put with `ignore_value`, and for a compare of a value or a range. Earlier writes may enlarge
/// the value or the range before the request is applied. Deletes need no minimum: a key is deleted only once, and its
/// put was as much work.
const MIN_UNCERTAIN_WORK: u64 = 32 << 10;

/// Estimates the work of applying a put.
pub fn of_put(view: &View, put: &PutRequest) -> u64 {
    let work = CHANGE + (put.key.len() + put.value.len()) as u64;
    if !put.ignore_value {
        return work;
    }

    let kept_bytes = bytes_of(view, &KeyInterval::key(put.key.clone())) as u64;
    work + kept_bytes.max(MIN_UNCERTAIN_WORK)
}

/// Estimates the work of applying a delete.
pub fn of_delete(view: &View, delete: &DeleteRangeRequest) -> u64 {
    let keys = if delete.range_end.is_empty() {
        1
    } else {
        let range = KeyInterval::from_wire(delete.key.clone(), delete.range_end.clone());
        view.count(&range)
    };
    LOOKUP + delete.encoded_len() as u64 + keys * CHANGE
}

/// Estimates the work of applying a transaction, if all compares scan their whole range and the more
/// expensive branch runs. Ranges cost little, since their pairs are [read later](crate::Deferred).
pub fn of_txn(view: &View, txn: &TxnRequest) -> u64 {
    let operations = of_branch(view, &txn.success).max(of_branch(view, &txn.failure));
    txn.compare
        .iter()
        .map(|compare| of_compare(view, compare))
        .fold(operations, u64::saturating_add)
}

fn of_branch(view: &View, ops: &[RequestOp]) -> u64 {
    ops.iter()
        .map(|op| of_operation(view, op))
        .fold(0, u64::saturating_add)
}

fn of_operation(view: &View, op: &RequestOp) -> u64 {
    match &op.request {
        Some(Request::RequestPut(put)) => of_put(view, put),
        Some(Request::RequestDeleteRange(delete)) => of_delete(view, delete),
        Some(Request::RequestRange(range)) => LOOKUP + range.encoded_len() as u64,
        Some(Request::RequestTxn(nested)) => of_txn(view, nested).saturating_add(LOOKUP),
        None => 0,
    }
}

fn of_compare(view: &View, compare: &Compare) -> u64 {
    let per_key = if compare.target() == CompareTarget::Lease {
        4 * KEY
    } else {
        KEY
    };

    let keys_work = match compare.target() {
        CompareTarget::Value => {
            let range = compared_range(compare);
            MIN_UNCERTAIN_WORK
                .max(view.count(&range) * RECORD + work::of_bytes(bytes_of(view, &range)))
        }
        _ if compare.range_end.is_empty() => per_key,
        _ => MIN_UNCERTAIN_WORK.max(view.count(&compared_range(compare)) * per_key),
    };
    LOOKUP + compare.encoded_len() as u64 + keys_work
}

/// Returns the size of the pairs in a range. The index doesn't know sizes, so the pairs are read. Pairs beyond the work
/// limit count as [`UNREAD_BYTES`] each.
fn bytes_of(view: &View, range: &KeyInterval) -> usize {
    let mut unread = view.count(range) as usize;
    let mut bytes = 0;
    for (_, found) in view.index().range(range, view.revision()) {
        if !work::allows(0) {
            break;
        }
        work::add(LOOKUP);

        // The write itself will report a pair that can't be read.
        let Ok(record) = view.state().record(found.change) else {
            break;
        };
        bytes += record.encoded_pair().len();
        unread -= 1;
    }

    unread.saturating_mul(UNREAD_BYTES).saturating_add(bytes)
}
