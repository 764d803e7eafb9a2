//! A large key space for expensive reads, separate from the keys of the load.

use anyhow::{Context, Result};
use bytes::Bytes;
use stentor_checks::random::Random;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::client::Client;

/// Number of keys. Their values have 64 MB in total.
const KEYS: usize = 16_000;
const VALUE: usize = 4_000;
/// Number of pairs per transaction.
const PAIRS_PER_TXN: usize = 100;

/// Writes all keys. Returns the revision of the last write.
pub(super) async fn fill(clients: &[Client]) -> Result<i64> {
    let mut random = Random::new(0);
    let mut kv = clients.first().context("no member")?.kv.clone();
    let mut revision = 0;
    for first in (0..KEYS).step_by(PAIRS_PER_TXN) {
        let success = (first..first + PAIRS_PER_TXN).map(|n| {
            // Use random values, which can't be compressed.
            let value: Vec<u8> = (0..VALUE / 8).flat_map(|_| random.next().to_le_bytes()).collect();
            let key = format!("bulk/{n:06}").into();
            RequestOp {
                request: Some(Request::RequestPut(PutRequest { key, value: value.into(), ..Default::default() })),
            }
        });
        let txn = TxnRequest { success: success.collect(), ..TxnRequest::default() };
        revision = kv.txn(txn).await?.into_inner().header.context("no header")?.revision;
    }
    Ok(revision)
}

/// Returns a request for the first pairs, whose values have about this many bytes.
pub(super) fn first(bytes: usize) -> RangeRequest {
    RangeRequest { key: "bulk/".into(), range_end: format!("bulk/{:06}", bytes / VALUE).into(), ..Default::default() }
}

/// Returns a request that sorts all pairs by value and returns the first `limit`, or all if that is 0.
pub(super) fn sorted(limit: i64) -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"bulk/"),
        range_end: Bytes::from_static(b"bulk0"),
        limit,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        ..RangeRequest::default()
    }
}
