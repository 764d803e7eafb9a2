//! Tests of the services Lock and Election with a paused clock, which advances only when all tasks are idle.

mod elections;
mod leaving;
mod locks;

use std::time::Duration;

use stentor_proto::etcdserverpb::LeaseRevokeRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::harness::{TestMember, until};

/// The response to a call that waits in a queue: the caller's key.
type Waiting = JoinHandle<Result<String, Status>>;

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Calls Lock on a connection of its own.
async fn lock(channel: Channel, name: &str, lease: i64) -> Result<String, Status> {
    let request = LockRequest {
        name: name.to_owned().into(),
        lease,
    };
    LockClient::new(channel)
        .lock(request)
        .await
        .map(|response| text(&response.into_inner().key))
}

/// Calls Lock, and returns when the caller has joined the queue.
async fn wait_for_lock(server: &TestMember, name: &str, lease: i64) -> Waiting {
    let before = queue(server, name).len();
    let waiting = tokio::spawn({
        let channel = server.channel();
        let name = name.to_owned();
        async move { lock(channel, &name, lease).await }
    });
    until(|| queue(server, name).len() > before).await;
    waiting
}

async fn unlock(server: &TestMember, key: &str) {
    LockClient::new(server.channel())
        .unlock(UnlockRequest {
            key: key.to_owned().into(),
        })
        .await
        .unwrap();
}

async fn revoke(server: &TestMember, id: i64) {
    server
        .lease()
        .lease_revoke(LeaseRevokeRequest { id })
        .await
        .unwrap();
}

/// Returns the keys of a queue, the oldest first.
fn queue(server: &TestMember, name: &str) -> Vec<String> {
    pairs(server, name)
        .iter()
        .map(|pair| text(&pair.key))
        .collect()
}

fn pairs(server: &TestMember, name: &str) -> Vec<KeyValue> {
    let mut pairs = server
        .node
        .view()
        .range(&crate::harness::prefixed(&format!("{name}/")))
        .unwrap()
        .kvs;
    pairs.sort_by_key(|pair| pair.create_revision);
    pairs
}

/// Returns once nothing happens any more without an outside event.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Checks that a call was refused like in etcd: with code Unknown and this text.
#[track_caller]
fn unknown<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    let status = result.expect_err(text);
    assert_eq!((status.code(), status.message()), (Code::Unknown, text));
}
