//! Validates requests independently of the store's content. Order and texts of errors match etcd's.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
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

/// Returns whether some store can have made this change, so that it may be [copied](crate::Group::copy_changes).
pub fn is_possible_change(change: &Event) -> bool {
    let Some(pair) = &change.kv else {
        return false;
    };
    let has_generation =
        pair.version >= 1 && (0..=pair.mod_revision).contains(&pair.create_revision);
    !pair.key.is_empty() && (change.r#type() == EventType::Delete || has_generation)
}

/// Maximum nesting depth of transactions. Protobuf decoders limit the depth of messages (prost to 100), and every
/// member must be able to decode what one has accepted.
pub const MAX_NESTED_TXNS: usize = 32;

// Each transaction adds two levels: itself and an operation. The log entry, the outermost transaction, and the last
// operation with its request add four more.
const _: () = assert!(2 * MAX_NESTED_TXNS + 4 <= 100);

/// Validates a transaction: its size, each operation, and that no key is written twice.
///
/// Like etcd, this misses two kinds of double writes: a put beside a delete of an open-ended range, and a put in a
/// nested transaction before a delete in a later one. The store handles both.
///
/// # Errors
/// Returns `TooManyOps` if the transaction is too large or too deeply nested, `KeyNotFound` for an empty operation,
/// `DuplicateKey` if a key is written twice, or the errors of the operations.
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), EtcdError> {
    check_ops(request, max_ops, MAX_NESTED_TXNS)?;
    collect_writes(&request.success)?;
    collect_writes(&request.failure)?;
    Ok(())
}

/// Counts the compares and operations of an encoded `TxnRequest`, without building them. A decoded transaction can take a
/// hundred times the memory of its message. Counting ends where the message is malformed, as decoding does.
///
/// # Errors
/// Returns `TooManyOps` if a list is too long or too deeply nested. This doesn't replace [`txn()`], since decoding may merge lists.
pub fn encoded_txn(message: &[u8], max_ops: usize) -> Result<usize, EtcdError> {
    count_encoded_ops(message, max_ops, MAX_NESTED_TXNS)
}

/// Implements [`encoded_txn`]. A nested transaction may use what the longest list leaves of `max_ops`.
fn count_encoded_ops(
    message: &[u8],
    max_ops: usize,
    max_nested: usize,
) -> Result<usize, EtcdError> {
    // Numbers of fields in `TxnRequest`, and of `request_txn` in `RequestOp`.
    const COMPARE: u32 = 1;
    const SUCCESS: u32 = 2;
    const FAILURE: u32 = 3;
    const REQUEST_TXN: u32 = 4;

    let mut counts = [0; 3];
    for (field, _) in nested_messages(message) {
        if matches!(field, COMPARE | SUCCESS | FAILURE) {
            counts[field as usize - 1] += 1;
        }
    }
    let longest = counts.into_iter().fold(0, usize::max);
    let ops_left = max_ops.checked_sub(longest).ok_or(EtcdError::TooManyOps)?;

    let mut total = counts.into_iter().sum();
    for (_, op) in nested_messages(message).filter(|(field, _)| matches!(*field, SUCCESS | FAILURE))
    {
        for (_, nested) in nested_messages(op).filter(|(field, _)| *field == REQUEST_TXN) {
            let levels_left = max_nested.checked_sub(1).ok_or(EtcdError::TooManyOps)?;
            total += count_encoded_ops(nested, ops_left, levels_left)?;
        }
    }
    Ok(total)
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

/// Checks the size of a transaction, and each of its compares and operations.
fn check_ops(request: &TxnRequest, max_ops: usize, max_nested: usize) -> Result<(), EtcdError> {
    let TxnRequest {
        compare,
        success,
        failure,
    } = request;
    let longest = compare.len().max(success.len()).max(failure.len());
    let ops_left = max_ops.checked_sub(longest).ok_or(EtcdError::TooManyOps)?;
    work::add((compare.len() + success.len() + failure.len()) as u64 * work::LOOKUP);

    if compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }

    for op in success.iter().chain(failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            // A nested transaction may use the rest of the outer transaction's limit.
            Some(Request::RequestTxn(nested)) => {
                let levels_left = max_nested.checked_sub(1).ok_or(EtcdError::TooManyOps)?;
                check_ops(nested, ops_left, levels_left)?;
            }
            None => return Err(EtcdError::KeyNotFound),
        }
    }
    Ok(())
}

/// Returns the writes of a branch, or an error for the first key that is written twice.
fn collect_writes(branch: &[RequestOp]) -> Result<Writes, EtcdError> {
    let mut writes = Writes::default();
    for op in branch {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            writes.deletes.insert(delete);
        }
    }

    for op in branch {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            writes.add_nested(nested)?;
        }
    }

    for op in branch {
        if let Some(Request::RequestPut(put)) = &op.request {
            writes.add_puts([&put.key])?;
        }
    }
    Ok(writes)
}

#[derive(Default)]
struct Writes {
    puts: HashSet<Bytes>,
    deletes: Intervals,
}

impl Writes {
    /// Adds the writes of both branches of a nested transaction.
    fn add_nested(&mut self, nested: &TxnRequest) -> Result<(), EtcdError> {
        let success = collect_writes(&nested.success)?;
        let failure = collect_writes(&nested.failure)?;

        // Only one branch runs, so both may put the same key.
        self.add_puts(&success.puts)?;
        self.add_puts(failure.puts.difference(&success.puts))?;

        self.deletes.merge(success.deletes);
        self.deletes.merge(failure.deletes);
        Ok(())
    }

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
        while let Some((other_start, other_end)) = self.by_start.range(..=end.clone()).next_back()
            && *other_end >= start
        {
            let other_start = other_start.clone();
            end = end.max(other_end.clone());
            self.by_start.remove(&other_start);
            start = start.min(other_start);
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
        for (start, end) in other.by_start {
            self.add(start, end);
        }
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
