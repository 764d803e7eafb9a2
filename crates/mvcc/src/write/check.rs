//! Validates requests independently of the store's content. Order and texts of errors match etcd's.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use stentor_proto::{EtcdError, KeyInterval, RangeEnd};

use crate::work;

/// Default limit for the compares of a transaction, and for the operations of each branch.
pub const MAX_TXN_OPS: usize = 128;

/// Checks a range request.
///
/// # Errors
/// Returns `EmptyKey` or `InvalidSortOption`.
pub fn range(request: &RangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(EtcdError::InvalidSortOption);
    }
    Ok(())
}

/// Checks a put.
///
/// # Errors
/// Returns `EmptyKey`, `ValueProvided` if `ignore_value` is set, or `LeaseProvided` if `ignore_lease` is set.
pub fn put(request: &PutRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        Err(EtcdError::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(EtcdError::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(EtcdError::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Checks a delete.
///
/// # Errors
/// Returns `EmptyKey` if the request has no key.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        Err(EtcdError::EmptyKey)
    } else {
        Ok(())
    }
}

/// Maximum nesting depth of transactions. Protobuf decoders limit the depth of messages (prost to 100), and every
/// member must be able to decode what one has accepted.
pub const MAX_NESTED_TXNS: usize = 32;

/// Validates a transaction: its size, each operation, and that no key is written twice.
///
/// Like etcd, this misses two kinds of double writes: a put beside a delete of an open-ended range, and a put in a
/// nested transaction before a delete in a later one. The store handles both.
///
/// # Errors
/// Returns `TooManyOps` if the transaction is too large or too deeply nested, `KeyNotFound` for an empty operation,
/// `DuplicateKey` if a key is written twice, or the errors of the operations.
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), EtcdError> {
    ops(request, max_ops, MAX_NESTED_TXNS)?;
    writes(&request.success)?;
    writes(&request.failure)?;
    Ok(())
}

/// Counts the compares and operations of an encoded `TxnRequest`, without building them. A decoded transaction can take a
/// hundred times the memory of its message. Counting ends where the message is malformed, as decoding does.
///
/// # Errors
/// Returns `TooManyOps` if a list is too long or too deeply nested. This doesn't replace [`txn()`], since decoding may merge lists.
pub fn encoded_txn(message: &[u8], max_ops: usize) -> Result<usize, EtcdError> {
    encoded_ops(message, max_ops, MAX_NESTED_TXNS)
}

fn encoded_ops(message: &[u8], max_ops: usize, max_nested: usize) -> Result<usize, EtcdError> {
    // The fields `compare`, `success` and `failure`.
    let mut counts = [0; 3];
    nested_messages(message)
        .filter(|(field, _)| *field <= 3)
        .for_each(|(field, _)| counts[field as usize - 1] += 1);
    let left = max_ops
        .checked_sub(counts.into_iter().fold(0, usize::max))
        .ok_or(EtcdError::TooManyOps)?;
    let mut all = counts.into_iter().sum();
    for (_, op) in nested_messages(message).filter(|(field, _)| matches!(field, 2 | 3)) {
        // The field `request_txn`.
        for (_, nested) in nested_messages(op).filter(|(field, _)| *field == 4) {
            all += encoded_ops(
                nested,
                left,
                max_nested.checked_sub(1).ok_or(EtcdError::TooManyOps)?,
            )?;
        }
    }
    Ok(all)
}

/// Iterates over the length-delimited fields of a message, with their numbers.
fn nested_messages(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            work::add(work::KEY);
            let (field, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((field, rest.split_off(..length)?));
            }
            skip_field(kind, field, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    })
}

fn ops(request: &TxnRequest, max_ops: usize, max_nested: usize) -> Result<(), EtcdError> {
    let most = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let left = max_ops.checked_sub(most).ok_or(EtcdError::TooManyOps)?;
    work::add(
        (request.compare.len() + request.success.len() + request.failure.len()) as u64
            * work::LOOKUP,
    );
    if request.compare.iter().any(|c| c.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }
    request
        .success
        .iter()
        .chain(&request.failure)
        .try_for_each(|op| match &op.request {
            Some(Request::RequestRange(r)) => range(r),
            Some(Request::RequestPut(r)) => put(r),
            Some(Request::RequestDeleteRange(r)) => delete_range(r),
            // A nested transaction may use the rest of the outer transaction's limit.
            Some(Request::RequestTxn(r)) => ops(
                r,
                left,
                max_nested.checked_sub(1).ok_or(EtcdError::TooManyOps)?,
            ),
            None => Err(EtcdError::KeyNotFound),
        })
}

/// Returns the writes of a branch, or an error for the first key that is written twice.
fn writes(branch: &[RequestOp]) -> Result<Writes, EtcdError> {
    let mut all = Writes::default();
    let requests = || branch.iter().filter_map(|op| op.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            all.deletes.insert(delete);
        }
    }
    for request in requests() {
        let Request::RequestTxn(nested) = request else {
            continue;
        };
        let then = writes(&nested.success)?;
        let otherwise = writes(&nested.failure)?;
        all.add_puts(&then.puts)?;
        // Only one branch runs, so both may put the same key.
        all.add_puts(
            otherwise
                .puts
                .iter()
                .filter(|&key| !then.puts.contains(key)),
        )?;
        all.deletes.merge(then.deletes);
        all.deletes.merge(otherwise.deletes);
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            all.add_puts([&put.key])?;
        }
    }
    Ok(all)
}

#[derive(Default)]
struct Writes {
    puts: HashSet<Bytes>,
    deletes: Intervals,
}

impl Writes {
    fn add_puts<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) -> Result<(), EtcdError> {
        for key in keys {
            if self.deletes.contains(key) || !self.puts.insert(key.clone()) {
                return Err(EtcdError::DuplicateKey);
            }
        }
        Ok(())
    }
}

/// A union of intervals. Checks a request with many deletes and puts in O(n log n).
#[derive(Default)]
struct Intervals {
    /// Disjoint intervals, start to end.
    by_start: BTreeMap<Bytes, Bytes>,
}

impl Intervals {
    fn insert(&mut self, delete: &DeleteRangeRequest) {
        let range = KeyInterval::from_wire(delete.key.clone(), delete.range_end.clone());
        match range.end() {
            RangeEnd::Single => self.add(
                range.start().clone(),
                [range.start(), &[0][..]].concat().into(),
            ),
            RangeEnd::Before(end) => self.add(range.start().clone(), end.clone()),
            // etcd ignores deletes of open-ended ranges in this check.
            RangeEnd::Unbounded => {}
        }
    }

    fn add(&mut self, mut start: Bytes, mut end: Bytes) {
        if start >= end {
            return;
        }
        // Merge all intervals that touch the new one, starting with the last that begins at or below its end.
        while let Some((s, e)) = self
            .by_start
            .range(..=end.clone())
            .next_back()
            .map(|(s, e)| (s.clone(), e.clone()))
        {
            if e < start {
                break;
            }
            self.by_start.remove(&s);
            start = start.min(s);
            end = end.max(e);
        }
        self.by_start.insert(start, end);
    }

    fn contains(&self, key: &Bytes) -> bool {
        self.by_start
            .range(..=key.clone())
            .next_back()
            .is_some_and(|(_, end)| key < end)
    }

    fn merge(&mut self, other: Intervals) {
        other
            .by_start
            .into_iter()
            .for_each(|(start, end)| self.add(start, end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_op(key: &'static str) -> RequestOp {
        let put = PutRequest {
            key: key.into(),
            ..Default::default()
        };
        RequestOp {
            request: Some(Request::RequestPut(put)),
        }
    }

    fn delete_op(key: &'static str, end: &'static str) -> RequestOp {
        let delete = DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        };
        RequestOp {
            request: Some(Request::RequestDeleteRange(delete)),
        }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        let txn = TxnRequest {
            compare: vec![],
            success,
            failure,
        };
        RequestOp {
            request: Some(Request::RequestTxn(txn)),
        }
    }

    fn check(success: Vec<RequestOp>) -> Result<(), EtcdError> {
        txn(
            &TxnRequest {
                compare: vec![],
                success,
                failure: vec![],
            },
            4,
        )
    }

    #[test]
    fn double_writes_are_refused() {
        let dup = Err(EtcdError::DuplicateKey);
        assert_eq!(check(vec![put_op("a"), put_op("b")]), Ok(()));
        assert_eq!(check(vec![put_op("a"), put_op("a")]), dup);
        assert_eq!(check(vec![put_op("a"), delete_op("a", "")]), dup);
        assert_eq!(check(vec![delete_op("a", "c"), put_op("b")]), dup);
        assert_eq!(check(vec![delete_op("a", "c"), put_op("c")]), Ok(()));
        assert_eq!(
            check(vec![delete_op("a", "c"), delete_op("b", "d")]),
            Ok(())
        );
        assert_eq!(
            check(vec![put_op("a"), nested(vec![put_op("a")], vec![])]),
            dup
        );
        assert_eq!(
            check(vec![nested(vec![put_op("a")], vec![put_op("a")])]),
            Ok(())
        );
        assert_eq!(
            check(vec![delete_op("a", ""), nested(vec![], vec![put_op("a")])]),
            dup
        );
        assert_eq!(
            check(vec![
                delete_op("a", ""),
                nested(vec![put_op("a")], vec![put_op("a")])
            ]),
            dup
        );
        assert_eq!(
            check(vec![
                nested(vec![delete_op("a", "")], vec![]),
                nested(vec![put_op("a")], vec![])
            ]),
            dup
        );
    }

    #[test]
    fn double_writes_that_etcd_misses_pass() {
        assert_eq!(check(vec![delete_op("a", "\0"), put_op("b")]), Ok(()));
        assert_eq!(
            check(vec![
                nested(vec![put_op("a")], vec![]),
                nested(vec![delete_op("a", "")], vec![])
            ]),
            Ok(())
        );
    }

    #[test]
    fn size_limits_are_checked_first_and_include_nested_transactions() {
        let five = || (0..5).map(|_| put_op("")).collect::<Vec<_>>();
        assert_eq!(check(five()), Err(EtcdError::TooManyOps));
        assert_eq!(check(vec![put_op("")]), Err(EtcdError::EmptyKey));
        let deep = nested(
            vec![nested(vec![nested(vec![put_op("a")], vec![])], vec![])],
            vec![],
        );
        assert_eq!(check(vec![deep]), Ok(()));
        let deeper = nested(
            vec![nested(
                vec![nested(vec![nested(vec![], vec![put_op("a")])], vec![])],
                vec![],
            )],
            vec![],
        );
        assert_eq!(check(vec![deeper]), Err(EtcdError::TooManyOps));
        assert_eq!(
            check(vec![RequestOp { request: None }]),
            Err(EtcdError::KeyNotFound)
        );
    }

    #[test]
    fn intervals_are_merged() {
        let mut set = Intervals::default();
        for (start, end) in [("a", "c"), ("x", "z"), ("c", "d"), ("b", "y"), ("p", "o")] {
            set.add(start.into(), end.into());
        }
        assert_eq!(set.by_start.len(), 1);
        assert!(
            set.contains(&"a".into()) && set.contains(&"yy".into()) && !set.contains(&"z".into())
        );
    }
}
