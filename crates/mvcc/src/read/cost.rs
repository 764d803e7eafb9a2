//! Cost estimates for reads, from the key index and a small sample of values.

use std::collections::HashMap;

use bytes::Bytes;
use stentor_proto::etcdserverpb::range_request::SortTarget;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::encode::is_plain;
use super::range::Plan;
use super::source::Source;
use crate::{Error, View, work};

/// Memory per pair in addition to its key and value.
const PAIR_OVERHEAD: u64 = 64;

/// Memory per key while a range is filtered or sorted.
const KEY_BYTES: u64 = 192;

/// Cost per key of a count at an old revision, which may have to visit every key.
const COUNTED_KEY_BYTES: u64 = 16;

/// Size in bytes above which the estimate for a range is improved by reading a sample.
const UNSAMPLED_BYTES: u64 = 64 << 10;

/// Size of the sample in bytes. It is taken from the start of the range.
const SAMPLE_BYTES: usize = 16 << 10;

/// Number of single-key reads in a transaction above which the size of each pair is looked up. With nested
/// transactions, one request can read a pair of a megabyte thousands of times.
const FEW_PAIRS: usize = 16;

impl View {
    /// Estimates the bytes that a range request reads and holds in memory. That is more than the size of the answer if
    /// the range is sorted or filtered. The cost of a single key is 0, because its size is known only after reading it.
    pub fn range_cost(&self, request: &RangeRequest) -> u64 {
        self.cost(request, u64::MAX).unwrap_or(u64::MAX)
    }

    /// Estimates the bytes that a delete reads to return the previous pairs; see [`View::range_cost`].
    pub fn delete_cost(&self, request: &DeleteRangeRequest) -> u64 {
        self.range_cost(&deleted(request))
    }

    /// Estimates the bytes that the more expensive branch of a transaction reads for its answer; see
    /// [`View::range_cost`]. Returns `None` if the cost exceeds `most`, or the estimate its [limit](work::within) of work.
    /// May read up to about `most` bytes itself.
    pub fn txn_cost(&self, request: &TxnRequest, most: u64) -> Option<u64> {
        let pairs = (count_pairs(request) > FEW_PAIRS).then(HashMap::new);
        TxnCost { view: self, most, pairs }.of(request)
    }

    /// Returns `None` if the range would have to be sampled and `budget` bytes are too few for that. Sampling is by far
    /// the slowest part of an estimate.
    fn cost(&self, request: &RangeRequest, budget: u64) -> Option<u64> {
        let range = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
        // The index knows the newest version of each key, but for its value and lease.
        let old = Revision::new(request.revision).filter(|at| *at > Revision::ZERO && *at < self.revision());
        let is_old = old.is_some();
        if range.single().is_some() || request.count_only && !is_old {
            return Some(0);
        }
        let plan = Plan::of(request);
        if request.count_only {
            return Some(self.count(&range).saturating_mul(COUNTED_KEY_BYTES));
        }
        let keys = match old {
            // Count deleted keys too: only this estimate limits the memory of a range with options.
            Some(at) if !is_plain(request) => self.index().count_at_most(&range, at),
            _ => self.count(&range),
        };
        let scanned = plan.scan_limit.map_or(keys, |limit| keys.min(limit as u64));
        let answered = plan.limit.map_or(scanned, |limit| scanned.min(limit as u64));
        let reads_all = plan.is_sorted_by(SortTarget::Value) || is_old && plan.regards_generations();
        let read = match request.keys_only {
            _ if reads_all => scanned,
            true if !is_old => 0,
            _ => answered,
        };
        // A range with options is read completely before it is encoded.
        let (keys, read) = match is_plain(request) {
            true => (0, read),
            false if request.keys_only => (scanned.saturating_mul(KEY_BYTES), read),
            false => (scanned.saturating_mul(KEY_BYTES), read.saturating_add(answered)),
        };
        // An overestimate, since `logical_bytes` includes older versions.
        let average = self.logical_bytes() / self.keys().max(1);
        let most = read.saturating_mul(average + PAIR_OVERHEAD);
        if most <= UNSAMPLED_BYTES {
            return Some(keys + most);
        }
        if budget <= UNSAMPLED_BYTES {
            return None;
        }
        // Sample the newest revision, because finding a pair at an old one can be slow.
        let pairs = match self.first_pairs_encoded(&RangeRequest { revision: 0, ..request.clone() }, SAMPLE_BYTES) {
            Ok(first) if first.keys > 0 => {
                read.saturating_mul(first.bytes.len() as u64 / first.keys as u64 + PAIR_OVERHEAD).min(most)
            }
            // The read itself will report the error.
            _ => most,
        };
        Some(keys.saturating_add(pairs))
    }
}

/// Returns the range request for the previous pairs of a delete.
fn deleted(request: &DeleteRangeRequest) -> RangeRequest {
    let key = request.key.clone();
    let range_end = request.range_end.clone();
    RangeRequest { key, range_end, count_only: !request.prev_kv, ..RangeRequest::default() }
}

/// Returns the key of an operation that reads a single pair.
fn pair_read(op: &RequestOp) -> Option<&Bytes> {
    match op.request.as_ref()? {
        Request::RequestRange(range) => Some(&range.key).filter(|_| range.range_end.is_empty() && !range.count_only),
        Request::RequestDeleteRange(delete) => {
            Some(&delete.key).filter(|_| delete.range_end.is_empty() && delete.prev_kv)
        }
        Request::RequestPut(put) => Some(&put.key).filter(|_| put.prev_kv),
        Request::RequestTxn(_) => None,
    }
}

/// Counts the operations of both branches that read a single pair.
fn count_pairs(request: &TxnRequest) -> usize {
    let pairs = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => count_pairs(nested),
        _ => usize::from(pair_read(op).is_some()),
    };
    request.success.iter().chain(&request.failure).map(pairs).sum()
}

struct TxnCost<'a> {
    view: &'a View,
    most: u64,
    /// Sizes of single pairs by key; `None` if there are only a few.
    pairs: Option<HashMap<Bytes, u64>>,
}

impl TxnCost<'_> {
    fn of(&mut self, request: &TxnRequest) -> Option<u64> {
        let success = self.of_branch(&request.success)?;
        let failure = self.of_branch(&request.failure)?;
        Some(success.max(failure))
    }

    fn of_branch(&mut self, ops: &[RequestOp]) -> Option<u64> {
        let mut sum = 0_u64;
        for op in ops {
            let cost = match &op.request {
                Some(Request::RequestTxn(nested)) => self.of(nested)?,
                _ if pair_read(op).is_some() => self.of_pair(op),
                Some(Request::RequestRange(range)) => self.view.cost(range, self.most)?,
                Some(Request::RequestDeleteRange(delete)) => self.view.cost(&deleted(delete), self.most)?,
                Some(Request::RequestPut(_)) | None => 0,
            };
            sum = sum.saturating_add(cost);
            if sum > self.most || !work::allows(0) {
                return None;
            }
        }
        Some(sum)
    }

    fn of_pair(&mut self, op: &RequestOp) -> u64 {
        let (Some(pairs), Some(key)) = (&mut self.pairs, pair_read(op)) else { return 0 };
        *pairs.entry(key.clone()).or_insert_with(|| {
            // The transaction itself will report a pair that can't be read.
            let found = self.view.index().get(key, self.view.revision());
            match found.map(|found| self.view.state().record(found.change)) {
                Some(Ok(record)) => record.encoded_pair().len() as u64,
                Some(Err(Error::Refused(EtcdError::Canceled))) => u64::MAX,
                Some(Err(_)) | None => 0,
            }
        })
    }
}
