//! Ignores differences between valid responses: the order of equal sort keys, the remaining seconds of a lease, and the
//! sizes of rejected requests that contain a lease id.

use bytes::Bytes;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::response_op::Response as OpResponse;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use stentor_proto::mvccpb::KeyValue;

use super::request::Request;
use super::response::ComparedResponse;

/// Maximum difference of remaining TTLs in seconds.
const TTL_TOLERANCE: i64 = 3;

/// Maximum difference in the size of a request in bytes. A lease id chosen by a server takes nine or ten bytes, and a
/// transaction may contain several.
const LENGTH_TOLERANCE: u64 = 16;

/// Prefix of the error for a message above the size limit, followed by its length and the limit.
const TOO_LARGE: &str = "grpc: received message larger than max (";

/// Normalizes two responses to `request`.
pub(crate) fn normalize(
    request: &Request,
    left: &mut ComparedResponse,
    right: &mut ComparedResponse,
) {
    match (left, right) {
        (ComparedResponse::TimeToLive(left), ComparedResponse::TimeToLive(right)) => {
            if left.ttl >= 0
                && right.ttl >= 0
                && left.ttl.abs_diff(right.ttl) <= TTL_TOLERANCE as u64
            {
                right.ttl = left.ttl;
            }
        }
        (
            ComparedResponse::Failed { text: left, .. },
            ComparedResponse::Failed { text: right, .. },
        ) => normalize_lengths(left, right),
        (left, right) => for_ranges(request, left, right, &mut normalize_ties),
    }
}

/// Makes the lengths in two such errors equal if they are close.
fn normalize_lengths(left: &str, right: &mut String) {
    if let Some((left_length, left_limit)) = length_and_limit(left)
        && let Some((right_length, right_limit)) = length_and_limit(right)
        && left_limit == right_limit
        && left_length.abs_diff(right_length) <= LENGTH_TOLERANCE
    {
        left.clone_into(right);
    }
}

/// Splits an error that begins with [`TOO_LARGE`] into the length of the message and the text about the limit.
fn length_and_limit(error: &str) -> Option<(u64, &str)> {
    let (length, limit) = error.strip_prefix(TOO_LARGE)?.split_once(' ')?;
    Some((length.parse().ok()?, limit))
}

/// Calls `visit` with every range of the request and both results, including those in transactions.
pub(crate) fn for_ranges(
    request: &Request,
    left: &mut ComparedResponse,
    right: &mut ComparedResponse,
    visit: &mut impl FnMut(&RangeRequest, &mut RangeResponse, &mut RangeResponse),
) {
    match (request, left, right) {
        (Request::Range(range), ComparedResponse::Range(left), ComparedResponse::Range(right)) => {
            visit(range, left, right)
        }
        (
            Request::RangeStream(range),
            ComparedResponse::RangeStream(left),
            ComparedResponse::RangeStream(right),
        ) => {
            visit(range, left, right);
        }
        (Request::Txn(txn), ComparedResponse::Txn(left), ComparedResponse::Txn(right)) => {
            in_txn(txn, left, right, visit)
        }
        _ => {}
    }
}

fn in_txn(
    txn: &TxnRequest,
    left: &mut TxnResponse,
    right: &mut TxnResponse,
    visit: &mut impl FnMut(&RangeRequest, &mut RangeResponse, &mut RangeResponse),
) {
    if left.succeeded != right.succeeded {
        return;
    }

    let ops = if left.succeeded {
        &txn.success
    } else {
        &txn.failure
    };

    for ((op, left), right) in ops
        .iter()
        .zip(&mut left.responses)
        .zip(&mut right.responses)
    {
        match (&op.request, &mut left.response, &mut right.response) {
            (
                Some(Op::RequestRange(range)),
                Some(OpResponse::ResponseRange(left)),
                Some(OpResponse::ResponseRange(right)),
            ) => visit(range, left, right),
            (
                Some(Op::RequestTxn(txn)),
                Some(OpResponse::ResponseTxn(left)),
                Some(OpResponse::ResponseTxn(right)),
            ) => {
                in_txn(txn, left, right, visit);
            }
            _ => {}
        }
    }
}

/// Returns the sort key of a pair, or `None` when sorting by key, which is unique.
fn sorted_by(target: i32, pair: &KeyValue) -> Option<(i64, Bytes)> {
    match SortTarget::try_from(target).ok()? {
        SortTarget::Key => None,
        SortTarget::Version => Some((pair.version, Bytes::new())),
        SortTarget::Create => Some((pair.create_revision, Bytes::new())),
        SortTarget::Mod => Some((pair.mod_revision, Bytes::new())),
        SortTarget::Value => Some((0, pair.value.clone())),
    }
}

/// Sorts pairs with equal criteria by key. If the limit cuts off some of them, any selection is correct, and the left
/// one is used for both.
fn normalize_ties(range: &RangeRequest, left: &mut RangeResponse, right: &mut RangeResponse) {
    if left.kvs == right.kvs || left.kvs.len() != right.kvs.len() {
        return;
    }

    let target = range.sort_target;
    for (left, right) in left.kvs.iter().zip(&right.kvs) {
        let sort_key = sorted_by(target, left);
        if sort_key.is_none() || sort_key != sorted_by(target, right) {
            return;
        }
    }

    // If sorted by value without returning values, all pairs look equal.
    let descending = range.sort_order == SortOrder::Descend as i32;
    for pairs in [&mut left.kvs, &mut right.kvs] {
        pairs.sort_by(|a, b| {
            let order = sorted_by(target, a).cmp(&sorted_by(target, b));
            let order = if descending { order.reverse() } else { order };
            order.then_with(|| a.key.cmp(&b.key))
        });
    }

    if left.more && right.more {
        let last = left.kvs.last().and_then(|pair| sorted_by(target, pair));
        let cut = left
            .kvs
            .iter()
            .position(|pair| sorted_by(target, pair) == last)
            .unwrap_or(0);
        for (left, right) in left.kvs.iter().zip(&mut right.kvs).skip(cut) {
            right.clone_from(left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, version: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from_static(key.as_bytes()),
            version,
            ..KeyValue::default()
        }
    }

    fn settled(more: bool, left: &[KeyValue], right: &[KeyValue]) -> bool {
        let range = RangeRequest {
            sort_target: SortTarget::Version as i32,
            sort_order: SortOrder::Ascend as i32,
            ..RangeRequest::default()
        };
        let [mut left, mut right] = [left, right].map(|kvs| {
            ComparedResponse::Range(RangeResponse {
                kvs: kvs.to_vec(),
                more,
                ..Default::default()
            })
        });

        normalize(&Request::Range(range), &mut left, &mut right);
        left == right
    }

    fn refused_alike(left: &str, right: &str) -> bool {
        let [mut left, mut right] = [left, right].map(|text| ComparedResponse::Failed {
            code: 8,
            text: format!("{TOO_LARGE}{text}"),
        });

        normalize(
            &Request::Range(RangeRequest::default()),
            &mut left,
            &mut right,
        );
        left == right
    }

    #[test]
    fn sizes_of_rejected_requests_may_differ_slightly() {
        assert!(refused_alike(
            "2200052 vs. 2097152)",
            "2200051 vs. 2097152)"
        ));
        assert!(!refused_alike(
            "2200052 vs. 2097152)",
            "2200000 vs. 2097152)"
        ));
        assert!(!refused_alike(
            "2200052 vs. 2097152)",
            "2200052 vs. 2097153)"
        ));
        assert!(!refused_alike("2200052 vs. 2097152)", "many"));
    }

    #[test]
    fn equal_sort_keys_may_be_in_any_order() {
        assert!(settled(
            false,
            &[pair("a", 1), pair("b", 1)],
            &[pair("b", 1), pair("a", 1)]
        ));
        assert!(!settled(
            false,
            &[pair("a", 1), pair("b", 2)],
            &[pair("b", 2), pair("a", 1)]
        ));
        assert!(!settled(
            false,
            &[pair("a", 1), pair("b", 1)],
            &[pair("c", 1), pair("a", 1)]
        ));
    }

    #[test]
    fn a_limit_may_select_any_of_the_equal_sort_keys() {
        assert!(settled(
            true,
            &[pair("a", 1), pair("b", 2)],
            &[pair("a", 1), pair("c", 2)]
        ));
        assert!(!settled(
            true,
            &[pair("a", 1), pair("b", 2)],
            &[pair("x", 1), pair("b", 2)]
        ));
    }
}
