//! Sends transactions that read a large key space hundreds of times, sorted by value, and also write.

use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use tokio::time::timeout;

use super::super::bulk;
use super::{Done, Target, Targets};
use crate::client::Client;

/// Number of concurrent transactions per member.
const CONCURRENCY: usize = 2;
/// Number of nested transactions, and of reads in each: 600 reads in total.
const NESTED_TXNS: usize = 5;
const READS: usize = 120;
/// Time after which the client cancels the call.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        let mut client = Client::lazy(&target.endpoint)?;
        loop {
            // The attack continues whether the transaction succeeds, fails or times out.
            let _ = timeout(TIMEOUT, client.kv.txn(transaction())).await;
            done.one();
        }
    };
    targets.attack_all(CONCURRENCY, attack).await
}

fn transaction() -> TxnRequest {
    let op = |request| RequestOp { request: Some(request) };
    // The responses are small, but the server has to read all values.
    let read = || op(Request::RequestRange(RangeRequest { keys_only: true, ..bulk::sorted(1) }));
    let reads = || (0..READS).map(|_| read()).collect();
    let inner = || op(Request::RequestTxn(TxnRequest { success: reads(), ..TxnRequest::default() }));
    // The delete makes the transaction a write, which every member applies in order. The key doesn't exist, so the
    // history of the well-behaved client is unaffected.
    let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: "none".into(), ..Default::default() });
    TxnRequest {
        success: [op(delete)].into_iter().chain((0..NESTED_TXNS).map(|_| inner())).collect(),
        ..Default::default()
    }
}
