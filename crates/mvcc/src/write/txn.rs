//! Transactions: evaluates compares, chooses branches, and checks operations before they run.

use std::cmp::Ordering;

use stentor_conventions::bug;
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use stentor_proto::{EtcdError, KeyInterval, Revision};

use crate::key_index::Newest;
use crate::read::cursor::PairCursor;
use crate::read::source::ReadSource;
use crate::{ChangeId, Deferred, Error, LeaseId, RangeResult, View, work};

/// The chosen branches of a transaction and its nested ones. All are chosen on the state before the transaction.
pub(crate) struct ChosenBranch {
    /// True if all compares of this level succeeded.
    pub(crate) succeeded: bool,
    /// Results for the nested transactions of the chosen branch, in order.
    pub(crate) nested: Vec<ChosenBranch>,
}

/// Returns whether the transaction is served as a read: its top level contains only ranges.
pub fn is_read_only(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns whether a read-only transaction can be served from this member's state without a read barrier: it has
/// ranges, and all are serializable. etcd also treats a transaction without operations as serializable, so its compares
/// may see outdated data; Stentor reads the newest state.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some() && ops.all(is_serializable_range)
}

fn is_serializable_range(op: &RequestOp) -> bool {
    matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable)
}

/// Returns whether any put of a transaction, in any branch, satisfies a condition.
pub fn any_put(request: &TxnRequest, condition: &impl Fn(&PutRequest) -> bool) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .any(|op| match &op.request {
            Some(Request::RequestPut(put)) => condition(put),
            Some(Request::RequestTxn(nested)) => any_put(nested, condition),
            _ => false,
        })
}

/// Returns the error for a nested transaction without a chosen branch, which would be a bug.
#[cold]
pub(crate) fn no_branch() -> Error {
    Error::bug_in_request(bug!("a nested transaction has no chosen branch"))
}

pub(crate) fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded {
        &request.success
    } else {
        &request.failure
    }
}

/// Maximum number of bytes read to evaluate a transaction: compared values, and old values kept by its puts. Other
/// writes wait meanwhile. All members must come to the same decision, so this is not configurable.
pub(crate) const MAX_READ_BYTES: u64 = 64 << 20;

/// Cost in bytes of a compared key, even if its value is not read.
const COMPARED_KEY_BYTES: usize = 64;

/// Looking up a key's lease hashes the key. That costs the key's length divided by this number, but at least
/// [`COMPARED_KEY_BYTES`].
const HASHED_PER_BYTE: usize = 16;

/// Cost in bytes of a compared value, in addition to its length.
const COMPARED_VALUE_BYTES: usize = 512;

/// Subtracts `bytes` from the number that a transaction may still read, or fails with `TooManyOps`.
pub(crate) fn charge(read_budget: &mut u64, bytes: usize) -> Result<(), EtcdError> {
    *read_budget = read_budget
        .checked_sub(bytes as u64)
        .ok_or(EtcdError::TooManyOps)?;
    Ok(())
}

/// Evaluates the compares and chooses the branches.
pub(crate) fn choose(
    source: &impl ReadSource,
    request: &TxnRequest,
    read_budget: &mut u64,
) -> Result<ChosenBranch, Error> {
    let mut succeeded = true;
    for compare in &request.compare {
        if !holds(source, compare, read_budget)? {
            succeeded = false;
            break;
        }
    }

    let mut nested = Vec::new();
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(inner)) = &op.request {
            nested.push(choose(source, inner, read_budget)?);
        }
    }
    Ok(ChosenBranch { succeeded, nested })
}

/// Returns the keys that a compare tests.
#[inline]
pub(crate) fn compared_range(compare: &Compare) -> KeyInterval {
    KeyInterval::from_wire(compare.key.clone(), compare.range_end.clone())
}

/// Returns whether a compare holds for all keys of its range in the current state.
fn holds(
    source: &impl ReadSource,
    compare: &Compare,
    read_budget: &mut u64,
) -> Result<bool, Error> {
    work::add(work::LOOKUP);
    let range = compared_range(compare);
    let target = CompareTarget::try_from(compare.target).ok();

    let mut keys = source.index().newest(&range).peekable();
    if keys.peek().is_none() {
        // A missing key has no value, so comparisons of values fail. All its other attributes are 0.
        let compares_value = target == Some(CompareTarget::Value);
        return Ok(!compares_value && matches(compare, 0.cmp(&expected(compare))));
    }

    match target {
        Some(CompareTarget::Value) => {
            values_hold(source, compare, keys.map(|key| key.change), read_budget)
        }
        Some(CompareTarget::Lease) => {
            let leases = source.index().range(&range, Revision::MAX).map(|(key, _)| {
                work::add(3 * work::KEY + work::of_bytes(key.len()));
                let lease = source.attachments().lease_of(key).map_or(0, LeaseId::get);
                (lease, COMPARED_KEY_BYTES.max(key.len() / HASHED_PER_BYTE))
            });
            numbers_hold(compare, leases, read_budget)
        }
        _ => {
            let numbers = keys.map(|key| (indexed_attribute(key, target), COMPARED_KEY_BYTES));
            numbers_hold(compare, numbers, read_budget)
        }
    }
}

/// Returns the attribute of a key that a compare tests, for the targets that the index knows.
#[inline]
fn indexed_attribute(key: Newest, target: Option<CompareTarget>) -> i64 {
    match target {
        Some(CompareTarget::Mod) => key.change.revision.get(),
        Some(CompareTarget::Create) => key.create.get(),
        Some(CompareTarget::Version) => key.version,
        // An unknown target equals its operand, which is 0.
        _ => 0,
    }
}

/// Tests a compare against numbers, each with its cost in bytes. Stops at the first one that fails.
fn numbers_hold(
    compare: &Compare,
    numbers: impl Iterator<Item = (i64, usize)>,
    read_budget: &mut u64,
) -> Result<bool, Error> {
    let expected = expected(compare);
    for (number, bytes) in numbers {
        work::check(0)?;
        charge(read_budget, bytes)?;
        if !matches(compare, number.cmp(&expected)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Tests a compare of values against the values written by `changes`.
fn values_hold(
    source: &impl ReadSource,
    compare: &Compare,
    changes: impl Iterator<Item = ChangeId>,
    read_budget: &mut u64,
) -> Result<bool, Error> {
    let expected = match &compare.target_union {
        Some(TargetUnion::Value(value)) => &value[..],
        _ => &[],
    };

    for change in changes {
        let pair = source.pair_of(&source.record(change)?)?;
        charge(read_budget, COMPARED_VALUE_BYTES + pair.value.len())?;
        if !matches(compare, pair.value[..].cmp(expected)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the operand for the compare's target. Like in etcd it is 0 if it is missing or belongs to another target.
fn expected(compare: &Compare) -> i64 {
    use CompareTarget as T;
    match (
        CompareTarget::try_from(compare.target),
        &compare.target_union,
    ) {
        (Ok(T::Version), Some(TargetUnion::Version(n)))
        | (Ok(T::Create), Some(TargetUnion::CreateRevision(n)))
        | (Ok(T::Mod), Some(TargetUnion::ModRevision(n)))
        | (Ok(T::Lease), Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    }
}

fn matches(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Err(_) => true,
    }
}

/// Checks the puts and ranges of the chosen branches against the state before the transaction, in the order in which
/// they will run. The first error rejects the whole transaction.
pub(crate) fn check(
    source: &impl ReadSource,
    request: &TxnRequest,
    chosen: &ChosenBranch,
    has_lease: &impl Fn(LeaseId) -> bool,
) -> Result<(), Error> {
    let mut nested = chosen.nested.iter();
    for op in branch(request, chosen.succeeded) {
        match &op.request {
            Some(Request::RequestPut(put)) => check_put(source, put, has_lease)?,
            Some(Request::RequestRange(range)) => check_range(source, range)?,
            Some(Request::RequestTxn(inner)) => {
                let chosen = nested.next().ok_or_else(no_branch)?;
                check(source, inner, chosen, has_lease)?;
            }
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

fn check_put(
    source: &impl ReadSource,
    put: &PutRequest,
    has_lease: impl Fn(LeaseId) -> bool,
) -> Result<(), Error> {
    check_lease(put.lease, has_lease)?;

    let keeps_old = put.ignore_value || put.ignore_lease;
    if keeps_old && source.index().get(&put.key, Revision::MAX).is_none() {
        return Err(EtcdError::KeyNotFound.into());
    }
    Ok(())
}

/// Checks that the lease of a put exists.
pub(crate) fn check_lease(
    lease: i64,
    has_lease: impl Fn(LeaseId) -> bool,
) -> Result<(), EtcdError> {
    match LeaseId::new(lease) {
        Some(id) if !has_lease(id) => Err(EtcdError::LeaseNotFound),
        _ => Ok(()),
    }
}

fn check_range(source: &impl ReadSource, range: &RangeRequest) -> Result<(), Error> {
    let compacted = source.compacted().map_or(-1, Revision::get);
    match range.revision {
        0 => Ok(()),
        revision if revision > source.current().get() => Err(EtcdError::FutureRev.into()),
        // This includes negative revisions, except for -1 in a store that was never compacted.
        revision if revision < compacted => Err(EtcdError::Compacted.into()),
        revision => Ok(source.readable(revision).map(drop)?),
    }
}

impl View {
    /// Runs a read-only transaction ([`is_read_only`]).
    ///
    /// # Errors
    /// Returns the first error of its ranges; see [`View::range`].
    pub fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.txn_deferred(request)?.read()
    }

    /// Evaluates a read-only transaction without reading its ranges; see [`Deferred`].
    ///
    /// # Errors
    /// Returns the first error of its ranges (see [`View::range`]), or `TooManyOps` if the transaction compares too
    /// much data.
    pub fn txn_deferred(&self, request: &TxnRequest) -> Result<Deferred<TxnResponse>, Error> {
        let source = &**self.state();
        let mut read_budget = MAX_READ_BYTES;
        let chosen = choose(source, request, &mut read_budget)?;
        check(source, request, &chosen, &|_| true)?;

        let header = Some(revision_header(source.current()));
        let mut responses = Vec::new();
        let mut reads = Vec::new();
        for op in branch(request, chosen.succeeded) {
            let Some(Request::RequestRange(range)) = &op.request else {
                continue;
            };
            let response = RangeResponse {
                header,
                ..RangeResponse::default()
            };
            responses.push(ResponseOp {
                response: Some(Response::ResponseRange(response)),
            });
            if let Some(cursor) = PairCursor::unless_missing(self, range)? {
                reads.push((responses.len(), cursor));
            }
        }

        let response = TxnResponse {
            header,
            succeeded: chosen.succeeded,
            responses,
        };
        Ok(Deferred::new(response, reads))
    }
}

/// Creates a header with only a revision.
pub(crate) fn revision_header(revision: Revision) -> ResponseHeader {
    ResponseHeader {
        revision: revision.get(),
        ..ResponseHeader::default()
    }
}

impl From<RangeResult> for RangeResponse {
    /// Sets only the revision in the header. The server fills in the other fields.
    fn from(result: RangeResult) -> RangeResponse {
        RangeResponse {
            header: Some(revision_header(result.revision)),
            kvs: result.kvs,
            more: result.more,
            count: result.count,
        }
    }
}
