//! Makes a relay forward transactions with large answers, and doesn't read them. Together they exceed the flow-control
//! window of the relay's connection to its source.

use std::future::pending;

use anyhow::Result;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};

use super::super::bulk;
use super::raw::Connection;
use super::{Done, Target, Targets};

const CONNECTIONS: usize = 10;
/// Number of transactions per connection.
const CALLS: usize = 20;
/// Size of each answer in bytes, which is more than the window of a stream.
const ANSWER: usize = 3_000_000;

pub(super) async fn run(targets: Targets) -> Result<()> {
    // A relay forwards whatever may write. The key doesn't exist, so nothing changes.
    let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: "none".into(), ..Default::default() });
    let success = [delete, Request::RequestRange(bulk::first(ANSWER))].map(|op| RequestOp { request: Some(op) });
    let transaction = TxnRequest { success: success.into(), ..TxnRequest::default() };
    let attack = |target: Target, done: Done| {
        let transaction = transaction.clone();
        async move {
            let mut connection = Connection::open(target.address()?).await?;
            let mut unread = Vec::new();
            for _ in 0..CALLS {
                // The relay may end calls, or close the connection.
                unread.push(connection.call_unread("/etcdserverpb.KV/Txn", &transaction).await);
                done.one();
            }
            pending().await
        }
    };
    targets.attack(&[], CONNECTIONS, attack).await
}
